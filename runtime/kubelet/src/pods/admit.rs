//! The admission state machine of one pod, which can span several syncs.
//!
//! Source: `HandlePodAdditions` in `pkg/kubelet/kubelet.go`.

use super::{pod_sync::PodSync, preemption, worker::Progress};
use crate::{
    admission::{self, placement},
    agent::{
        capacity::{self, Fit, ResourceTracker},
        events::Events,
    },
    lifecycle::{actions::PodActions, record::Termination, stage::Stage, task::Task},
    spec::{is_critical, rejection::Rejection},
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use luthier_env::{Env, MonotonicTime, lock};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// The retry interval of a pod that waits for another pod to free its resources.
const FIT_RETRY_PERIOD: Duration = Duration::from_millis(250);
const API_RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Admits or rejects a pod. A rejection is stored as the reason for which the pod fails.
///
/// # Errors
/// The delay after which to retry.
pub(super) fn decide(
    pod_sync: &mut PodSync<'_>,
    pod: &Arc<Pod>,
    now: MonotonicTime,
) -> Result<(), Duration> {
    let agent = pod_sync.agent;
    let uid = &pod_sync.view.pod_uid;
    loop {
        let next = match pod_sync.worker.stage.clone() {
            Stage::Admitted
            | Stage::Stopping
            | Stage::Released
            | Stage::Stopped
            | Stage::TornDown
            | Stage::Reclaimed
            | Stage::Settled => return Ok(()),
            // The leftovers of this UID were removed before the pod appeared in its source.
            Stage::Removed => Stage::New,
            Stage::Rejected(verdict, at) => {
                lock(&agent.tracker).release(uid);
                if now < at {
                    return Err(at - now);
                }
                pod_sync.worker.termination.get_or_insert(*verdict);
                return Ok(());
            }
            Stage::New
                if capacity::was_admitted(pod)
                    || !pod_sync.view.sandboxes.is_empty()
                    || !agent.records.get(uid).runs.is_empty() =>
            {
                Stage::Admitted
            }
            Stage::New if agent.handlers.name(pod).is_none() => {
                // With no handler, this goes no further than reading the RuntimeClass.
                let actions = PodActions {
                    sandbox: Some(0),
                    ..PodActions::default()
                };
                pod_sync.start_work(pod, &actions, now);
                return Err(API_RETRY_PERIOD);
            }
            Stage::New => match admission::check_spec(agent.checks(), pod) {
                Ok(warnings) => {
                    for warning in warnings {
                        agent
                            .events
                            .about_pod(pod, true, "FieldHasNoEffect", warning);
                    }
                    pod_sync.worker.setup.admitted_generation = pod.metadata.generation;
                    Stage::Placing(None)
                }
                Err(rejection) => reject(&agent.env, &agent.events, &agent.tracker, pod, rejection),
            },
            Stage::Placing(confirmed) => check_placement(pod_sync, pod, confirmed)?,
        };
        pod_sync.worker.stage = next;
    }
}

/// Records the event of a rejection and returns the pod's next state.
pub(super) fn reject(
    env: &Env,
    events: &Events,
    tracker: &Mutex<ResourceTracker>,
    pod: &Pod,
    rejection: Rejection,
) -> Stage {
    let Rejection { reason, message } = rejection;
    tracing::debug!(reason, "rejecting the pod: {message}");
    events.about_pod(pod, true, &reason, &message);
    let now = env.now();
    let delay = lock(tracker).rejection_delay(pod, now);
    let verdict = Termination::new(reason, format!("Pod was rejected: {message}"));
    Stage::Rejected(Box::new(verdict), now + delay)
}

fn check_placement(
    pod_sync: &mut PodSync<'_>,
    pod: &Pod,
    confirmed: Option<Arc<Node>>,
) -> Result<Stage, Duration> {
    let agent = pod_sync.agent;
    if let Err(rejection) = agent.pods.check_gates(pod) {
        return Ok(reject(
            &agent.env,
            &agent.events,
            &agent.tracker,
            pod,
            rejection,
        ));
    }
    let node = confirmed.clone().unwrap_or_else(|| agent.node.get());
    let (rejection, depends_on_node) = match placement::check(pod, &node) {
        Err(rejection) => (rejection, true),
        Ok(()) => {
            let mut allocatable = capacity::allocatable(&agent.allocatable, &node);
            for name in agent.pods.config.devices.managed_resources(pod) {
                allocatable.remove(&name);
            }
            let fit = lock(&agent.tracker)
                .admit(pod, &allocatable, |key, uid| agent.pods.current(key, uid));
            match fit {
                Fit::Yes => {
                    tracing::debug!("admitting the pod, which fits the node");
                    return Ok(Stage::Admitted);
                }
                Fit::Later => return Err(FIT_RETRY_PERIOD),
                Fit::No(rejection) => (rejection, false),
                Fit::Short(shortfall) => {
                    let is_extended = shortfall.rejection.reason.contains('/');
                    if !is_critical(pod) || (is_extended && confirmed.is_none()) {
                        (shortfall.rejection, is_extended)
                    } else if let Err(rejection) = preemption::make_room(
                        &agent.events,
                        &agent.pods,
                        &agent.tracker,
                        pod,
                        &shortfall,
                    ) {
                        (rejection, false)
                    } else {
                        return Err(FIT_RETRY_PERIOD);
                    }
                }
            }
        }
    };
    if confirmed.is_some() || !depends_on_node {
        return Ok(reject(
            &agent.env,
            &agent.events,
            &agent.tracker,
            pod,
            rejection,
        ));
    }
    // The scheduler may have seen a newer Node than this agent's watch has.
    pod_sync.spawn(
        Task::ReadNode,
        &rejection.reason,
        |agent, link| async move {
            let nodes = Api::<Node>::all(agent.client.clone());
            match agent.api().call(nodes.get_opt(&agent.node.name)).await {
                Ok(found) => link.send(Progress::NodeRead(found.map_or(node, Arc::new))),
                Err(e) => {
                    tracing::warn!(
                        node = agent.node.name,
                        "cannot read the Node to admit a pod: {e}"
                    );
                    agent.env.sleep(API_RETRY_PERIOD).await;
                }
            }
        },
    );
    Err(API_RETRY_PERIOD)
}
