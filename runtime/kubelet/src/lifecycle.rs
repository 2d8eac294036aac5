//! The life of a pod as a state machine without I/O (Kubernetes: pkg/kubelet/pod_workers.go).
//!
//! ```text
//! Restarting <--> Active --> Terminating --> Terminated
//!     `---------------------------^
//! ```
//!
//! # Expected flow
//! The caller passes the pod's [`PodRecord`] and an [`Input`] to [`step`], saves the new record,
//! and only then acts and reports. It also records each container before it starts it, and each
//! hook that has returned. [`pacing`] decides when it does so, and its [`Stage`](stage::Stage)
//! tracks how far it has come.
//!
//! # Guarantees
//! - No container runs more often than its restart policy allows.
//! - The phase becomes terminal only when no container runs.
//! - A container that has passed its startup probe is not probed for start-up again.
//! - Whatever was decided from input that lives only in memory is in the record, so a restart of
//!   the agent changes no outcome.
//!
//! # Caveats
//! A hook that a restart of the agent interrupts runs again. Without a saved record, the reported
//! status takes its place, and lacks what happened since the last report. A new agent begins the
//! schedules of probes again, so it can count a failure later.

pub(crate) mod actions;
pub(crate) mod history;
pub(crate) mod pacing;
mod planner;
pub(crate) mod probe_schedule;
pub(crate) mod record;
pub(crate) mod stage;
pub(crate) mod status;
pub(crate) mod stops;
pub(crate) mod task;
mod transitions;

use crate::spec::{
    containers::{MAX_BACK_OFF, pod_containers},
    is_terminal,
};
use actions::{PodActions, PodSyncState, StatusReason};
use history::History;
use k8s_openapi::api::core::v1::{self as api, Pod};
use luthier_env::WallTime;
use luthier_runtime::{ContainerId, PodStatus};
use probe_schedule::ProbeType;
use record::{EndCause, Life, PodRecord, PostStart, Termination};
use status::StatusContext;
use std::time::Duration;
use stops::StopAction;

/// The delay until the runtime is read again after a pod's setup was cancelled.
const CANCEL_DELAY: Duration = Duration::from_millis(10);

/// The facts about a pod at one time.
#[derive(Clone, Debug)]
pub(crate) struct Input<'a> {
    /// The spec, with the allocated resources, and the last reported status.
    pub(crate) pod: &'a Pod,
    pub(crate) view: &'a PodStatus,
    /// The probe results and the failed starts.
    pub(crate) results: &'a PodSyncState,
    pub(crate) now: WallTime,
    pub(crate) request: Option<Request<'a>>,
    /// The running containers whose `resizePolicy` needs a restart for the allocated resources.
    pub(crate) resized: &'a [ContainerId],
    /// The reason for which the node's settings allow the pod no new sandbox.
    pub(crate) refusal: Option<String>,
    /// Whether earlier actions were under way when `view` was read, so that it may lack their
    /// effects.
    pub(crate) is_working: bool,
    /// Whether a sandbox still holds addresses, or the pod devices.
    pub(crate) is_attached: bool,
    /// Whether the API is unreachable, so that only containers that have run before can start.
    pub(crate) is_offline: bool,
    /// The node's limit on the back-off of a container that exits.
    pub(crate) max_back_off: Duration,
    /// The runtime's name and the addresses, for the status.
    pub(crate) context: StatusContext,
}

impl<'a> Input<'a> {
    pub(crate) fn new(
        pod: &'a Pod,
        view: &'a PodStatus,
        results: &'a PodSyncState,
        now: WallTime,
    ) -> Self {
        Self {
            pod,
            view,
            results,
            now,
            request: None,
            resized: &[],
            refusal: None,
            is_working: false,
            is_attached: false,
            is_offline: false,
            max_back_off: MAX_BACK_OFF,
            context: StatusContext::default(),
        }
    }
}

/// A reason to end a pod that its object does not show.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Request<'a> {
    /// The node rejects, evicts or preempts the pod, or shuts down.
    Fail(&'a Termination),
    /// The pod is no longer in its source.
    Remove,
}

/// The result of [`step`]. It lists an action for as long as the action's effect is missing.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) record: PodRecord,
    /// The sandbox to create, and the containers to start and remove.
    pub(crate) actions: PodActions,
    /// The container whose postStart hook is due.
    pub(crate) post_start: Option<ContainerId>,
    pub(crate) stops: Vec<StopAction>,
    /// The probes that should be running.
    pub(crate) probes: Vec<(ContainerId, ProbeType)>,
    pub(crate) status: api::PodStatus,
}

/// Returns a pod's next state, the actions that are due, and its status.
pub(crate) fn step(record: PodRecord, input: &Input<'_>) -> Step {
    let mut history = History::new(record, input);
    let mut actions = transitions::advance(&mut history, input);
    let stops = stops::plan(&mut history, input, &mut actions);

    // A refused pod does not fail: it starts again once the node's settings allow it.
    if let Some(why) = &input.refusal
        && actions.sandbox.take().is_some()
    {
        let waiting = StatusReason::new("CreateContainerConfigError", why);
        for spec in pod_containers(input.pod) {
            let exit = history
                .view
                .container(spec.name())
                .and_then(|c| c.state.exit());
            if exit.is_none_or(|exit| spec.should_restart(input.pod, exit.code)) {
                actions
                    .waiting
                    .insert(spec.name().to_owned(), waiting.clone());
            }
        }
    }

    // A postStart hook holds up the containers after it (`startContainer` in
    // pkg/kubelet/kuberuntime/kuberuntime_container.go).
    let post_start =
        history.record.runs.iter().find(|run| {
            run.is_running() && run.post_start == PostStart::Pending && run.stop.is_none()
        });
    let post_start = post_start.map(|run| ContainerId(run.id.clone()));
    if post_start.is_some() {
        actions.start.clear();
    }
    if input.is_working && history.record.life != Life::Active {
        actions.requeue_after(CANCEL_DELAY);
    }

    history.hide_until_post_start();
    Step {
        probes: probe_schedule::due(input.pod, &history, &actions, post_start.as_ref()),
        status: status_of(&history, input, &actions),
        record: history.record,
        actions,
        post_start,
        stops,
    }
}

fn status_of(history: &History, input: &Input<'_>, actions: &PodActions) -> api::PodStatus {
    let pod = input.pod;
    let life = &history.record.life;

    // Controllers and the scheduler take a failed pod for gone, so the failure waits for the end
    // (`mergePodStatus` in pkg/kubelet/status/status_manager.go).
    let failure = match life {
        Life::Terminated(EndCause::Failed(failure)) if !is_terminal(pod) => Some(failure),
        _ => None,
    };
    let context = StatusContext {
        verdict: failure.map(|failure| StatusReason::new(&failure.reason, &failure.message)),
        ended: matches!(life, Life::Terminated(_)),
        ..input.context.clone()
    };

    let is_unstarted = history.view.sandboxes.is_empty()
        && history.view.containers.is_empty()
        && pod.status.iter().all(|s| s.container_statuses.is_none());
    let mut status = if is_unstarted && (is_terminal(pod) || failure.is_some()) {
        status::unstarted_status(pod, context.verdict, input.now)
    } else {
        status::from_history(pod, history, actions, &context, input.now)
    };
    if let Some(message) = failure.and_then(|failure| failure.disruption.clone()) {
        status::with_disruption(pod, &mut status, message);
    }
    status
}
