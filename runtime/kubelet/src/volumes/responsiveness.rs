//! The check that a volume's file system responds, before a container is started on it.
//!
//! A call on a frozen FUSE or network mount cannot be cancelled. Under the lock of the pod's
//! directory, or in the runtime, it would keep the pod from being torn down. So the first call is
//! made here, where it holds up nothing but the next check of the same volume.

use super::{host_path, layout, plugin};
use crate::agent::directories::Directories;
use k8s_openapi::api::core::v1::Volume;
use luthier_env::Env;
use std::{fs, io, time::Duration};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails if a volume of the pod `uid` does not respond in time.
pub(super) async fn check(
    env: &Env,
    directories: &Directories,
    uid: &str,
    volume: &Volume,
) -> io::Result<()> {
    let is_external = layout::own_plugin(volume).is_none() && !host_path::is_root(volume);
    let Some(pod_dir) = directories.pod_dir(uid).filter(|_| is_external) else {
        return Ok(());
    };

    let key = format!("response/{uid}/{}", volume.name);
    let volume = volume.clone();
    let response = async {
        // A frozen volume takes one thread, however often the start is retried.
        let turn = directories.lock(&key).await;
        let touch = move || {
            let _turn = turn;
            // An error is a response too, which the next steps report. Attributes may be cached.
            if let Ok(place) = plugin::locate(&pod_dir, &volume)
                && place.path.is_dir()
            {
                drop(fs::read_dir(place.path));
            }
        };
        env.blocking(touch).await.map_err(io::Error::other)
    };
    env.timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
        let why = format!(
            "its file system has not responded for {RESPONSE_TIMEOUT:?}; check its driver or server"
        );
        io::Error::new(io::ErrorKind::TimedOut, why)
    })?
}
