//! Decides which containers stop, and how far each stop may go (`killContainer` in
//! pkg/kubelet/kuberuntime/kuberuntime_container.go).
//!
//! All preStop hooks run when the termination begins. Only the stop signal of a sidecar waits for
//! other containers, and no longer than the grace period.

use super::{
    Input, Request,
    actions::{PodActions, StopReason},
    history::History,
    record::{EndCause, Life, PostStart, Run, Stop, StopCause, Successor, Timer},
    transitions::DEADLINE_REASON,
};
use crate::spec::{
    containers::{ContainerRole, PodContainer, pod_containers},
    grace_period,
};
use k8s_openapi::api::core::v1::{Pod, Probe};
use luthier_runtime::{ContainerId, ContainerStatus, PodStatus};
use std::time::Duration;

/// The minimum grace period of a pod (`calculateEffectiveGracePeriod` in
/// pkg/kubelet/pod_workers.go).
const MIN_POD_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The minimum time between the stop signal and the kill, also after a forced deletion
/// (`minimumGracePeriodInSeconds`).
pub(crate) const MIN_KILL_DELAY: Duration = Duration::from_secs(2);

/// The part of a container's stop that is due.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StopAction {
    pub(crate) id: ContainerId,
    pub(crate) stage: StopStage,
    pub(crate) stop: Stop,
    pub(crate) successor: Successor,
}

/// The stages of a stop, in order.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum StopStage {
    PreStop,
    /// The container is a sidecar that others still need.
    AwaitTurn,
    /// The container gets its stop signal, and is killed when the grace period ends.
    Signal,
}

/// Records new decisions to stop a container, and returns all stops that are under way.
pub(super) fn plan(
    history: &mut History,
    input: &Input<'_>,
    actions: &mut PodActions,
) -> Vec<StopAction> {
    let specs = pod_containers(input.pod);
    let life = history.record.life.clone();
    let mut stops = Vec::new();

    for container in input
        .view
        .containers
        .iter()
        .filter(|c| c.state.exit().is_none())
    {
        let spec = specs.iter().find(|spec| spec.name() == container.name);
        let Some(run) = history.record.run_mut(container) else {
            continue;
        };
        if let Some(cause) = stop_cause(&life, run, input, actions) {
            let period = grace_for(cause, &life, spec, input);
            decide(run, cause, period, spec, input);
        }
        let Some(stop) = &mut run.stop else {
            continue;
        };

        stop.grace.follow_clock(input.now);
        let stage = stage(stop, container, spec, input);
        if stage != StopStage::Signal {
            actions.requeue_after(stop.grace.left(input.now));
        }
        stops.push(StopAction {
            id: container.id.clone(),
            stage,
            stop: *stop,
            successor: run.successor,
        });
    }

    // Containers that outlived their sandbox exit before the next one is created.
    if !stops.is_empty() {
        actions.sandbox = None;
    }
    // `startContainer` returns only when it has killed a container whose postStart hook failed.
    if stops
        .iter()
        .any(|s| s.stop.cause == StopCause::PostStartHook)
    {
        actions.start.clear();
    }
    stops
}

/// Returns whether no other container has to exit before this one gets its stop signal. A sidecar
/// waits for the main containers and the next sidecar, but not for an init container
/// (pkg/kubelet/kuberuntime/kuberuntime_termination_order.go).
pub(crate) fn has_turn(pod: &Pod, view: &PodStatus, name: &str) -> bool {
    let specs = pod_containers(pod);
    let own = specs
        .iter()
        .position(|spec| spec.role == ContainerRole::Sidecar && spec.name() == name);
    own.is_none_or(|own| {
        let later = &specs[own + 1..];
        let of_role = |role| later.iter().filter(move |spec| spec.role == role);

        of_role(ContainerRole::Main)
            .chain(of_role(ContainerRole::Sidecar).take(1))
            .filter_map(|spec| view.container(spec.name()))
            .all(|container| container.state.exit().is_some())
    })
}

fn stop_cause(
    life: &Life,
    run: &Run,
    input: &Input<'_>,
    actions: &PodActions,
) -> Option<StopCause> {
    if life.end_cause().is_some() {
        Some(StopCause::PodEnds)
    } else if run.successor == Successor::RestartAll {
        Some(StopCause::RestartAll)
    } else if run.stop.is_some() {
        None
    } else if actions.sandbox.is_some() {
        Some(StopCause::SandboxDied)
    } else if run.post_start == PostStart::Failed {
        Some(StopCause::PostStartHook)
    } else if input.resized.iter().any(|id| id.0 == run.id) {
        Some(StopCause::Changed)
    } else {
        let planned = actions.stop.iter().find(|stop| stop.id.0 == run.id)?;
        Some(match planned.why {
            StopReason::Changed => StopCause::Changed,
            StopReason::Liveness => StopCause::LivenessProbe,
            StopReason::Startup => StopCause::StartupProbe,
        })
    }
}

/// Records a stop. A later one can only shorten the grace period.
fn decide(
    run: &mut Run,
    cause: StopCause,
    period: Duration,
    spec: Option<&PodContainer<'_>>,
    input: &Input<'_>,
) {
    let grace = Timer::new(input.now, period);
    let stop = run.stop.get_or_insert(Stop {
        cause,
        grace,
        has_run_pre_stop: false,
    });
    if period < stop.grace.left(input.now) {
        stop.grace = grace;
    }

    // `computePodActions` decides on the restart before the kill, so the exit code has no say.
    let is_replaced = match cause {
        StopCause::Changed => true,
        StopCause::LivenessProbe | StopCause::StartupProbe | StopCause::SandboxDied => {
            spec.is_some_and(|spec| spec.restarts_after_kill(input.pod))
        }
        StopCause::PostStartHook | StopCause::RestartAll | StopCause::PodEnds => false,
    };
    if is_replaced {
        run.successor = Successor::Replacement;
    }
}

fn stage(
    stop: &Stop,
    container: &ContainerStatus,
    spec: Option<&PodContainer<'_>>,
    input: &Input<'_>,
) -> StopStage {
    let has_hook = spec.is_some_and(|spec| spec.pre_stop().is_some());
    let is_ordered = matches!(stop.cause, StopCause::PodEnds | StopCause::SandboxDied);
    if !container.state.is_running() || stop.grace.left(input.now).is_zero() {
        StopStage::Signal
    } else if has_hook && !stop.has_run_pre_stop {
        StopStage::PreStop
    } else if is_ordered && !has_turn(input.pod, input.view, &container.name) {
        StopStage::AwaitTurn
    } else {
        StopStage::Signal
    }
}

/// Returns the grace period of a stop (`setTerminationGracePeriod`).
fn grace_for(
    cause: StopCause,
    life: &Life,
    spec: Option<&PodContainer<'_>>,
    input: &Input<'_>,
) -> Duration {
    let pod = input.pod;
    let container = spec.map(|spec| &*spec.container);
    match cause {
        StopCause::LivenessProbe => {
            probe_grace(pod, container.and_then(|c| c.liveness_probe.as_ref()))
        }
        StopCause::StartupProbe => {
            probe_grace(pod, container.and_then(|c| c.startup_probe.as_ref()))
        }
        StopCause::Changed | StopCause::PostStartHook | StopCause::SandboxDied => pod_grace(pod),
        StopCause::RestartAll => Duration::ZERO,
        StopCause::PodEnds if ends_by_itself(life, input) => pod_grace(pod),
        StopCause::PodEnds => {
            let bound = match (input.request, life.end_cause()) {
                (Some(Request::Remove), _) if pod.metadata.deletion_timestamp.is_none() => {
                    Some(Duration::ZERO)
                }
                (Some(Request::Fail(termination)), _)
                | (_, Some(EndCause::Failed(termination))) => termination.grace,
                _ => None,
            };
            let period = pod_grace(pod).min(bound.unwrap_or(Duration::MAX));
            period.max(MIN_POD_GRACE_PERIOD)
        }
    }
}

/// Returns whether the pod ends by its own spec. Such an end reaches `SyncTerminatingPod` without
/// the worker's minimum grace period (`completeSync` in pkg/kubelet/pod_workers.go).
fn ends_by_itself(life: &Life, input: &Input<'_>) -> bool {
    let is_natural = match life.end_cause() {
        Some(EndCause::Finished) => true,
        Some(EndCause::Failed(failure)) => failure.reason == DEADLINE_REASON,
        Some(EndCause::Deleted) | None => false,
    };
    is_natural && input.request.is_none() && input.pod.metadata.deletion_timestamp.is_none()
}

fn probe_grace(pod: &Pod, probe: Option<&Probe>) -> Duration {
    let seconds = probe.and_then(|probe| probe.termination_grace_period_seconds);
    seconds.map_or_else(|| pod_grace(pod), grace_period)
}

/// Returns the pod's grace period: that of its deletion, else that of its spec, else 30 s.
pub(crate) fn pod_grace(pod: &Pod) -> Duration {
    let of_spec = pod
        .spec
        .as_ref()
        .and_then(|s| s.termination_grace_period_seconds);
    grace_period(
        pod.metadata
            .deletion_grace_period_seconds
            .or(of_spec)
            .unwrap_or(30),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{pod, view};

    #[test]
    fn sidecars_stop_last_and_in_reverse_order() {
        let pod = pod("Always", "sidecar/s sidecar/t init/i a b");
        for (runtime_words, expected) in [
            ("box0 s t i=0 a b", "a b"),
            ("box0 s t a b=0", "a"),
            ("box0 s t a=0 b=0", "t"),
            ("box0 s t=0 a=0 b=0", "s"),
            ("box0 s t i", "t i"),
            ("box0 s=0 t=0 a=0 b=0", ""),
            ("box0 a?", "a"),
        ] {
            let view = view(runtime_words);
            let live = view.containers.iter().filter(|c| c.state.exit().is_none());
            let names: Vec<_> = live
                .map(|c| c.name.as_str())
                .filter(|name| has_turn(&pod, &view, name))
                .collect();
            assert_eq!(names.join(" "), expected, "{runtime_words}");
        }
    }
}
