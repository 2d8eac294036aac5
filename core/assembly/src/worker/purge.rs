//! The removal of a data directory's containers, mounts and network from the machine.

use super::{KUBELET_DIR, network, paths, runtime, settings::Settings};
use crate::{DataDir, Error, ErrorKind, data_dir::explain};
use luthier_env::{Env, Right, Rights, error_chain};
use luthier_runtime::{ContainerRuntime, ProcessOptions};
use std::{path::Path, sync::Arc};

/// The runtimes whose containers are removed.
pub(super) struct Runtimes {
    own: Vec<Arc<dyn ContainerRuntime>>,
    has_built_in: bool,
}

impl Runtimes {
    pub(super) const BUILT_IN: Self = Self {
        own: Vec::new(),
        has_built_in: true,
    };

    pub(super) fn of(settings: &Settings) -> Self {
        Self {
            own: settings.own_runtimes().cloned().collect(),
            has_built_in: !runtime::built_ins(settings).is_empty(),
        }
    }
}

/// Kills every container, and removes its files, mounts and built-in network.
pub(super) async fn purge(env: &Env, data: &DataDir, runtimes: &Runtimes) -> Result<(), Error> {
    #[cfg(feature = "net-cni")]
    network::release_plugins(env, data).await;
    let run_dir = runtimes.has_built_in.then(|| data.run_dir()).transpose()?;
    let mut containers = match &run_dir {
        Some(run_dir) => purge_built_in(env, data, run_dir).await,
        None => Ok(()),
    };
    for own in &runtimes.own {
        containers = containers.and(remove_sandboxes(&**own).await);
    }
    let volumes = if data.is_foreign(KUBELET_DIR) {
        Ok(())
    } else {
        luthier_kubelet::unmount_volumes(&data.join(KUBELET_DIR))
    };
    let left_behind = data
        .vacated_path()
        .map(|old| old.join(KUBELET_DIR))
        .filter(|root| root.is_dir());
    let left_behind = left_behind.map_or(Ok(()), |root| luthier_kubelet::unmount_volumes(&root));
    let volumes = match volumes.and(left_behind) {
        Ok(()) => paths::release(env, data).await,
        Err(e) => Err(volumes_error(&e, Rights::probe())),
    };
    let network = network::purge(env, data).await;
    containers?;
    volumes?;
    network?;
    if !runtime::record::own_parts(data).is_empty() {
        runtime::record::remove(data)?;
    }
    if let Some(run_dir) = run_dir
        && let Err(e) = std::fs::remove_dir(&run_dir)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(explain(&run_dir, &e));
    }
    Ok(())
}

async fn purge_built_in(env: &Env, data: &DataDir, run_dir: &Path) -> Result<(), Error> {
    // The runtime removes the whole run directory.
    #[cfg(feature = "rootless")]
    if let Some(namespaces) = luthier_rootless::Namespaces::current() {
        namespaces.unmount_network();
    }
    let process = ProcessOptions::new(run_dir);
    #[cfg(feature = "oci")]
    let result = if data.is_foreign("containers/containers") {
        luthier_runtime::ProcessRuntime::purge(env, &process).await
    } else {
        let options =
            luthier_runtime_oci::Options::new(data.join(runtime::CONTAINERS_DIR), process);
        luthier_runtime_oci::purge(env, &options).await
    };
    #[cfg(not(feature = "oci"))]
    let result = luthier_runtime::ProcessRuntime::purge(env, &process).await;
    #[cfg(feature = "docker")]
    let result = if data.is_foreign("docker/runtime.json") {
        result
    } else {
        let directory = data.join(runtime::DOCKER_DIR);
        result.and(luthier_runtime_docker::DockerRuntime::purge(env.clone(), &directory).await)
    };
    let result = result.map_err(containers_error);
    #[cfg(feature = "cri")]
    let result = result.and(network::purge_cri(env, data).await);
    // Also after a failure, so that a node can give up a daemon that is gone for good.
    result.and(runtime::record::remove(data))
}

fn volumes_error(error: &dyn std::error::Error, rights: Rights) -> Error {
    match rights.require(Right::Mounts) {
        Err(missing) if !rights.has(Right::Mounts) => {
            failed(&format!("unmount all volumes without {missing}"), error)
        }
        _ => failed("unmount all volumes", error),
    }
}

fn containers_error(error: luthier_runtime::Error) -> Error {
    failed("remove all containers", &error)
}

fn failed(what: &str, error: &dyn std::error::Error) -> Error {
    let message = format!("cannot {what}: {}", error_chain(error));
    Error::message(ErrorKind::Runtime, message)
}

pub(super) async fn remove_sandboxes(runtime: &dyn ContainerRuntime) -> Result<(), Error> {
    let mut result = Ok(());
    for pod in runtime.views().await.map_err(containers_error)? {
        for sandbox in &pod.sandboxes {
            result = result.and(runtime.remove_sandbox(&sandbox.id).await);
        }
    }
    result.map_err(containers_error)
}
