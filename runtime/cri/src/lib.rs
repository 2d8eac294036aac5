//! A [`ContainerRuntime`](luthier_runtime::ContainerRuntime) over the Container Runtime Interface
//! (CRI v1), for containerd 1.6 and later and for CRI-O. Only containerd 1.6 is tested.
//!
//! ```no_run
//! use luthier_runtime::{ContainerRuntime, SandboxConfig};
//! use luthier_runtime_cri::{CriOptions, CriRuntime};
//!
//! # async fn example() -> luthier_runtime::Result<()> {
//! let options = CriOptions::new("unix:///run/containerd/containerd.sock", "example");
//! let runtime = CriRuntime::connect(luthier_env::Env::real(), options).await?;
//! let sandbox = runtime.create_sandbox(&SandboxConfig::new("pod-uid", 0u32)).await?;
//! println!("{:?}", sandbox.network);
//! # Ok(()) }
//! ```
//!
//! Statuses come from a cache. A pod is read again after each operation on it, after an event of
//! the daemon, and when a relist finds a difference.
//!
//! # Invariants
//! - The state of pods is in the daemon alone. An event is only a reason to read it.
//! - A feature is offered only if this daemon, with its configuration, enforces it.
//!
//! # Bounds
//! | what | bound | then |
//! |---|---|---|
//! | a call | 2 minutes, plus a stop's grace period | `Unavailable` |
//! | unfinished sandbox creations that began in the last second | 4 for each core | the next waits, for at most 30 s, unless it asks for the host's network |
//! | a pull | 1 hour | `Unavailable` |
//! | the daemon's status | 6 s | the runtime is not ready |
//! | a response | 64 MiB | the call fails |
//! | the time between relists | 15 s with events, 0.5 s without | |
//! | the recorded credentials of an image | 100 | the oldest are checked at the registry again |

mod api;
mod busy;
mod cache;
mod client;
mod config;
mod containers;
mod daemon;
mod dial;
mod exec;
mod images;
mod mounts;
mod node;
mod options;
mod pacing;
mod paths;
mod refresh;
mod runtime;
mod sandboxes;
mod security;
mod spdy;
mod stats;
mod sync;
mod watch;

pub use options::CriOptions;
pub use runtime::CriRuntime;
