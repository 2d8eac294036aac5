//! The cluster's settings, as a machine's data directory has them.

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, explain},
    published::CACHE_FILE,
    server::{datastore::Choice, settings, store::check},
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use std::{collections::BTreeMap, fs, io, path::Path};

/// Returns the cluster's recorded settings by name, such as `cluster-cidr`, without a running
/// server. They come from a stopped server's store, or from an agent's copy. The result is empty if
/// the data directory `dir` has neither.
///
/// # Errors
/// Fails like [`check`] on a server, and if an agent's copy cannot be read.
#[compiled_once]
pub async fn recorded_settings(
    env: &Env,
    dir: impl AsRef<Path>,
) -> Result<BTreeMap<String, String>, Error> {
    let dir = dir.as_ref();
    let read = async {
        let had_store = DataDir::has_own(dir, CLUSTER_ID_FILE)
            && matches!(Choice::recorded(dir)?, None | Some(Choice::Raft));
        if had_store || DataDir::has_own(dir, "store") {
            return settings::recorded_in(&check(env, dir).await?);
        }

        let file = dir.join(CACHE_FILE);
        match fs::read(&file) {
            Ok(_) if !DataDir::has_own(dir, CACHE_FILE) => Ok(BTreeMap::new()),
            Ok(json) => serde_json::from_slice(&json).map_err(|e| {
                let text = format!(
                    "{}: {e}. The agent's next start replaces it",
                    file.display()
                );
                Error::message(ErrorKind::DataDir, text)
            }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(e) => Err(explain(&file, &e)),
        }
    };
    read.await.map_err(|e| e.with_op("read"))
}
