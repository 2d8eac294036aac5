//! The opening of a worker's container runtimes.

mod checks;
mod choice;
pub(super) mod record;
pub(super) mod recorded;

pub(super) use checks::{check, check_named};
pub use choice::{BuiltInRuntime, RuntimeKind};

use super::{
    Context,
    network::Network,
    own_leftovers,
    settings::{RuntimeChoice, Settings, invalid},
};
use crate::{DataDir, Error, ErrorKind};
use luthier_env::{Right, Rights, error_chain};
use luthier_runtime::{ContainerRuntime, NetworkOwner, ProcessOptions, ProcessRuntime, Router};
use std::sync::Arc;

/// Subdirectory of the data directory that holds images and writable layers.
pub(super) const CONTAINERS_DIR: &str = "containers";
/// Subdirectory of the data directory that holds the state of the Docker runtime.
#[cfg(feature = "docker")]
pub(super) const DOCKER_DIR: &str = "docker";

type Opened = Result<Arc<dyn ContainerRuntime>, Error>;

/// Whether a runtime lets a network plugin attach its pods.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Attachment {
    Impossible,
    Optional,
    Required,
}

/// Returns what this process lacks to use `runtime`.
fn missing_for(runtime: &BuiltInRuntime) -> Option<String> {
    let (feature, is_built) = match runtime {
        BuiltInRuntime::Local(RuntimeKind::Process) => return None,
        BuiltInRuntime::Local(RuntimeKind::Oci) => ("oci", cfg!(feature = "oci")),
        BuiltInRuntime::Cri(_) => ("cri", cfg!(feature = "cri")),
        BuiltInRuntime::Docker(_) => ("docker", cfg!(feature = "docker")),
    };
    if is_built {
        // Root's local runtime opens whatever its capabilities, and reports what it lacks.
        // A daemon's containers are outside the user namespace of a node without root.
        let is_root = match runtime {
            BuiltInRuntime::Local(_) => Rights::probe().is_root(),
            _ => crate::rootless::is_machine_root(),
        };
        (!is_root).then(|| "root".into())
    } else {
        Some(format!("the feature `{feature}` of luthier"))
    }
}

/// Returns the runtime to use if the embedder names none.
fn best_available() -> RuntimeKind {
    match missing_for(&RuntimeKind::Oci.into()) {
        None => RuntimeKind::Oci,
        Some(_) => RuntimeKind::Process,
    }
}

/// Returns the runtimes that the worker opens itself, the default first.
pub(super) fn built_ins(settings: &Settings) -> Vec<BuiltInRuntime> {
    let implied = settings.runtime.is_none().then(|| best_available().into());
    implied
        .into_iter()
        .chain(named_built_ins(settings))
        .collect()
}

fn named_built_ins(settings: &Settings) -> impl Iterator<Item = BuiltInRuntime> {
    settings.runtimes().filter_map(|choice| match choice {
        RuntimeChoice::BuiltIn(runtime) => Some(runtime.clone()),
        RuntimeChoice::Own(_) => None,
    })
}

/// Fails if the settings leave out a runtime that may still hold pods of this data directory.
pub(super) fn check_record(settings: &Settings, data: &DataDir) -> Result<(), Error> {
    record::check(data, &built_ins(settings), &own_leftovers::names(settings))
}

/// Opens the default runtime and those of the handlers, as one.
pub(super) async fn open(cx: &Context, network: &Network) -> Opened {
    let implied = RuntimeChoice::BuiltIn(best_available().into());
    let mut runtime = open_one(
        cx,
        network,
        cx.settings.runtime.as_ref().unwrap_or(&implied),
    )
    .await?;
    if !cx.settings.handlers.is_empty() {
        let mut router = Router::new(runtime);
        for (name, choice) in &cx.settings.handlers {
            let added = router.with_handler(name, open_one(cx, network, choice).await?);
            router = added.map_err(start_error)?;
        }
        runtime = Arc::new(router);
    }
    record::write(
        &cx.data,
        &built_ins(&cx.settings),
        &own_leftovers::names(&cx.settings),
    )?;
    Ok(runtime)
}

async fn open_one(cx: &Context, network: &Network, choice: &RuntimeChoice) -> Opened {
    let runtime = open_unwrapped(cx, network, choice).await?;
    cx.settings.parts.wrap_runtime(runtime)
}

async fn open_unwrapped(cx: &Context, network: &Network, choice: &RuntimeChoice) -> Opened {
    let attached = network.attaches_pods();
    match choice {
        RuntimeChoice::Own(own) => Ok(own.clone()),
        RuntimeChoice::BuiltIn(BuiltInRuntime::Local(kind)) => {
            open_local(cx, *kind, attached).await
        }
        #[cfg(feature = "cri")]
        RuntimeChoice::BuiltIn(BuiltInRuntime::Cri(endpoint)) => {
            Ok(Arc::new(network.connect_cri(cx, endpoint).await?))
        }
        #[cfg(feature = "docker")]
        RuntimeChoice::BuiltIn(BuiltInRuntime::Docker(endpoint)) => {
            open_docker(cx, endpoint, attached).await
        }
        #[cfg(not(all(feature = "cri", feature = "docker")))]
        RuntimeChoice::BuiltIn(other) => Err(invalid(format!(
            "the runtime `{other}` is not in this build"
        ))),
    }
}

fn start_error(error: luthier_runtime::Error) -> Error {
    let message = format!(
        "cannot start the container runtime: {}",
        error_chain(&error)
    );
    Error::message(ErrorKind::Runtime, message)
}

#[cfg(feature = "docker")]
async fn open_docker(cx: &Context, endpoint: &str, attached: bool) -> Opened {
    use luthier_runtime_docker::{DockerOptions, DockerRuntime};
    if !attached {
        return Err(Error::message(
            ErrorKind::Config,
            luthier_env::message!(
                "Docker requires a pod network, such as {}",
                super::NetworkKind::Ptp.option()
            ),
        ));
    }
    cx.data.reserve(crate::data_dir::Part::Docker)?;
    let mut options =
        DockerOptions::new(cx.data.id(), cx.data.join(DOCKER_DIR)).with_endpoint(endpoint);
    // The network then leaves Docker's rules alone, so the runtime lets pods through them.
    if cx.settings.has_old_firewall_default {
        options = options
            .with_pod_interfaces(format!("l{}", cx.data.id()))
            .with_pod_interfaces(format!("luthier{}", cx.data.id()));
    }
    if let Some(image) = &cx.settings.pause_image {
        options = options.with_pause_image(image);
    }
    let opened = DockerRuntime::open(cx.env.clone(), options).await;
    Ok(Arc::new(opened.map_err(start_error)?))
}

/// Adds the node's network namespace and the user's IDs, if this process has entered namespaces.
#[cfg(feature = "rootless")]
fn in_namespaces(options: ProcessOptions) -> Result<ProcessOptions, Error> {
    let Some(namespaces) = luthier_rootless::Namespaces::current() else {
        return Ok(options);
    };
    let ids = namespaces.ids();
    let groups = ids.groups().iter().copied();
    let user = luthier_runtime::ContainerUser::new(ids.user(), ids.group(), groups);

    let network = options
        .pod_network
        .then(|| namespaces.network_path())
        .transpose();
    let network = network.map_err(|error| Error::caused(ErrorKind::Runtime, &error))?;
    Ok(options.with_host_user(user).with_node_network(network))
}

/// Opens Luthier's own runtime. `attached` is whether a plugin will attach its pods.
async fn open_local(cx: &Context, kind: RuntimeKind, attached: bool) -> Opened {
    let Context { env, settings, .. } = cx;
    let process = ProcessOptions::new(cx.data.run_dir()?)
        .with_shim(settings.shim.clone().unwrap_or_default())
        .with_pod_network(attached)
        .with_inherit_limits(settings.inherits_limits.unwrap_or(false))
        .with_deny_host_programs(settings.deny_host_programs);
    #[cfg(feature = "rootless")]
    let process = in_namespaces(process)?;
    let opened = match kind {
        #[cfg(feature = "oci")]
        RuntimeKind::Oci => {
            use luthier_runtime_oci::{Options, Registries};
            let default = || Registries::load_if_exists(cx.data.join("registries.yaml"));
            let registries = settings.registries.clone().map_or_else(default, Ok);
            let options = Options::new(cx.data.join(CONTAINERS_DIR), process)
                .with_registries(registries.map_err(|e| invalid(e.to_string()))?)
                .with_archives(cx.data.join("images"));
            luthier_runtime_oci::open(env.clone(), options).await
        }
        _ => ProcessRuntime::open(env.clone(), process).await,
    };
    let opened = opened.map_err(start_error)?;
    if settings.parts.plugin.is_some()
        && kind == RuntimeKind::Oci
        && opened.capabilities().network != NetworkOwner::Agent
    {
        return Err(invalid(
            "`with_network` requires network namespaces, which are not allowed here",
        ));
    }
    let rights = Rights::probe();
    if !rights.is_root() {
        settings.note(
            "not root: container images cannot run. Pods run host programs (image: host:/path), \
             and limits apply per process",
        );
    } else if let Err(missing) = rights.require(Right::Namespaces) {
        settings.note(format!(
            "container images require {missing}. Pods run host programs (image: host:/path)"
        ));
    } else if settings.runtime.is_none() && !cfg!(feature = "oci") {
        settings.note(
            "without the feature `oci` of luthier, container images cannot run. Pods run host \
             programs (image: host:/path)",
        );
    }
    Ok(Arc::new(opened))
}
