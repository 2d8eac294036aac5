//! Startup, liveness and readiness probes: scheduling, thresholds and execution (Kubernetes:
//! pkg/kubelet/prober).

use crate::{
    containers::network_check::{self, CheckError, Dialer, Origin, Purpose, excerpt},
    lifecycle::probe_schedule::{self, ProbeType},
    spec::environment::{Budget, ConfigError},
};
use k8s_openapi::{
    api::core::v1::{Container, ExecAction, Pod, Probe},
    apimachinery::pkg::util::intstr::IntOrString,
};
use luthier_runtime::{ContainerId, ContainerRuntime, ErrorKind};
use std::{collections::BTreeMap, time::Duration};

/// The outcome of one run of a probe.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success,
    /// A success that is reported.
    Warning(String),
    Failure(String),
    /// The probe cannot run as it is written. It has no result.
    Invalid(String),
    /// The node cannot run the probe at present. It has no result.
    Skipped,
}

impl Outcome {
    /// Returns whether the probe has succeeded, if it has a result.
    pub(crate) fn result(&self) -> Option<bool> {
        match self {
            Self::Success | Self::Warning(_) => Some(true),
            Self::Failure(_) => Some(false),
            Self::Invalid(_) | Self::Skipped => None,
        }
    }

    /// Returns the reason and message of the Warning event (`probe` in prober.go).
    pub(crate) fn event(&self, probe_type: ProbeType) -> Option<(&'static str, String)> {
        let (reason, verdict, text) = match self {
            Self::Success | Self::Skipped => return None,
            Self::Warning(text) => ("ProbeWarning", "warning", text),
            Self::Failure(text) => ("Unhealthy", "failed", text),
            Self::Invalid(text) => ("Unhealthy", "errored and resulted in unknown state", text),
        };
        Some((reason, format!("{probe_type} probe {verdict}: {text}")))
    }

    /// Judges an HTTP response (`DoHTTPProbe` in pkg/probe/http).
    fn of_response(status: u16, body: &[u8]) -> Self {
        match status {
            200..300 => Self::Success,
            300..400 => Self::Warning(format!(
                "Probe terminated redirects, Response body: {}",
                excerpt(body)
            )),
            _ => Self::Failure(format!("HTTP probe failed with statuscode: {status}")),
        }
    }
}

/// Runs a probe once.
pub(crate) async fn run_once(
    runtime: &dyn ContainerRuntime,
    dialer: Dialer<'_>,
    pod: &Pod,
    container: &Container,
    id: &ContainerId,
    probe: &Probe,
) -> Outcome {
    let timeout = probe_schedule::timeout(probe);
    if let Some(exec) = &probe.exec {
        return match exec_command(exec, container) {
            Ok(command) => run_command(runtime, id, &command, timeout).await,
            Err(e) => Outcome::Failure(e.to_string()),
        };
    }

    let port = match port_of(probe).map(|port| network_check::port(container, &port)) {
        Some(Ok(port)) => port,
        Some(Err(e)) => return Outcome::Invalid(e.0),
        None => return Outcome::Invalid("the probe has no handler".to_owned()),
    };
    let Ok(origin) = Origin::of(dialer, pod).await else {
        return Outcome::Skipped;
    };
    let checked = connect(&origin, probe, port, timeout).await;
    checked.unwrap_or_else(|e| Outcome::Failure(e.0))
}

async fn run_command(
    runtime: &dyn ContainerRuntime,
    id: &ContainerId,
    command: &[String],
    timeout: Duration,
) -> Outcome {
    match runtime.exec_sync(id, command, timeout).await {
        Ok(out) if out.code == 0 => Outcome::Success,
        Ok(out) => Outcome::Failure(excerpt(&[out.stdout, out.stderr].concat())),
        Err(e) if e.kind == ErrorKind::Timeout => Outcome::Failure(format!(
            "command timed out: {:?} timed out after {timeout:?}",
            command.join(" ")
        )),
        Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => Outcome::Failure(e.to_string()),
        Err(_) => Outcome::Skipped,
    }
}

fn port_of(probe: &Probe) -> Option<IntOrString> {
    let http = probe.http_get.as_ref().map(|get| get.port.clone());
    let tcp = probe.tcp_socket.as_ref().map(|at| at.port.clone());
    let grpc = probe.grpc.as_ref().map(|at| IntOrString::Int(at.port));
    http.or(tcp).or(grpc)
}

async fn connect(
    origin: &Origin<'_>,
    probe: &Probe,
    port: u16,
    timeout: Duration,
) -> Result<Outcome, CheckError> {
    if let Some(get) = &probe.http_get {
        let response = network_check::http(origin, get, port, Purpose::Probe, timeout).await?;
        return Ok(Outcome::of_response(response.status, &response.body));
    }
    if let Some(at) = &probe.tcp_socket {
        network_check::tcp(origin, at.host.as_deref(), port, timeout).await?;
    } else if let Some(at) = &probe.grpc {
        network_check::grpc(origin, at, port, timeout).await?;
    }
    Ok(Outcome::Success)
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
    use crate::lifecycle::probe_schedule::{Age, ProbeWorker};
    use crate::test_fixtures;
    use luthier_env::MonotonicTime;
    use serde_json::{from_value, json};

    fn at(s: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(s))
    }

    #[test]
    fn redirect_that_is_not_followed_succeeds_with_its_body_in_an_event() {
        let outcome = Outcome::of_response(302, b"Found");
        let note = "Liveness probe warning: Probe terminated redirects, Response body: Found";
        assert_eq!(outcome.result(), Some(true));
        assert_eq!(
            outcome.event(ProbeType::Liveness),
            Some(("ProbeWarning", note.to_owned()))
        );
    }

    #[test]
    fn probe_result_changes_only_at_its_threshold() {
        let probe: Probe = from_value(json!({
            "initialDelaySeconds": 5, "periodSeconds": 2, "failureThreshold": 3, "successThreshold": 2
        }))
        .unwrap();
        let mut worker = ProbeWorker::new(
            ProbeType::Readiness,
            &probe,
            None,
            at(12),
            Age::new(test_fixtures::seconds(10), test_fixtures::seconds(12)),
        );
        assert_eq!(worker.next, at(15));
        let runs = "-++--+---+-++";
        let reported: String = runs
            .chars()
            .zip((20..).step_by(2).map(at))
            .map(
                |(c, now)| match worker.record(&probe, Some(c == '+'), now, now) {
                    Some(true) => '+',
                    Some(false) => '-',
                    None => '.',
                },
            )
            .collect();
        assert_eq!(reported, "..+.....-...+");
        assert_eq!(worker.next, at(46));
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
