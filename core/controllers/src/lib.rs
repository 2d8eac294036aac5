//! The controllers of kube-controller-manager, one module each.
//!
//! Each controller computes a plan from objects in pure functions, and applies it in one place. All
//! of them read shared informer caches and write through a [`kube::Client`], so they can run in the
//! API server's process, in a process of their own, or against any Kubernetes cluster.
//!
//! [`register`] adds them to a [`Runner`](luthier_core::Runner). [`Options::controllers`] selects
//! among them by the names that [`names`] returns, which are those of
//! `kube-controller-manager --controllers`.
//!
//! ```no_run
//! use luthier_controllers::{ControllerContext, Options, register};
//! use luthier_core::Runner;
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::Informers;
//!
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! let env = Env::real();
//! let client = kube::Client::try_default().await?;
//! let informers = Informers::new(env.clone(), client.clone());
//! let options = Options::default().with_controllers(["deployment", "replicaset"]);
//! let context = ControllerContext::new(env.clone(), client, informers).with_options(options);
//! let mut runner = Runner::new(env);
//! register(&mut runner, &context);
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! [`Options::with_local_storage`] adds a default StorageClass whose volumes are directories on the
//! nodes. Each node then has to run [`LocalDirectories`].
//!
//! # Guarantees
//! - With [`ControllerContext::with_service_accounts`], each controller needs no more than the
//!   default role of its account in Kubernetes.
//! - A lagging cache never causes a duplicate pod: a controller records its writes and waits until
//!   the cache has observed them. After a lost response or a change of leader it lists the pods
//!   first. It generates pod names itself, so a create that is repeated or arrives late gets a 409.
//! - A workload controller reads its object from the API server before it creates, deletes or
//!   adopts. It creates at most 500 pods in one reconcile.
//! - A StatefulSet's retention policy covers all claims that the set owns, including those of pods
//!   removed by a scale-down. A new pod waits while an old claim with its claim's name is due for
//!   deletion.
//! - After missed start times a CronJob runs once, for the latest. Its concurrency policy applies
//!   to the Jobs in `status.active`, not to manually created ones.
//! - A controller can be stopped at any moment and started elsewhere. Durable state is in the API
//!   objects. In-memory state (the time since a node's last heartbeat, the failure count of a
//!   daemon pod) is reset.
//! - Before it deletes or evicts an object or removes a finalizer, a controller confirms the cached
//!   state with the API server.
//! - A volume that only one node may use gets a VolumeAttachment for a second node only after the
//!   API server has reported that the first one is gone. This needs one leader at a time.
//! - A cluster that has converged gets no writes, also after a restart. Discovery runs every 30
//!   seconds. The only other periodic requests come from autoscalers, from quotas on objects other
//!   than pods and from blocked deletions.
//!
//! # Caveats
//! Only CSI volumes are attached; in-tree volumes are not migrated to CSI.
//! `docs/features/controllers.md` gives the rules, periods and limits of garbage collection,
//! eviction, binding and attaching, and where they differ from Kubernetes.
//! `docs/operate/metrics.md` does so for autoscaling.

mod accounts;
mod aliases;
mod autoscaler;
mod bootstrap_signer;
mod certificates;
mod changes;
mod compat;
mod conditions;
mod controller_ref;
mod cron_job;
mod daemon_set;
mod deployment;
mod device_taints;
mod discovery;
mod disruption;
mod endpoints;
mod error;
mod expectations;
mod finalizers;
mod garbage_collector;
mod history;
mod int_or_percent;
mod job;
mod json;
mod live;
mod local_path;
mod namespace;
mod needed_kinds;
mod nodes;
mod options;
mod pacing;
mod pod_control;
mod pod_groups;
mod pod_status;
mod progress;
mod quota;
mod registry;
mod replica_set;
mod resource_claims;
mod role_aggregation;
mod root_ca_publisher;
mod server_clocks;
mod service_account;
mod service_cidrs;
mod source_index;
mod stateful_set;
mod template;
mod time;
mod token_cleaner;
mod ttl_after_finished;
mod volumes;
mod writer;

#[allow(deprecated)]
#[doc(hidden)]
pub use compat::Parts;
pub use error::{Error, ErrorKind, Result};
pub use local_path::LocalDirectories;
pub use options::Options;
pub use registry::{ControllerContext, names, register, service_accounts};
