//! The removal of a data directory's containers, mounts and network from the machine.

use super::{KUBELET_DIR, network};
use crate::{DataDir, Error, ErrorKind, data_dir::explain};
use luthier_env::{Env, error_chain};
use luthier_runtime::{ContainerRuntime, ProcessOptions};

/// Kills every container, of `own` or else of the built-in runtime, and removes its files, mounts
/// and built-in network.
pub(super) async fn purge(
    env: &Env,
    data: &DataDir,
    own: Option<&dyn ContainerRuntime>,
) -> Result<(), Error> {
    let failed = |what, error: &dyn std::error::Error| {
        let message = format!("cannot {what}: {}", error_chain(error));
        Error::message(ErrorKind::Runtime, message)
    };
    #[cfg(feature = "net-cni")]
    network::release_plugins(env, data).await;
    let (containers, run_dir) = match own {
        Some(runtime) => (remove_sandboxes(runtime).await, None),
        None => {
            let run_dir = data.run_dir()?;
            let process = ProcessOptions::new(&run_dir);
            #[cfg(feature = "oci")]
            let purged = {
                let dir = data.join(super::runtime::CONTAINERS_DIR);
                luthier_runtime_oci::purge(env, &luthier_runtime_oci::Options::new(dir, process))
                    .await
            };
            #[cfg(not(feature = "oci"))]
            let purged = luthier_runtime::ProcessRuntime::purge(env, &process).await;
            (purged, Some(run_dir))
        }
    };
    let volumes = luthier_kubelet::unmount_volumes(&data.join(KUBELET_DIR));
    let network = network::purge(env, data).await;
    containers.map_err(|e| failed("remove all containers", &e))?;
    volumes.map_err(|e| failed("unmount all volumes", &e))?;
    network?;
    if let Some(run_dir) = run_dir
        && let Err(e) = std::fs::remove_dir(&run_dir)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(explain(&run_dir, &e));
    }
    Ok(())
}

async fn remove_sandboxes(runtime: &dyn ContainerRuntime) -> luthier_runtime::Result<()> {
    let mut result = Ok(());
    for pod in runtime.views().await? {
        for sandbox in &pod.sandboxes {
            result = result.and(runtime.remove_sandbox(&sandbox.id).await);
        }
    }
    result
}
