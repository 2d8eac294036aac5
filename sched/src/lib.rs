//! Pod scheduling: the [`Scheduler`] trait, a plugin framework, and kube-scheduler's default
//! plugins.
//!
//! A scheduler takes pods and a [`Snapshot`] of the cluster and returns a [`Decision`]. It reads no
//! clock, does no I/O and starts no task, so a decision can be repeated, simulated on a fork of the
//! snapshot, and tested without a cluster. A scheduling loop around it watches the cluster and
//! binds the pods.
//!
//! ```
//! use luthier_sched::*;
//! use std::sync::Arc;
//!
//! let mut cluster = Snapshot::default();
//! cluster.set_node(NodeInfo::new("small").with_allocatable(Resources::new(1_000, 1 << 30)));
//! cluster.set_node(NodeInfo::new("large").with_allocatable(Resources::new(8_000, 16 << 30)));
//!
//! /// A custom filter that rejects nodes named "small".
//! #[derive(Debug)]
//! struct AvoidSmall;
//! impl NodeFilter for AvoidSmall {
//!     const REASONS: &'static [Reason] = &[Reason::fixed("node(s) were small", Resolution::None)];
//!     type View<'a> = &'a Snapshot;
//!     fn name(&self) -> &'static str { "AvoidSmall" }
//!     fn view<'a>(&self, _pod: &'a PodInfo, cluster: &'a Snapshot) -> &'a Snapshot { cluster }
//!     fn fits(cluster: &&Snapshot, node: NodeId) -> Result<(), ReasonId> {
//!         if cluster.name(node) == "small" { Err(ReasonId(0)) } else { Ok(()) }
//!     }
//! }
//!
//! let mut scheduler = Framework::default().filter(PerNodeFilter::new(AvoidSmall));
//! let pod = Arc::new(PodInfo::new("web-0").with_requests(Resources::new(500, 1 << 28)));
//! let Decision::Bind(node) = scheduler.schedule(&[pod.clone()], &cluster) else {
//!     panic!("the large node is feasible");
//! };
//! assert_eq!(cluster.name(node), "large");
//! scheduler.reserve(&pod, node, &mut cluster); // Later decisions account for the pod.
//! ```
//!
//! # Extension points
//!
//! | kube-scheduler | This crate |
//! |---|---|
//! | PreFilter, Filter | [`FilterPlugin`], called once per pod with all nodes |
//! | PreScore, Score, NormalizeScore | [`ScorePlugin`], called once per pod with all nodes |
//! | PostFilter | [`Decision::Preempt`] names the victims |
//! | Reserve, Unreserve | [`Scheduler::reserve`], [`Scheduler::release`] change only the snapshot |
//! | Permit | A gang is one slice of pods and one [`Decision::Group`]; no pod waits while reserved |
//! | Extenders, provisioning before a decision | [`Decision::Ask`], then [`Scheduler::resume`] |
//! | PreBind, Bind, PostBind | The scheduling loop |
//!
//! The scheduling loop does all I/O. It calls extenders, deletes preemption victims and holds their
//! capacity with [`Snapshot::nominate`]. If binding fails, it calls [`Scheduler::release`] and
//! requeues the pod.
//!
//! Volumes and [`devices`] are chosen together with the node, in `reserve`. The loop reads from the
//! snapshot which bindings and allocations to write.
//!
//! # Invariants
//!
//! - The same scheduler, given the same calls, returns the same decisions.
//! - A plugin keys its caches by [`Snapshot::version`], which differs between any two states of a
//!   cluster, including forks.
//! - CPU is in millicores, and memory and storage are in bytes. As in Kubernetes, pods with a
//!   higher priority go first.
//!
//! # Speed and memory
//!
//! A [`Snapshot`] keeps each resource in arrays over all nodes, and sets of nodes are bitsets. A
//! plugin is called once per pod with all nodes, so the compiler can vectorize its loop. Nodes are
//! indexed by label, image and host port. A fork shares each array until one side changes it. In a
//! large cluster, pass pods through an [`Interner`] to save memory.
//!
//! Equivalent pods share cached filter and score results, so after a placement only one node is
//! evaluated again. The framework keeps results for the 24 kinds of pod that it has used last,
//! preemption victims for 8, and pod counts for 64 spread selectors and 64 affinity terms. Caches
//! catch up through [`Snapshot::changes_since`], and are rebuilt if they fall too far behind. Pods
//! with different annotations share results unless a plugin may read them. No built-in plugin does,
//! and a custom one is assumed to unless its `reads_annotations` returns `false`.
//!
//! These cases are slower:
//!
//! - The first pod with a new selector may scan the label filters of all pods. It reads every pod
//!   if the selector requires no label to have a single value.
//! - A node with a nominated pod of equal or higher priority is filtered twice.
//! - A pod with device claims needs a search on each node.
//! - Preemption for a pod with affinity, spread constraints or volumes tries each victim on a fork.
//!
//! # Writing a scheduler or plugin
//!
//! `examples/cheapest.rs` is a custom scheduler in under a hundred lines. `examples/plugin` adds a
//! custom filter to the default plugins. With the `testing` feature,
//! `luthier_sched::testing::verify_strict` runs the contract tests against any [`Scheduler`].

mod activity;
mod affinity;
mod budget;
mod compat;
mod device_types;
pub mod devices;
mod explanation;
mod first_fit;
mod framework;
mod interner;
mod label_map;
mod lru;
mod node;
mod node_set;
pub mod plugins;
mod pod;
mod pod_claims;
mod pod_uid;
mod queue;
mod rejection;
mod resources;
mod scheduler;
mod selector;
mod simulation;
mod snapshot;
mod storage;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod toleration;

pub use activity::PluginActivity;
pub use affinity::{AffinityTerm, PodSelector, SpreadConstraint, WeightedAffinityTerm};
pub use budget::DisruptionBudget;
#[allow(deprecated)]
pub use compat::{
    Access, Activity, Amounts, Answer, Budget, Cure, Effect, Hypothesis, Labels, Pending, PodTerm,
    Pool, PreferredNode, PreferredPods, Prepared, Provision, Room, Scalar, Spread, Stamp, Standing,
};
pub use explanation::{Explanation, Remedy, Verdict};
pub use first_fit::FirstFit;
pub use framework::{
    FilterPlugin, Framework, NodeFilter, PerNodeFilter, PreFilterResult, ReasonId, Scope,
    ScorePlugin, TieBreak,
};
pub use interner::Interner;
pub use label_map::LabelMap;
pub use node::{NodeId, NodeInfo, Taint, TaintEffect};
pub use node_set::NodeSet;
pub use pod::{HostPort, PodInfo, Protocol};
pub use pod_uid::PodUid;
pub use queue::{Attempt, Backoff, PendingCounts, Queue, QueueState};
pub use rejection::{Reason, Rejection, Resolution};
pub use resources::Resources;
pub use scheduler::PreemptionCandidate;
pub use scheduler::{Decision, Event, ExtenderResponse, Scheduler, Ticket};
pub use selector::{NodeSelector, NodeTerm, Operator, PreferredNodeTerm, Requirement};
pub use simulation::{SimulatedChange, Simulation, simulate};
pub use snapshot::{
    Change, ClaimBinding, ColumnKey, NodeLabelIndex, ResourceColumns, Snapshot, SnapshotVersion,
    Storage,
};
pub use storage::{
    AccessMode, Attachment, Claim, ClaimRef, Disk, PodVolume, StorageCapacity, StorageClass, Volume,
};
pub use toleration::{Toleration, TolerationOperator};
