//! The admission of one pod, across its reconciles.

use super::{known::lock, look::Look};
use crate::{
    actions::Waiting,
    admission::{
        self, Rejection,
        capacity::{self, Fit},
        placement,
    },
    agent::Agent,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use luthier_env::Mono;
use std::{sync::Arc, time::Duration};

/// How often a pod that waits for the share of another is tried again.
const RETRY: Duration = Duration::from_millis(250);
const NODE_RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(super) enum Admission {
    #[default]
    New,
    /// The spec is acceptable. Holds the Node once it was read to confirm a rejection.
    Placing(Option<Arc<Node>>),
    /// The pod fails at this time.
    Rejected(Waiting, Mono),
    Admitted,
}

/// Admits or rejects a pod. A rejection becomes the pod's verdict.
///
/// # Errors
/// The time after which to try again.
pub(super) fn decide(look: &Look<'_>, pod: &Pod, now: Mono) -> Result<(), Duration> {
    let agent = look.agent;
    let uid = &look.view.pod_uid;
    loop {
        let state = lock(&look.known).admission.clone();
        let next = match state {
            Admission::Admitted => return Ok(()),
            Admission::Rejected(verdict, at) => {
                lock(&agent.ledger).release(uid);
                if now < at {
                    return Err(at - now);
                }
                lock(&look.known).verdict = Some(verdict);
                return Ok(());
            }
            Admission::New if capacity::was_admitted(pod) || !look.view.sandboxes.is_empty() => {
                Admission::Admitted
            }
            Admission::New => match admission::check_spec(agent, pod) {
                Ok(warnings) => {
                    for warning in warnings {
                        agent.say(pod, true, "FieldHasNoEffect", warning);
                    }
                    lock(&look.known).admitted_generation = pod.metadata.generation;
                    Admission::Placing(None)
                }
                Err(rejection) => reject(agent, pod, rejection),
            },
            Admission::Placing(confirmed) => place(look, pod, confirmed)?,
        };
        lock(&look.known).admission = next;
    }
}

/// Records the event of a rejection and returns the pod's next state.
pub(super) fn reject(agent: &Agent, pod: &Pod, rejection: Rejection) -> Admission {
    let Rejection { reason, message } = rejection;
    agent.say(pod, true, &reason, &message);
    let now = agent.env.now();
    let delay = lock(&agent.ledger).rejection_delay(pod, now);
    let verdict = Waiting::new(reason, format!("Pod was rejected: {message}"));
    Admission::Rejected(verdict, now + delay)
}

fn place(look: &Look<'_>, pod: &Pod, confirmed: Option<Arc<Node>>) -> Result<Admission, Duration> {
    let agent = look.agent;
    let node = confirmed.clone().unwrap_or_else(|| agent.node());
    let (rejection, depends_on_node) = match placement::check(pod, &node) {
        Err(rejection) => (rejection, true),
        Ok(()) => {
            let allocatable = capacity::allocatable(&agent.allocatable, &node);
            match lock(&agent.ledger).admit(pod, &allocatable, |key| look.pods.get(key)) {
                Fit::Yes => return Ok(Admission::Admitted),
                Fit::Later => return Err(RETRY),
                Fit::No(rejection) => {
                    let is_extended = rejection.reason.contains('/');
                    (rejection, is_extended)
                }
            }
        }
    };
    if confirmed.is_some() || !depends_on_node {
        return Ok(reject(agent, pod, rejection));
    }
    // The scheduler may have seen a newer Node than this agent's watch has.
    let (agent, known) = (agent.clone(), look.known.clone());
    look.cx.child("node", async move {
        let nodes = Api::<Node>::all(agent.client.clone());
        match agent.call(nodes.get_opt(&agent.name)).await {
            Ok(found) => {
                if let Admission::Placing(confirmed) = &mut lock(&known).admission {
                    *confirmed = Some(found.map_or(node, Arc::new));
                }
            }
            Err(e) => {
                tracing::warn!(
                    node = agent.name,
                    "cannot read the Node to admit a pod: {e}"
                );
                agent.env.sleep(NODE_RETRY).await;
            }
        }
    });
    Err(NODE_RETRY)
}
