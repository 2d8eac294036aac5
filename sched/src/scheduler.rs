use crate::{
    Claim, Explanation, NodeId, NodeInfo, PluginActivity, PodInfo, PodUid, PreemptionCandidate,
    Rejection, Snapshot,
};
use std::{fmt, sync::Arc};

/// Decides where pods run.
///
/// # Expected flow
/// The loop calls [`schedule`](Self::schedule); on [`Decision::Bind`] it calls [`reserve`](Self::reserve), so that the next decision counts the
/// pod, and then makes it true in the world. If the world refuses, it calls [`release`](Self::release). A pod that must wait is kept with
/// its [`Rejection`], and each event is put to [`may_help`](Self::may_help).
///
/// # Guarantees asked of an implementation
/// The same calls give the same answers. A pod is bound to a node of [`Snapshot::nodes`] alone. `may_help` may say yes in vain, but not no when
/// the event does make room.
pub trait Scheduler: fmt::Debug + Send + 'static {
    /// Where one pod goes, or several that must start together. `pods` is never empty.
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision;

    /// Goes on after [`Decision::Ask`]. The cluster may have changed meanwhile. Schedulers that never ask need not have it.
    fn resume(
        &mut self,
        _ticket: Ticket,
        _answer: ExtenderResponse,
        _cluster: &Snapshot,
    ) -> Decision {
        Decision::Wait(Rejection::default())
    }

    /// Counts a pod on its node before it is known to be there.
    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        cluster.place(pod, node);
    }

    /// Takes [`reserve`](Self::reserve) back.
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        cluster.remove_pod(pod, node);
    }

    /// Whether `event` may let `pod` run, which was refused with `why`. By default every event may.
    fn may_help(&self, _pod: &PodInfo, _why: &Rejection, _event: &Event) -> bool {
        true
    }

    /// What people are told of a pod that must wait because of `why`: one line, for its status and its events.
    fn describe(&mut self, _pod: &PodInfo, why: &Rejection, _cluster: &Snapshot) -> String {
        why.to_string()
    }

    /// Shows which plugin is at work, so that one that panics or hangs can be named. By default it shows none.
    fn activity(&self) -> PluginActivity {
        PluginActivity::default()
    }

    /// What speaks for and against each node, in the order of their ids. Costs far more than a decision: for people and for tests.
    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation;
}

/// What a scheduler answers.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Decision {
    /// The one pod runs there.
    Bind(NodeId),
    /// Each pod, in the order asked, runs there; all of them or none.
    Group(Vec<NodeId>),
    /// Room can be made on `node` by ending `victims`, which are of lower priority; then ask again.
    Preempt {
        /// Where the pod will run.
        node: NodeId,
        /// What has to go, most important first.
        victims: Vec<PodUid>,
        /// Why it does not fit as it is.
        why: Rejection,
    },
    /// Nothing fits now.
    Wait(Rejection),
    /// Something outside must be asked first; the answer comes by [`Scheduler::resume`].
    Ask {
        /// To be handed back.
        ticket: Ticket,
        /// The nodes that would do.
        candidates: Vec<NodeId>,
    },
    /// Something outside must agree to a preemption first; [`ExtenderResponse::Rooms`] comes by [`Scheduler::resume`].
    AskToPreempt {
        /// To be handed back.
        ticket: Ticket,
        /// Where room could be made, and at whose cost.
        rooms: Vec<PreemptionCandidate>,
    },
}

impl Decision {
    /// For a pod that fits nowhere as it is: preempt if there is `room`, else wait.
    pub(crate) fn by_room(room: Option<&PreemptionCandidate>, why: Rejection) -> Self {
        match room {
            Some(room) => Self::Preempt {
                node: room.node,
                victims: room.victims.iter().map(|v| v.uid.clone()).collect(),
                why,
            },
            None => Self::Wait(why),
        }
    }
}

/// Names an open question of a scheduler.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// What the outside said to [`Decision::Ask`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum ExtenderResponse {
    /// These nodes are left, with points to add to each one's own.
    Nodes(Vec<(NodeId, i64)>),
    /// None of the candidates will do, and why, node by node.
    Rejected(Rejection),
    /// The pod is not to be placed now, on any node, and why.
    Refused(String),
    /// These ways to make room are left; their victims may have been changed.
    Rooms(Vec<PreemptionCandidate>),
}

/// A change in the cluster that may let a waiting pod run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A node came.
    NodeAdded(Arc<NodeInfo>),
    /// A node says something else about itself.
    NodeChanged {
        /// What it said before.
        old: Arc<NodeInfo>,
        /// What it says now.
        new: Arc<NodeInfo>,
    },
    /// A node went.
    NodeRemoved(Arc<NodeInfo>),
    /// A pod came onto a node.
    PodPlaced(Arc<PodInfo>),
    /// A pod left its node.
    PodRemoved(Arc<PodInfo>),
    /// A pod that stays on its node asks for something else, or has other labels.
    PodResized {
        /// What it was before.
        old: Arc<PodInfo>,
        /// What it is now.
        new: Arc<PodInfo>,
    },
    /// The waiting pod itself was changed.
    Changed {
        /// What it was before.
        old: Arc<PodInfo>,
    },
    /// A claim to storage came, or says something else.
    ClaimChanged(Arc<Claim>),
    /// A volume, a class of volumes, or the room for new ones changed, or a volume was detached.
    StorageChanged,
    /// A claim to devices came, went or says something else.
    DeviceClaimChanged(crate::ClaimRef),
    /// A slice or a class of devices changed, or devices became free.
    DevicesChanged,
    /// Something that this crate has no word for.
    Other(Arc<str>),
}

impl Event {
    /// Returns whether a node's taints changed or it was uncordoned (`UpdateNodeTaint`).
    ///
    /// kube-scheduler requeues on this event for every plugin that registers for new nodes and has
    /// no hint of its own for taints, because a new node is tainted until it is ready.
    pub(crate) fn is_taint_update(&self) -> bool {
        matches!(self, Event::NodeChanged { old, new }
            if old.taints != new.taints || old.unschedulable && !new.unschedulable)
    }
}
