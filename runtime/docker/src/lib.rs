//! A [`ContainerRuntime`](luthier_runtime::ContainerRuntime) over Docker Engine 20.10 and later.
//!
//! A pod is a pause container without a network, whose namespaces the pod's containers join and
//! the agent attaches. The agent must run as root on the daemon's machine: it reads the daemon's
//! log files and manages the pods' cgroups.
//!
//! ```no_run
//! use luthier_runtime::ContainerRuntime;
//! use luthier_runtime_docker::{DockerOptions, DockerRuntime};
//!
//! # async fn example() -> luthier_runtime::Result<()> {
//! let options = DockerOptions::new("node1", "/var/lib/example/docker");
//! let runtime = DockerRuntime::open(luthier_env::Env::real(), options).await?;
//! println!("Docker {}", runtime.status().await?.version);
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - A container is started at most once. Docker would run an exited container again, so a start
//!   is recorded before it is sent, and a start with an unknown outcome ends the container.
//! - Statuses come from the runtime's own records. They stay readable while the daemon is away,
//!   and after `docker rm`.
//! - Each line in Docker's log files is copied once into the CRI log, before the exit is reported.
//! - Only containers that this owner created, and images that it pulled, are ever removed.
//!
//! # Bounds
//! | what | bound | at the bound |
//! |---|---|---|
//! | a request to the daemon | 2 minutes; 5 s in `status` | `Unavailable` |
//! | a pull without progress | 5 minutes | it is cancelled |
//! | Docker's log of a container | 5 files of 20 MB | lines not yet copied are lost, with a warning |
//! | a change whose event is lost | 10 s | a relist finds it |
//! | credentials remembered for an image | 100 | others are checked with the registry each time |

mod client;
mod engine;
mod features;
mod firewall;
mod hijack;
mod images;
mod lifecycle;
mod logs;
mod options;
mod record;
mod runtime;
mod sessions;
mod spec;
mod state;
mod watch;

pub use options::DockerOptions;
pub use runtime::DockerRuntime;
