//! The check of a container's probe, and its event (Kubernetes: pkg/kubelet/prober).

use crate::{
    containers::network_check::{self, CheckError, Dialer, check_error, port},
    spec::environment::{Budget, ConfigError},
};
use k8s_openapi::{
    api::core::v1::{Container, ExecAction, Pod, Probe},
    apimachinery::pkg::util::intstr::IntOrString,
};
use luthier_containers::probes::{Check, Outcome, ProbeType};
use luthier_runtime::ContainerId;
use std::{collections::BTreeMap, time::Duration};

/// Returns the reason and message of an outcome's Warning event (`probe` in prober.go).
pub(crate) fn event(outcome: &Outcome, probe_type: ProbeType) -> Option<(&'static str, String)> {
    let (reason, verdict, text) = match outcome {
        Outcome::Warning(text) => ("ProbeWarning", "warning", text),
        Outcome::Failure(text) => ("Unhealthy", "failed", text),
        Outcome::Invalid(text) => ("Unhealthy", "errored and resulted in unknown state", text),
        _ => return None,
    };
    Some((reason, format!("{probe_type} probe {verdict}: {text}")))
}

/// Returns the check of a probe, or else the outcome of each of its runs.
pub(crate) fn check_of(container: &Container, probe: &Probe) -> Result<Check, Outcome> {
    match &probe.exec {
        Some(exec) => exec_command(exec, container)
            .map(Check::command)
            .map_err(|e| Outcome::Failure(e.to_string())),
        None => network_check_of(container, probe).map_err(|e| Outcome::Invalid(e.0)),
    }
}

/// Runs a check once.
pub(crate) async fn run_once(
    dialer: Dialer<'_>,
    pod: &Pod,
    id: &ContainerId,
    check: &Check,
    timeout: Duration,
) -> Outcome {
    // Without an origin, a network check is skipped.
    let origin = if check.is_command() {
        None
    } else {
        dialer.origin(pod).await.ok()
    };
    check
        .run(dialer.runtime, id, origin.as_ref(), timeout)
        .await
}

fn network_check_of(container: &Container, probe: &Probe) -> Result<Check, CheckError> {
    if let Some(get) = &probe.http_get {
        network_check::http(container, get)
    } else if let Some(at) = &probe.tcp_socket {
        let host = at.host.as_deref().unwrap_or_default();
        Ok(Check::tcp(port(container, &at.port)?).with_host(host))
    } else if let Some(at) = &probe.grpc {
        let port = port(container, &IntOrString::Int(at.port))?;
        Ok(Check::grpc(port, at.service.as_deref().unwrap_or_default()))
    } else {
        Err(check_error("the probe has no handler"))
    }
}

/// Expands `$(NAME)` in a probe's command to the literal values of the container's `env`. A
/// variable with `valueFrom` counts as empty (Kubernetes: `ExpandContainerCommandOnlyStatic`).
fn exec_command(exec: &ExecAction, c: &Container) -> Result<Vec<String>, ConfigError> {
    let mut values = BTreeMap::new();
    for var in c.env.iter().flatten() {
        values.insert(var.name.as_str(), var.value.as_deref().unwrap_or_default());
    }
    let budget = Budget::default();
    let words = exec.command.iter().flatten();
    words
        .map(|word| budget.expand(word, |name| values.get(name).copied()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lifecycle::actions::ProbeResults;
    use crate::lifecycle::probe_schedule::ProbeTypeExt;
    use serde_json::{from_value, json};

    #[test]
    fn success_with_a_warning_has_an_event() {
        let outcome = Outcome::Warning("Found".to_owned());
        let expected = ("ProbeWarning", "Liveness probe warning: Found".to_owned());
        assert_eq!(event(&outcome, ProbeType::Liveness), Some(expected));
    }

    #[test]
    fn active_probes_depend_on_earlier_results_and_termination() {
        let c: Container = from_value(json!({
            "name": "c", "startupProbe": {}, "livenessProbe": {}, "readinessProbe": {}
        }))
        .unwrap();
        let running = |startup, liveness, readiness, terminating| {
            let results = ProbeResults {
                startup,
                liveness,
                readiness,
            };
            let all = ProbeType::ALL.into_iter();
            all.filter(|q| q.should_run(&c, results, terminating))
                .map(|q| q.to_string().remove(0))
                .collect::<String>()
        };
        let (yes, no) = (Some(true), Some(false));
        assert_eq!(running(None, None, None, false), "S");
        assert_eq!(running(no, None, None, false), "");
        assert_eq!(running(yes, None, None, false), "LR");
        assert_eq!(running(yes, no, yes, false), "R");
        assert_eq!(running(yes, yes, yes, true), "R");
    }

    #[test]
    fn exec_probe_expands_the_literal_variables_of_its_container() {
        let c: Container = from_value(json!({"name": "c", "env": [
            {"name": "PORT", "value": "1"},
            {"name": "PORT", "value": "80"},
            {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}
        ]}))
        .unwrap();
        let words = ["-p$(PORT)", "[$(POD)]", "$(hostname)", "$$(PORT)", "$PORT"];
        let exec: ExecAction = from_value(json!({"command": words})).unwrap();
        assert_eq!(
            exec_command(&exec, &c).unwrap(),
            ["-p80", "[]", "$(hostname)", "$(PORT)", "$PORT"]
        );
    }
}
