//! The choice of the container runtime.

use super::{
    Context, RuntimeKind,
    settings::{Choice, Settings, invalid},
};
use crate::{Error, ErrorKind, error::Wording};
use luthier_env::error_chain;
use luthier_runtime::{ContainerRuntime, NetworkOwner, ProcessOptions, ProcessRuntime, Shim};
use std::sync::Arc;

/// Subdirectory of the data directory that holds images and writable layers.
#[cfg(feature = "oci")]
pub(super) const CONTAINERS_DIR: &str = "containers";

/// Whether a runtime lets a network plugin attach its pods.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Attachment {
    Impossible,
    Optional,
    Required,
}

/// Checks that the settings fit the runtime and this machine, and that the shim can start.
pub(super) fn check(settings: &Settings) -> Result<Attachment, Error> {
    let strict = settings.wording == Wording::Library;
    #[cfg(feature = "oci")]
    if strict
        && settings.registries.is_some()
        && matches!(
            settings.runtime,
            Some(Choice::Own(_) | Choice::BuiltIn(RuntimeKind::Process))
        )
    {
        return Err(invalid(
            "`with_registries` applies only to `RuntimeKind::Oci`",
        ));
    }
    match &settings.runtime {
        Some(Choice::Own(_)) if settings.shim.is_some() || settings.deny_host_programs => {
            return Err(invalid(
                "`with_shim` and `without_host_programs` apply only to the built-in runtimes, not \
                 to `with_runtime`",
            ));
        }
        Some(Choice::Own(own)) => {
            return Ok(match own.capabilities().network {
                NetworkOwner::Agent => Attachment::Required,
                _ => Attachment::Impossible,
            });
        }
        Some(Choice::BuiltIn(RuntimeKind::Oci)) if strict => {
            let allowed = || luthier_runtime::shim::may_isolate().err();
            let denied =
                || allowed().map(|e| format!("namespaces, which are not allowed here ({e})"));
            if let Some(missing) = missing_for_oci().map(str::to_owned).or_else(denied) {
                return Err(invalid(format!("`RuntimeKind::Oci` requires {missing}")));
            }
        }
        _ => {}
    }
    match settings.shim.clone().unwrap_or_default() {
        Shim::Path(path) if !path.is_absolute() || !path.is_file() => {
            let path = path.display();
            return Err(invalid(format!(
                "`with_shim`: {path} is not the absolute path of a file"
            )));
        }
        shim => shim.check().map_err(|e| invalid(e.kind.to_string()))?,
    }
    Ok(match kind(settings) {
        RuntimeKind::Oci => Attachment::Optional,
        RuntimeKind::Process => Attachment::Impossible,
    })
}

/// Returns what this process lacks to run OCI containers.
fn missing_for_oci() -> Option<&'static str> {
    if !cfg!(feature = "oci") {
        Some("the feature `oci` of luthier")
    } else {
        (!nix::unistd::geteuid().is_root()).then_some("root")
    }
}

/// Returns the built-in runtime to use if the embedder gives none.
fn kind(settings: &Settings) -> RuntimeKind {
    match settings.runtime {
        Some(Choice::BuiltIn(kind)) => kind,
        _ if missing_for_oci().is_none() => RuntimeKind::Oci,
        _ => RuntimeKind::Process,
    }
}

/// Opens the runtime. `attached` is whether a plugin will attach its pods.
pub(super) async fn open(cx: &Context, attached: bool) -> Result<Arc<dyn ContainerRuntime>, Error> {
    let Context { env, settings, .. } = cx;
    if let Some(Choice::Own(own)) = &settings.runtime {
        return Ok(own.clone());
    }
    let process = ProcessOptions::new(cx.data.run_dir()?)
        .with_shim(settings.shim.clone().unwrap_or_default())
        .with_pod_network(attached)
        .with_deny_host_programs(settings.deny_host_programs);
    let opened = match kind(settings) {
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
    let opened = opened.map_err(|e| {
        let message = format!("cannot start the container runtime: {}", error_chain(&e));
        Error::message(ErrorKind::Runtime, message)
    })?;
    if matches!(settings.network, Some(Choice::Own(_)))
        && opened.capabilities().network != NetworkOwner::Agent
    {
        return Err(invalid(
            "`with_network` requires network namespaces, which are not allowed here",
        ));
    }
    if !nix::unistd::geteuid().is_root() {
        settings.note(
            "not root: container images cannot run. Pods run host programs (image: host:/path), \
             and limits apply per process",
        );
    } else if settings.runtime.is_none() && !cfg!(feature = "oci") {
        settings.note(
            "without the feature `oci` of luthier, container images cannot run. Pods run host \
             programs (image: host:/path)",
        );
    }
    Ok(Arc::new(opened))
}
