//! Startup, liveness and readiness probes: scheduling, thresholds and execution (Kubernetes:
//! pkg/kubelet/prober).

use crate::{
    actions::ProbeResults,
    agent::Agent,
    check::{self, CheckError, check_error},
    environment::{Budget, ConfigError},
    pod_containers::PodContainer,
};
use k8s_openapi::api::core::v1::{Container, ExecAction, Pod, Probe};
use luthier_env::MonotonicTime;
use luthier_runtime::{ContainerId, ErrorKind};
use std::{collections::BTreeMap, fmt, time::Duration};

/// The type of a probe.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeType {
    /// The other probes wait until it succeeds.
    Startup,
    /// A failure kills the container.
    Liveness,
    /// A failure removes the pod from the endpoints of Services.
    Readiness,
}

impl ProbeType {
    pub(crate) const ALL: [Self; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    pub(crate) fn of(self, c: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => c.startup_probe.as_ref(),
            Self::Liveness => c.liveness_probe.as_ref(),
            Self::Readiness => c.readiness_probe.as_ref(),
        }
    }

    pub(crate) fn result_mut(self, results: &mut ProbeResults) -> &mut Option<bool> {
        match self {
            Self::Startup => &mut results.startup,
            Self::Liveness => &mut results.liveness,
            Self::Readiness => &mut results.readiness,
        }
    }

    /// Returns whether the probe should be running. A failed startup or liveness probe stops,
    /// because its container is about to be killed.
    pub(crate) fn should_run(
        self,
        c: &Container,
        mut results: ProbeResults,
        terminating: bool,
    ) -> bool {
        let started = c.startup_probe.is_none() || results.startup == Some(true);
        let result = *self.result_mut(&mut results);
        self.of(c).is_some()
            && match self {
                Self::Startup => result.is_none() && !terminating,
                Self::Liveness => started && result != Some(false) && !terminating,
                Self::Readiness => started,
            }
    }
}

impl fmt::Display for ProbeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The schedule and recent results of one probe of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeWorker {
    /// The time of the next run.
    pub(crate) next: MonotonicTime,
    /// The last result, and the number of consecutive runs that returned it.
    streak: (bool, u32),
}

impl ProbeWorker {
    /// Schedules the first run after the initial delay, counted from the container's start.
    pub(crate) fn new(probe: &Probe, started: MonotonicTime) -> Self {
        Self {
            next: started + seconds(probe.initial_delay_seconds, 0),
            streak: (false, 0),
        }
    }

    /// Records a result and schedules the next run. Returns the result once it has reached the
    /// success or failure threshold.
    pub(crate) fn record_result(
        &mut self,
        probe: &Probe,
        ok: bool,
        now: MonotonicTime,
    ) -> Option<bool> {
        self.next = now + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
        self.streak = match self.streak {
            (same, n) if same == ok => (ok, n.saturating_add(1)),
            _ => (ok, 1),
        };
        let threshold = if ok {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        (self.streak.1 >= threshold.max(1) as u32).then_some(ok)
    }

    /// Schedules the next run after one that had no result.
    pub(crate) fn skip(&mut self, probe: &Probe, now: MonotonicTime) {
        self.next = now + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
    }
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.map_or(default, |v| v.max(0) as u64))
}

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
        let mut worker = ProbeWorker::new(&probe, at(10));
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
