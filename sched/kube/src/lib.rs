//! A Kubernetes scheduler: a control loop that watches pods and nodes, and writes bindings.
//!
//! [`Scheduling`] runs any [`luthier_sched::Scheduler`]. It updates a snapshot of the cluster from
//! watch events, schedules one pod at a time, assumes each pod on its node immediately, and posts
//! the bindings asynchronously. An unschedulable pod gets a condition and an event with the reason,
//! and is requeued by any change that may make it fit.
//!
//! ```no_run
//! use luthier_core::{Options, Runner};
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::Informers;
//! use luthier_sched_kube::Scheduling;
//!
//! # async fn start() -> Result<(), kube::Error> {
//! let (env, client) = (Env::real(), kube::Client::try_default().await?);
//! let informers = Informers::new(env.clone(), client.clone());
//! let mut runner = Runner::new(env.clone());
//! runner.add(Scheduling::new(&env, client, &informers), Options::default());
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! # Restarts
//! Nothing is persisted. Bound pods are observed on their nodes, and the others are queued again. A
//! binding that was in flight is observed if it succeeded; otherwise its pod is still pending.
//!
//! # Invariants
//! - A pod counts exactly once on its node, from the decision until the binding fails or the pod is
//!   removed.
//! - No decision is made while [`Scheduling::MAX_CALLS_IN_FLIGHT`] API calls are in flight. Calls
//!   for one pod are made in sequence.
//! - Plugins run on a blocking thread, in batches of decisions. A plugin that panics or hangs is
//!   named in the pod's condition, and other pods are still scheduled.
//! - A pod with another `schedulerName` counts on its node, and is otherwise ignored.
//!
//! # Overview
//! [`Profiles`] holds the schedulers of one loop, with their extenders, gang scheduling (PodGroup)
//! and [`Metrics`]. [`PodExplanation`] explains decisions, [`DrainPlan`] previews a drain, and
//! [`ClusterSnapshot`] is the input for other simulations. `examples/second-scheduler.rs` is a
//! standalone scheduler for any API server.
//!
//! The default profile makes the same decisions as kube-scheduler's, and [`Configuration`] defines
//! other profiles. `WaitForFirstConsumer` claims are bound or provisioned before their pod is
//! bound. ResourceClaims are allocated likewise, with the features and limits that
//! `docs/features/devices.md` lists.
//!
//! # Caveats
//! The volume limits of in-tree volume plugins, which predate CSI, are not enforced.

mod action;
mod affinity;
mod cache;
mod cluster_snapshot;
mod compat;
mod config;
mod config_file;
mod device_binding;
mod devices;
mod dispatcher;
mod drain;
mod explanation;
mod extended_resources;
mod extender;
#[cfg(feature = "golden")]
pub mod golden;
mod image;
mod informer_caches;
mod metrics;
mod node;
#[cfg(test)]
mod placement_tests;
mod pod;
mod profiles;
mod requests;
mod reservation;
mod resource_slice;
mod scheduling;
mod selector;
mod storage;
mod volume_binding;
mod workloads;

pub use cluster_snapshot::ClusterSnapshot;
#[allow(deprecated)]
pub use compat::{Cycle, Mistakes, Picture};
pub use config::{Configuration, Plugin, ValidationErrorKind, ValidationErrors};
pub use drain::{DrainOutcome, DrainPlan, DrainedPod};
pub use explanation::{NodeVerdict, PodExplanation, Shortage};
pub use metrics::Metrics;
pub use node::node_info;
pub use pod::DEFAULT_SCHEDULER;
pub use pod::pod_info;
pub use profiles::Profiles;
pub use scheduling::{Scheduling, SchedulingKey};
