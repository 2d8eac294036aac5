//! The scheduler of a Kubernetes cluster: pods and nodes in, bindings out.
//!
//! [`Scheduling`] is a control loop around any [`luthier_sched::Scheduler`]. It keeps a snapshot of the cluster up to date, event by event, asks the
//! scheduler for one pod after another, counts each on its node at once, and posts the bindings beside that. A pod that fits nowhere is told why, by
//! condition and event, and is tried again when something changes that may help it.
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
//! # What a restart does
//! Nothing is kept: bound pods are seen on their nodes, the others are queued again. A binding that was on its way is seen once it is there; if it came
//! to nothing the pod is still pending.
//!
//! # Invariants
//! - A pod counts on its node from the decision until the binding fails or the pod goes, never twice and never not at all.
//! - Decisions wait while [`Scheduling::MAX_CALLS_IN_FLIGHT`] calls are on their way. Calls about one pod are made one after the other.
//! - Plugins run on a thread for blocking work, many decisions at a time. One that panics or hangs is named to its pod, and others go on.
//! - A pod of another `schedulerName` is counted where it runs, and otherwise left alone.
//!
//! # What is here
//! [`Profiles`] are the schedulers of one loop, with their extenders, gangs (PodGroup) and [`Metrics`]. [`ClusterSnapshot`] and [`PodExplanation`] say
//! why and what if. `examples/second-scheduler.rs` runs alone in front of any API server.
//!
//! Every decision of kube-scheduler's default profile, and those of other profiles by [`Configuration`]. Volumes are found or asked for, as
//! their claims wait for the pod's node, before the pod is bound.
//! Devices are allocated to ResourceClaims likewise, as far as resource.k8s.io/v1 is stable: `docs/devices.md` says what that is.
//!
//! # Not here yet
//! Limits on the number of volumes of plugins that were part of Kubernetes before CSI.

k8s_openapi::k8s_if_le_1_35! {
    compile_error!("Luthier needs the feature `v1_36` of k8s-openapi, and an older one is enabled");
}
k8s_openapi::k8s_if_ge_1_37! {
    compile_error!("Luthier needs the feature `v1_36` of k8s-openapi, and a newer one is enabled");
}

mod allocating;
mod compat;
mod config;
mod devices;
mod dispatcher;
mod explanation;
mod extender;
#[cfg(feature = "golden")]
pub mod golden;
mod ledger;
mod metrics;
mod node;
mod order;
mod picture;
mod pod;
mod profiles;
mod provisioning;
mod requests;
mod scheduling;
mod selector;
mod storage;
mod terms;
mod workloads;

#[allow(deprecated)]
pub use compat::{Cycle, Mistakes, Picture};
pub use config::{Configuration, Plugin, ValidationErrors};
pub use explanation::{NodeVerdict, PodExplanation, Shortage};
pub use metrics::Metrics;
pub use node::node_info;
pub use picture::ClusterSnapshot;
pub use pod::pod_info;
pub use profiles::{DEFAULT_SCHEDULER, Profiles};
pub use scheduling::{Scheduling, SchedulingKey};
