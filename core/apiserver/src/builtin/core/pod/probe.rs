//! Validates the probes and lifecycle hooks of a container.
//!
//! Source: `validateProbe` in `pkg/apis/core/validation/validation.go`.

use crate::validation::{Errors, Field, name};
use luthier_object::tree::Kind;

const ACTIONS: [&str; 5] = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"];
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT \
    RTMAX RTMIN SEGV STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ";

pub(super) fn validate(container: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let lifecycle = container.get("lifecycle");
    for hook in ["postStart", "preStop"]
        .iter()
        .filter_map(|hook| lifecycle.get(hook).present())
    {
        handler(&hook, spec, errors);
    }
    if let Some(signal) = lifecycle.get("stopSignal").present() {
        stop_signal(&signal, &spec.get("os"), errors);
    }
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = container.get(kind).present() else {
            continue;
        };
        handler(&probe, spec, errors);
        for field in [
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ] {
            errors.not_negative(&probe.get(field));
        }
        let (grace, successes) = (
            probe.get("terminationGracePeriodSeconds"),
            probe.get("successThreshold"),
        );
        errors.positive(&grace);
        let is_readiness = kind == "readinessProbe";
        if is_readiness && grace.exists() {
            errors.invalid(&grace, "a readiness probe terminates no container");
        }
        if !is_readiness && successes.int() != 1 {
            errors.invalid(&successes, "must be 1");
        }
    }
}

/// Validates the number or the name of a port.
pub(crate) fn port_or_name(port: &Field<'_>, errors: &mut Errors) {
    match port.kind() {
        Some(Kind::String) => errors.format(port, name::port_name),
        _ => errors.faults(port, name::port(port.int())),
    }
}

fn handler(handler: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let mut kinds = ACTIONS
        .into_iter()
        .filter(|kind| handler.get(kind).exists());
    let Some(kind) = kinds.next() else {
        return errors.required(handler, "needs an action, such as exec or httpGet");
    };
    let action = handler.get(kind);
    match kind {
        "exec" => {
            errors.require(&action.get("command"));
        }
        "httpGet" => {
            errors.require(&action.get("path"));
            port_or_name(&action.get("port"), errors);
            errors.supported(&action.get("scheme"), &["HTTP", "HTTPS"]);
            for header in action.get("httpHeaders").each() {
                errors.format(&header.get("name").reported_at(&header), name::header);
            }
        }
        "sleep" => {
            let seconds = action.get("seconds").int();
            let grace = spec.get("terminationGracePeriodSeconds").int();
            if !(0..=grace).contains(&seconds) {
                errors.invalid_as(
                    &action,
                    seconds,
                    format!("must be between 0 and terminationGracePeriodSeconds ({grace})"),
                );
            }
        }
        _ => port_or_name(&action.get("port"), errors),
    }
    for other in kinds {
        errors.forbidden(
            &handler.get(other),
            format!("cannot be combined with {kind}"),
        );
    }
}

fn stop_signal(signal: &Field<'_>, os: &Field<'_>, errors: &mut Errors) {
    if !os.exists() {
        errors.forbidden(signal, "requires `spec.os.name`");
    } else if os.get("name").is("windows") {
        errors.supported(signal, &["SIGKILL", "SIGTERM"]);
    } else {
        let mut all = Vec::from_iter(SIGNALS.split(' ').map(|name| format!("SIG{name}")));
        all.extend((1..=15).map(|offset| format!("SIGRTMIN+{offset}")));
        all.extend((1..=14).map(|offset| format!("SIGRTMAX-{offset}")));
        errors.supported(signal, &Vec::from_iter(all.iter().map(String::as_str)));
    }
}
