//! What the ledger wants done in the world.

use crate::ledger::devices::{Deallocation, Reservations};
use luthier_env::{Cancel, Mono};
use luthier_kube::{ObjectKey, key_of};
use luthier_sched::{
    Attempt, ClaimBinding, NodeId, PodInfo, PreemptionCandidate, Rejection, Snapshot,
};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) enum Order {
    /// If it fails, `Ledger::unbound` must hear of it.
    Bind(Assignment),
    Tell(Notice),
    /// The pod gives up a claim to devices that keeps it from nodes.
    Deallocate {
        pod: Arc<PodInfo>,
        claim: Deallocation,
    },
    /// Make room for a pod, or for each of a gang. `Ledger::preempted` must hear when it is done.
    Preempt(Vec<Preemption>),
    /// `Ledger::answered` must hear the answer: nothing is decided until then.
    Ask(Box<Question>),
    /// Say in a PodGroup's status that it was placed, or why not.
    TellGang(ObjectKey, Result<(), String>),
}

/// A pod and the node that it counts on already.
#[derive(Debug)]
pub(crate) struct Assignment {
    pub(crate) attempt: Attempt,
    pub(crate) begun: Mono,
    pub(crate) node: String,
    /// What must be done for its claims first.
    pub(crate) provisions: Vec<ClaimBinding>,
    pub(crate) reservations: Reservations,
    /// The node or the pod has gone since.
    pub(crate) withdrawn: Cancel,
}

/// Why a pod waits.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) pod: Arc<PodInfo>,
    /// Of the condition `PodScheduled`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// The node on which room is kept for it from now on.
    pub(crate) nominated: Option<Arc<str>>,
}

#[derive(Debug)]
pub(crate) struct Preemption {
    pub(crate) pod: Arc<PodInfo>,
    pub(crate) node: Arc<str>,
    /// None for a pod that fits, and waits for room for the rest of its gang.
    pub(crate) victims: Vec<Arc<PodInfo>>,
    pub(crate) why: Rejection,
}

/// For the extenders.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) pod: Arc<PodInfo>,
    pub(crate) choices: Choices,
    /// As it was when the question came up.
    pub(crate) cluster: Snapshot,
}

#[derive(Debug)]
pub(crate) enum Choices {
    Nodes(Vec<NodeId>),
    Rooms(Vec<PreemptionCandidate>),
}

impl Notice {
    /// The pod fits nowhere.
    pub(crate) fn unschedulable(pod: Arc<PodInfo>, message: String) -> Self {
        let nominated = pod.nominated.clone();
        Self {
            pod,
            reason: "Unschedulable",
            message,
            nominated,
        }
    }

    /// Something went wrong that is not the pod's fault.
    pub(crate) fn error(pod: Arc<PodInfo>, message: String) -> Self {
        Self {
            reason: "SchedulerError",
            ..Self::unschedulable(pod, message)
        }
    }
}

impl Order {
    /// Orders of one subject are carried out one after the other.
    pub(crate) fn subject(&self) -> String {
        let pod = match self {
            Self::Bind(assignment) => &assignment.attempt.pod,
            Self::Tell(notice) => &notice.pod,
            Self::Preempt(all) => &all[0].pod,
            Self::Deallocate { claim, .. } => return format!("claim {}", key_of(&*claim.claim)),
            Self::Ask(_) => return "extenders".into(),
            Self::TellGang(group, _) => return format!("gang {group}"),
        };
        format!("pod {}", pod.uid.0)
    }
}
