//! The control loops that make an API server a Kubernetes cluster: what kube-controller-manager runs, one file or folder each.
//!
//! Each loop decides in pure functions, from objects to a plan, and acts in one place. All read shared caches and write
//! through a [`kube::Client`], so they run in the API server's process, alone beside one, or against a foreign cluster.
//! [`register`] adds them to a [`Runner`](luthier_core::Runner); [`Options::controllers`] chooses some by the names that
//! [`names`] lists, which are those of `kube-controller-manager --controllers`.
//!
//! ```no_run
//! use luthier_controllers::{Options, Parts, register};
//! use luthier_core::Runner;
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::Informers;
//!
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! let env = Env::real();
//! let client = kube::Client::try_default().await?;
//! let informers = Informers::new(env.clone(), client.clone());
//! let options = Options::default().with_controllers(["deployment-controller", "replicaset-controller"]);
//! let mut runner = Runner::new(env.clone());
//! register(&mut runner, &Parts::new(env, client, informers).with_options(options));
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! [`Options::with_local_storage`] adds a default StorageClass whose volumes are directories on the
//! nodes. Each node then has to run [`LocalDirectories`].
//!
//! # Guarantees
//! - A loop never makes a pod twice because its cache lags: it notes what it wrote and waits until the cache has seen it.
//!   After a lost response or a change of leader it lists the pods first. It chooses pod names
//!   itself, so a create that is repeated or arrives late gets a 409.
//! - A workload controller reads its object from the API server before it creates, deletes or
//!   adopts. It creates at most 500 pods in one reconcile.
//! - A StatefulSet's retention policy covers all claims that the set owns, also those whose pods
//!   were scaled away. A new pod waits while an old claim of its name is due for deletion.
//! - After missed start times a CronJob runs once, for the latest. Its concurrency policy applies
//!   to the Jobs in `status.active`, not to those made by hand.
//! - A loop may be stopped at any moment and started elsewhere. What it must remember is in the objects; what it only
//!   remembers (how long a node has been silent, how often a daemon failed) begins anew.
//! - Before it deletes or evicts an object or removes a finalizer, a loop confirms with the API what
//!   its caches show.
//! - A cluster that has converged gets no writes. Discovery runs every 30 seconds; besides that,
//!   only quotas of objects other than pods and deletions that are held up cause periodic requests.
//!
//! # Caveats
//! The horizontal autoscaler, the attach-detach controller and the volume expander are not here.
//! `docs/controllers.md` gives the rules, periods and limits of garbage collection, eviction and
//! volume binding, and where they differ from Kubernetes.

mod aliases;
mod bootstrap_signer;
mod bootstrap_tokens;
mod catalog;
mod certificates;
mod claims;
mod conditions;
mod cron_job;
mod daemon_set;
mod deployment;
mod device_taints;
mod disruption;
mod endpoints;
mod error;
mod finalizers;
mod finished_jobs;
mod garbage;
mod history;
mod job;
mod live;
mod local_path;
mod namespace;
mod nodes;
mod options;
mod own_writes;
mod pod_control;
mod pod_facts;
mod pod_groups;
mod quota;
mod replica_set;
mod resource_claims;
mod role_aggregation;
mod root_certificate;
mod roster;
mod service_account;
mod service_cidrs;
mod share;
mod stateful_set;
mod sync;
mod template;
mod time;
mod volumes;
mod writer;

pub use error::{Error, ErrorKind, Result};
pub use local_path::LocalDirectories;
pub use options::Options;
pub use roster::{Parts, names, register};
