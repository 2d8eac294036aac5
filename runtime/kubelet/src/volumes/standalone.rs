//! A volume of a program that no node runs.

use super::{atomic, payload};
use crate::spec::{
    api_objects::{Fetched, Token},
    environment::References,
};
use k8s_openapi::api::core::v1::{Pod, Volume};
use luthier_env::WallTime;
use std::{io, path::Path};

/// Writes or updates the files of a ConfigMap, Secret, downward API or projected volume as a node
/// does. `token` returns a token for an audience. For `luthier::testing` only.
///
/// # Errors
/// `Unsupported` for another type of volume, `InvalidInput` if `refs` lacks an object or a key, or
/// an error of the file system.
#[doc(hidden)]
pub fn write_volume(
    directory: &Path,
    pod: &Pod,
    volume: &Volume,
    refs: &References,
    token: &dyn Fn(Option<&str>) -> String,
) -> io::Result<()> {
    let mut fetched = Fetched {
        config_maps: refs.config_maps.clone(),
        secrets: refs.secrets.clone(),
        ..Fetched::default()
    };
    let sources = volume.projected.iter().flat_map(|all| &all.sources);
    for source in sources.flatten().flat_map(|one| &one.service_account_token) {
        let token = Token {
            text: token(source.audience.as_deref()),
            renew: WallTime(u64::MAX),
        };
        let key = (volume.name.clone(), source.path.clone());
        fetched.tokens.insert(key, token);
    }

    let files = payload::files(pod, volume, &fetched, refs, &mut 0);
    let files = files.map_err(|cause| io::Error::new(io::ErrorKind::InvalidInput, cause))?;
    atomic::write(directory, &files.ok_or(io::ErrorKind::Unsupported)?, None)
}
