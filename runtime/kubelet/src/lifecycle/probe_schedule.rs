//! The probes of a pod that should be running, and their timing.
//!
//! Source: `pkg/kubelet/prober/worker.go` and `prober_manager.go`.

pub(crate) use luthier_containers::probes::ProbeType;

use crate::{
    lifecycle::{
        actions::{PodActions, ProbeResults},
        history::History,
    },
    spec::containers::{ContainerRole, pod_containers},
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use luthier_containers::probes::Timing;
use luthier_runtime::ContainerId;
use std::time::Duration;

/// Returns the probes that should be running (`doProbe` in pkg/kubelet/prober/worker.go).
pub(super) fn due(
    pod: &Pod,
    history: &History,
    actions: &PodActions,
    post_start: Option<&ContainerId>,
) -> Vec<(ContainerId, ProbeType)> {
    let is_launching = is_launching(pod, history, actions, post_start);
    let mut due = Vec::new();
    for spec in &pod_containers(pod) {
        let newest = history.view.container(spec.name());
        let Some(running) = newest.filter(|c| c.state.is_running()) else {
            continue;
        };

        let results = history.results.probes.get(&running.id).copied();
        let is_stopping = history
            .record
            .run(running)
            .is_some_and(|run| run.stop.is_some());
        let is_spared = is_stopping || (is_launching && spec.role == ContainerRole::Main);
        for probe_type in ProbeType::ALL {
            if probe_type.should_run(&spec.container, results.unwrap_or_default(), is_spared) {
                due.push((running.id.clone(), probe_type));
            }
        }
    }
    due
}

/// Returns whether the first start of a main container is under way, with its pull and its hook.
///
/// Kubernetes starts all of them in one sync, and its probes see none before that has ended. So a
/// container does not fail while it waits for a later one.
fn is_launching(
    pod: &Pod,
    history: &History,
    actions: &PodActions,
    post_start: Option<&ContainerId>,
) -> bool {
    let hooked = post_start.and_then(|id| history.view.by_id(id));
    let starts = actions
        .start
        .iter()
        .map(|start| (&start.name, start.attempt));
    starts
        .chain(hooked.map(|c| (&c.name, c.attempt)))
        .any(|(name, attempt)| {
            let mut mains = pod.spec.iter().flat_map(|spec| &spec.containers);
            attempt == 0
                && !history.results.failures.contains_key(name)
                && mains.any(|c| c.name == *name)
        })
}

/// The place of each type of probe in a container and its results.
pub(crate) trait ProbeTypeExt {
    fn of(self, c: &Container) -> Option<&Probe>;

    fn result_mut(self, results: &mut ProbeResults) -> &mut Option<bool>;

    /// Returns whether the probe should be running. Only a readiness probe runs while the container
    /// `is_spared`.
    fn should_run(self, c: &Container, results: ProbeResults, is_spared: bool) -> bool;
}

impl ProbeTypeExt for ProbeType {
    fn of(self, c: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => c.startup_probe.as_ref(),
            Self::Liveness => c.liveness_probe.as_ref(),
            Self::Readiness => c.readiness_probe.as_ref(),
        }
    }

    fn result_mut(self, results: &mut ProbeResults) -> &mut Option<bool> {
        match self {
            Self::Startup => &mut results.startup,
            Self::Liveness => &mut results.liveness,
            Self::Readiness => &mut results.readiness,
        }
    }

    fn should_run(self, c: &Container, mut results: ProbeResults, is_spared: bool) -> bool {
        let started = c.startup_probe.is_none() || results.startup == Some(true);
        let result = *self.result_mut(&mut results);
        self.of(c).is_some()
            && !self.is_final(result)
            && match self {
                Self::Startup => !is_spared,
                Self::Liveness => started && !is_spared,
                Self::Readiness => started,
            }
    }
}

/// Returns the times and thresholds of a probe.
pub(crate) fn timing(probe: &Probe) -> Timing {
    Timing::default()
        .with_initial_delay(seconds(probe.initial_delay_seconds, 0))
        .with_period(seconds(probe.period_seconds, 10))
        .with_timeout(seconds(probe.timeout_seconds, 1))
        .with_success_threshold(count(probe.success_threshold, 1))
        .with_failure_threshold(count(probe.failure_threshold, 3))
}

fn seconds(value: Option<i32>, default: u32) -> Duration {
    Duration::from_secs(count(value, default).into())
}

fn count(value: Option<i32>, default: u32) -> u32 {
    value.map_or(default, |v| v.max(0).cast_unsigned())
}
