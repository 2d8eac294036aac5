//! The work that the server of a named cluster does for it while no command runs.

use super::contexts;
use crate::{Context, Outcome, catalog::Cluster, kubeconfig};
use luthier_env::{Env, Impact};
use std::{
    fs::{self, File},
    time::Duration,
};

const INTERVAL: Duration = Duration::from_secs(5);
const MAX_LOG_BYTES: u64 = 10_000_000;

/// Passes renewed credentials on to the user's kubeconfig, and bounds the log.
pub(crate) async fn run(env: Env, cluster: Cluster) {
    let context = env.check(
        "context",
        "renewing the cluster's context",
        Impact::Advisory,
    );
    let log = env.check("log-file", "rotating the server's log", Impact::Advisory);
    let source = cluster.data_dir().join(kubeconfig::FILE_NAME);
    let mut copied = fs::read(&source).ok();

    loop {
        env.sleep(INTERVAL).await;
        let found = fs::read(&source).ok();
        if found != copied {
            match contexts::renew(&env, &cluster).await {
                Ok(()) => {
                    copied = found;
                    context.passed();
                }
                Err(why) => context.failed(why),
            }
        }

        if fs::metadata(cluster.log()).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
            match rotate_log(&cluster) {
                Ok(()) => log.passed(),
                Err(why) => log.failed(why),
            }
        }
    }
}

/// Moves the log's content to the previous log. The file stays, because a server appends to it.
pub(super) fn rotate_log(cluster: &Cluster) -> Outcome {
    let log = cluster.log();
    if log.exists() {
        fs::copy(&log, cluster.previous_log()).context(log.display())?;
    }
    File::create(&log).map(drop).context(log.display())
}
