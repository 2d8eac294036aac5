//! Startup, liveness and readiness probes: scheduling, thresholds and execution (Kubernetes:
//! pkg/kubelet/prober).

use crate::{
    agent::Agent,
    containers::check::{self, CheckError, check_error},
    lifecycle::probes::seconds,
    spec::{
        containers::PodContainer,
        environment::{Budget, ConfigError},
    },
};
use k8s_openapi::api::core::v1::{Container, ExecAction, Pod, Probe};
use luthier_runtime::{ContainerId, ErrorKind};
use std::{collections::BTreeMap, time::Duration};

/// Runs a probe once. Returns `None` if it could not be run, which counts as neither success nor
/// failure.
pub(crate) async fn run_once(
    agent: &Agent,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    id: &ContainerId,
    probe: &Probe,
) -> Option<Result<(), CheckError>> {
    let timeout = seconds(probe.timeout_seconds, 1).max(Duration::from_secs(1));
    if let Some(exec) = &probe.exec {
        let command = match exec_command(exec, &pod_container.container) {
            Ok(command) => command,
            Err(e) => return Some(Err(check_error(e))),
        };
        return match agent.runtime.exec_sync(id, &command, timeout).await {
            Ok(out) if out.code == 0 => Some(Ok(())),
            Ok(out) => {
                let output = [out.stdout, out.stderr].concat();
                let output =
                    String::from_utf8_lossy(&output[..output.len().min(1024)]).into_owned();
                Some(Err(check_error(output)))
            }
            Err(e) if e.kind == ErrorKind::Timeout => Some(Err(check_error(format!(
                "command timed out after {timeout:?}"
            )))),
            Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => Some(Err(check_error(e))),
            Err(_) => None,
        };
    }
    let c = &pod_container.container;
    let origin = check::Origin::of(agent, pod).await.ok()?;
    if let Some(get) = &probe.http_get {
        let status = check::http(&origin, c, get, check::Purpose::Probe, timeout).await;
        return Some(status.and_then(|status| match status {
            200..300 => Ok(()),
            300..400 => {
                let note = format!("Probe terminated redirects with statuscode: {status}");
                agent.record_container_event(pod, pod_container, true, "ProbeWarning", note);
                Ok(())
            }
            _ => Err(check_error(format!(
                "HTTP probe failed with statuscode: {status}"
            ))),
        }));
    }
    if let Some(at) = &probe.tcp_socket {
        return Some(check::tcp(&origin, c, at, timeout).await);
    }
    if let Some(at) = &probe.grpc {
        return Some(check::grpc(&origin, at, timeout).await);
    }
    None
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
    use crate::lifecycle::probes::ProbeType;
    use crate::lifecycle::probes::ProbeWorker;
    use luthier_env::MonotonicTime;
    use serde_json::{from_value, json};

    fn at(s: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(s))
    }

    #[test]
    fn probe_result_changes_only_at_its_threshold() {
        let probe: Probe = from_value(json!({
            "initialDelaySeconds": 5, "periodSeconds": 2, "failureThreshold": 3, "successThreshold": 2
        }))
        .unwrap();
        let mut worker = ProbeWorker::new(&probe, at(12), Duration::from_secs(2));
        assert_eq!(worker.next, at(15));
        let runs = "-++--+---+-++";
        let reported: String = runs
            .chars()
            .map(|c| match worker.record_result(&probe, c == '+', at(20)) {
                Some(true) => '+',
                Some(false) => '-',
                None => '.',
            })
            .collect();
        assert_eq!(reported, "..+.....-...+");
        assert_eq!(worker.next, at(22));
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
