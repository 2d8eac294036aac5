//! The opening of the runtimes of a stopped worker, only to stop their containers.

use super::{BuiltInRuntime, Opened, record, start_error};
use crate::{DataDir, Error, ErrorKind};
use luthier_env::{Env, Right, Rights};
use luthier_runtime::{ContainerRuntime, ProcessOptions, ProcessRuntime, Router};
use std::{fs, sync::Arc, time::Duration};

const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The runtimes of a stopped worker.
pub(in crate::worker) struct Reopened {
    pub(in crate::worker) runtime: Arc<dyn ContainerRuntime>,
    /// Whether all have opened. Otherwise a pod may have containers that `runtime` does not show.
    pub(in crate::worker) is_complete: bool,
}

/// Opens the runtimes that may hold pods, as one. Those that fail are logged and left out.
pub(in crate::worker) async fn open(
    env: &Env,
    data: &DataDir,
    own: &[Arc<dyn ContainerRuntime>],
) -> Result<Option<Reopened>, Error> {
    // A start refuses such a file, so it came after the purge.
    if data.is_foreign("runtimes") {
        return Ok(None);
    }
    let mut names = record::read(data)?;
    // Host programs of a release without the record leave only their run files.
    if names.is_empty()
        && fs::read_dir(data.run_dir()?)
            .is_ok_and(|mut all| all.any(|entry| entry.is_ok_and(|e| e.path().is_dir())))
    {
        names.push("local".to_owned());
    }

    names.retain(|name| name != record::OWN_NETWORK);
    names.retain(|name| name != record::OWN_RUNTIME || own.is_empty());

    let mut opened = Vec::from_iter(own.iter().cloned());
    let mut is_complete = true;
    for name in names {
        match env.timeout(OPEN_TIMEOUT, open_one(env, data, &name)).await {
            Ok(Ok(runtime)) => {
                opened.push(runtime);
                continue;
            }
            Ok(Err(error)) => warn!("the pods in `{name}` get no grace period: {error}"),
            Err(_) => warn!("the pods in `{name}` get no grace period: it does not respond"),
        }
        is_complete = false;
    }

    let mut opened = opened.into_iter();
    let Some(mut router) = opened.next().map(Router::new) else {
        return Ok(None);
    };
    // No pod is created, so the handlers' names only have to differ.
    for (number, runtime) in opened.enumerate() {
        router = router
            .with_handler(number.to_string(), runtime)
            .map_err(start_error)?;
    }
    Ok(Some(Reopened {
        runtime: Arc::new(router),
        is_complete,
    }))
}

async fn open_one(env: &Env, data: &DataDir, name: &str) -> Opened {
    if name == "local" {
        return open_local(env, data).await;
    }
    if name == record::OWN_RUNTIME {
        return Err(Error::message(ErrorKind::Config, "another program has it"));
    }
    match name.parse::<BuiltInRuntime>()? {
        #[cfg(feature = "cri")]
        BuiltInRuntime::Cri(endpoint) => {
            use luthier_runtime_cri::{CriOptions, CriRuntime};
            let opened = CriRuntime::connect(env.clone(), CriOptions::new(endpoint, data.id()));
            Ok(Arc::new(opened.await.map_err(start_error)?))
        }
        #[cfg(feature = "docker")]
        BuiltInRuntime::Docker(endpoint) => {
            use luthier_runtime_docker::{DockerOptions, DockerRuntime};
            let options = DockerOptions::new(data.id(), data.join(super::DOCKER_DIR));
            let opened = DockerRuntime::open(env.clone(), options.with_endpoint(endpoint));
            Ok(Arc::new(opened.await.map_err(start_error)?))
        }
        other => {
            let message = format!("the runtime `{other}` is not in this build");
            Err(Error::message(ErrorKind::Config, message))
        }
    }
}

async fn open_local(env: &Env, data: &DataDir) -> Opened {
    let may_isolate = Rights::probe().require(Right::Namespaces).is_ok();
    let has_network = may_isolate && data.join("network/state").exists();
    let process = ProcessOptions::new(data.run_dir()?).with_pod_network(has_network);
    #[cfg(feature = "rootless")]
    let process = super::in_namespaces(process)?;

    #[cfg(feature = "oci")]
    if record::has_local_state(data) && !data.is_foreign(super::CONTAINERS_DIR) {
        let options = luthier_runtime_oci::Options::new(data.join(super::CONTAINERS_DIR), process);
        let opened = luthier_runtime_oci::open(env.clone(), options).await;
        return Ok(Arc::new(opened.map_err(start_error)?));
    }
    let opened = ProcessRuntime::open(env.clone(), process).await;
    Ok(Arc::new(opened.map_err(start_error)?))
}
