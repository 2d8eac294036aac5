//! Where a workload runs: the [`Scheduler`] trait, a framework of plugins, and the reference plugins.
//!
//! A scheduler is a decision from data to data. It is given pods and a [`Snapshot`] of the cluster and answers with a [`Decision`]. It reads no
//! clock, makes no call and starts no task, so a decision can be repeated, tried on a fork of the cluster, and tested without one. Whoever
//! watches the cluster and binds pods is a loop around it.
//!
//! ```
//! use luthier_sched::*;
//! use std::sync::Arc;
//!
//! let mut cluster = Snapshot::default();
//! cluster.set_node(NodeInfo::new("small").with_allocatable(Resources::new(1_000, 1 << 30)));
//! cluster.set_node(NodeInfo::new("large").with_allocatable(Resources::new(8_000, 16 << 30)));
//!
//! /// A policy of one's own, in a few lines: keep away from nodes called "small".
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
//! let Decision::Bind(node) = scheduler.schedule(&[pod.clone()], &cluster) else { panic!("it fits") };
//! assert_eq!(cluster.name(node), "large");
//! scheduler.reserve(&pod, node, &mut cluster); // later pods are placed around it
//! ```
//!
//! # What is pure and what belongs to the loop
//!
//! | extension point of Kubernetes | here |
//! |---|---|
//! | PreFilter, Filter | [`FilterPlugin::prepare`], [`FilterPlugin::filter`]: once a pod, over all nodes at once |
//! | PreScore, Score, Normalize | [`ScorePlugin`], likewise |
//! | PostFilter | pure: [`Decision::Preempt`] names who has to go; the loop ends them, and keeps the room by [`Snapshot::nominate`] |
//! | Reserve, Unreserve | pure: [`Scheduler::reserve`] and [`Scheduler::release`] change the snapshot and nothing else |
//! | Permit | pure: pods that must start together are one slice and one [`Decision::Group`]; nothing sleeps while it holds room |
//! | extenders, provisioning before a decision | the loop asks the outside, told to by [`Decision::Ask`], and comes back with [`Scheduler::resume`] |
//! | PreBind, Bind, PostBind | the loop's: they talk to the world. When they fail the loop calls [`Scheduler::release`] and queues the pod again |
//!
//! Volumes and [`devices`] are decided with the node, in `reserve`; the loop reads from the snapshot what it has to write for them.
//!
//! # Invariants
//! - The same scheduler, given the same calls, gives the same answers.
//! - A cache inside a plugin is keyed by [`Snapshot::version`], which no two states of a cluster share, forks included.
//! - Times and units: cpu in thousandths of a core, memory and storage in bytes, priorities as in Kubernetes (higher first).
//!
//! # Speed and memory
//! Pods that ask for the same share what was worked out. In a large cluster, pass pods
//! through an [`Interner`]. `docs/scheduler-speed.md` has the layout, the bounds of the caches, and the figures.
//!
//! # To begin from
//! `examples/cheapest.rs` is a scheduler of one's own in a hundred lines, `examples/plugin` a rule of one's own among those of Kubernetes.
//! With the feature `testing` there is a contract that any [`Scheduler`] can be held to: `luthier_sched::testing`.

mod compat;
pub mod devices;
mod explanation;
mod first_fit;
mod framework;
mod interner;
mod label_map;
mod lru;
mod node;
mod node_set;
mod peers;
pub mod plugins;
mod pod;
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

#[allow(deprecated)]
pub use compat::{
    Access, Activity, Amounts, Answer, Budget, Cure, Effect, Hypothesis, Labels, Pending, PodTerm,
    Pool, PreferredNode, PreferredPods, Prepared, Provision, Room, Scalar, Spread, Stamp, Standing,
};
pub use explanation::{Explanation, Remedy, Verdict};
pub use first_fit::FirstFit;
pub use framework::{
    FilterPlugin, Framework, NodeFilter, PerNodeFilter, PluginActivity, PreFilterResult,
    PreemptionCandidate, ReasonId, Scope, ScorePlugin, TieBreak,
};
pub use interner::Interner;
pub use label_map::LabelMap;
pub use node::{NodeId, NodeInfo, Taint, TaintEffect};
pub use node_set::NodeSet;
pub use peers::{
    AffinityTerm, DisruptionBudget, PodSelector, SpreadConstraint, WeightedAffinityTerm,
};
pub use pod::{HostPort, PodInfo, PodUid, Protocol, Toleration, TolerationOperator};
pub use queue::{Attempt, Backoff, PendingCounts, Queue, QueueState};
pub use rejection::{Reason, Rejection, Resolution};
pub use resources::Resources;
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
