//! The checks of a worker's runtime settings, before it touches the machine.

use super::{Attachment, BuiltInRuntime, RuntimeKind, built_ins, missing_for, named_built_ins};
use crate::{
    Error, ErrorKind,
    terms::{PAUSE_IMAGE, RUNTIME_OCI},
    worker::settings::{Settings, invalid},
};
use luthier_apimachinery::name::is_label;
use luthier_env::{Right, Rights, message};
use luthier_runtime::{NetworkOwner, Shim};

/// Checks that the settings fit the runtimes and this machine, and that the shim can start.
pub(in crate::worker) fn check(settings: &Settings) -> Result<Attachment, Error> {
    let chosen = built_ins(settings);
    check_handlers(settings, &chosen)?;
    check_options(settings, &chosen)?;
    let mut attachment = Attachment::Impossible;
    for runtime in &chosen {
        check_machine(settings, runtime)?;
        if *runtime != RuntimeKind::Process.into() {
            attachment = Attachment::Optional;
        }
    }
    let mut own = settings.own_runtimes();
    Ok(
        if own.any(|own| own.capabilities().network == NetworkOwner::Agent) {
            Attachment::Required
        } else {
            attachment
        },
    )
}

/// Checks the runtimes that were named, without a look at the machine.
pub(in crate::worker) fn check_named(settings: &Settings) -> Result<Attachment, Error> {
    let named = Vec::from_iter(named_built_ins(settings));
    check_handlers(settings, &named)?;
    check_pause_image(settings, &named)?;

    let programs = BuiltInRuntime::from(RuntimeKind::Process);
    if settings.runtime.is_some() && named == [programs] {
        return Ok(Attachment::Impossible);
    }
    Ok(Attachment::Optional)
}

fn check_handlers(settings: &Settings, chosen: &[BuiltInRuntime]) -> Result<(), Error> {
    if let Some(name) = settings.handlers.keys().find(|name| !is_label(name)) {
        return Err(invalid(format!(
            "the runtime handler `{name}`: expected a DNS label, as in a RuntimeClass"
        )));
    }
    for (index, later) in chosen.iter().enumerate() {
        let shares_state = |earlier: &&BuiltInRuntime| match (earlier, later) {
            (BuiltInRuntime::Docker(_), BuiltInRuntime::Docker(_)) => true,
            _ => earlier.identity() == later.identity(),
        };
        if let Some(earlier) = chosen[..index].iter().find(shares_state) {
            return Err(invalid(format!(
                "a node cannot have both the runtimes `{earlier}` and `{later}`: remove a handler"
            )));
        }
    }
    Ok(())
}

/// Rejects options that none of the runtimes would use.
fn check_options(settings: &Settings, chosen: &[BuiltInRuntime]) -> Result<(), Error> {
    #[cfg(feature = "oci")]
    if !settings.ignores_inapplicable
        && settings.registries.is_some()
        && settings.runtime.is_some()
        && !chosen.contains(&RuntimeKind::Oci.into())
    {
        return Err(invalid(
            "`with_registries` applies only to `RuntimeKind::Oci`",
        ));
    }
    if chosen.is_empty() && (settings.shim.is_some() || settings.deny_host_programs) {
        return Err(invalid(
            "`with_shim` and `without_host_programs` apply only to the built-in runtimes, not to \
             `with_runtime`",
        ));
    }
    check_pause_image(settings, chosen)
}

fn check_pause_image(settings: &Settings, chosen: &[BuiltInRuntime]) -> Result<(), Error> {
    let has_docker = chosen
        .iter()
        .any(|one| matches!(one, BuiltInRuntime::Docker(_)));
    if settings.pause_image.is_some() && !has_docker {
        let message =
            message!("{PAUSE_IMAGE} applies only to Docker: a CRI runtime has its own setting");
        return Err(Error::message(ErrorKind::Config, message));
    }
    Ok(())
}

fn check_machine(settings: &Settings, runtime: &BuiltInRuntime) -> Result<(), Error> {
    let BuiltInRuntime::Local(kind) = runtime else {
        let error = |missing| invalid(format!("the runtime `{runtime}` requires {missing}"));
        return missing_for(runtime).map(error).map_or(Ok(()), Err);
    };
    let is_strict = !settings.ignores_inapplicable && settings.runtime.is_some();
    if is_strict && *kind == RuntimeKind::Oci {
        let allowed = || luthier_runtime::shim::may_isolate().err();
        let denied = || allowed().map(|e| format!("namespaces, which are not allowed here ({e})"));
        let right = Rights::probe().require(Right::Namespaces);
        let lacking = right.err().map(|missing| missing.to_string());
        if let Some(missing) = missing_for(runtime).or(lacking).or_else(denied) {
            return Err(invalid(message!("{RUNTIME_OCI} requires {missing}")));
        }
    }
    match settings.shim.clone().unwrap_or_default() {
        Shim::Path(path) if !path.is_absolute() || !path.is_file() => Err(invalid(format!(
            "`with_shim`: {} is not the absolute path of a file",
            path.display()
        ))),
        shim => shim.check().map_err(|e| invalid(e.kind.to_string())),
    }
}
