//! [`ContainerRuntime`]: what runs the containers of one node.
//!
//! The trait has the verbs of Kubernetes' Container Runtime Interface, and no type of Kubernetes. How runtimes differ is data
//! ([`Capabilities`]), not other verbs. What happened is never told by events: [`hints`](ContainerRuntime::hints) say that a
//! look is worth while, and a [`PodStatus`] is the whole state of one pod. So whoever watches may miss any number of hints, or
//! be restarted, and still do the right thing.
//!
//! ```
//! # #[cfg(feature = "simulated")]
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! use luthier_env::Env;
//! use luthier_runtime::{ContainerConfig, ContainerRuntime, ContainerRuntimeExt, SandboxConfig, Simulated};
//! use std::time::Duration;
//!
//! let runtime = Simulated::new(Env::simulated(1)); // or ProcessRuntime::open(..), or any other
//! let pod = runtime.create_sandbox(&SandboxConfig::new("pod-uid", 0u32)).await?;
//! let main = runtime.create(&pod.id, &ContainerConfig::new("main", "web")).await?;
//! runtime.start(&main).await?;
//! runtime.stop(&main, Duration::from_secs(30)).await?; // starts the stop
//! let exit = runtime.until("pod-uid", |pod| pod.by_id(&main)?.state.exit().cloned()).await?;
//! assert_eq!(exit.code, 0);
//! # luthier_runtime::Result::Ok(()) }).unwrap();
//! ```
//!
//! # Which there are
//! | feature | runtime |
//! |---|---|
//! | `simulated` | [`Simulated`]: containers are entries in a table, in virtual time; thousands in one process |
//! | `process` | [`ProcessRuntime`]: programs of the host as containers, each pod beside a [`shim`] that outlives the agent |
//!
//! `luthier-runtime-oci` runs containers of images, by the same shim. The feature `testing` has the contract for runtimes
//! of your own: [`testing::check`].
//!
//! # Invariants
//! - This crate never decides what a pod should do: restarts, probes and order are the node agent's.
//! - A restriction is in force, or the call fails and names the field. [`Capabilities::supports`]
//!   returns in advance which [`Feature`]s an image's containers can have.
//! - A view is the truth; a hint is never more than a reason to look.
#![cfg_attr(
    not(all(feature = "simulated", feature = "process", feature = "testing")),
    allow(
        rustdoc::broken_intra_doc_links,
        reason = "this page names what features add"
    )
)]

#[cfg(feature = "process")]
pub mod cgroup;
mod compat;
#[cfg(feature = "process")]
pub mod confine;
mod container;
mod error;
mod feature;
mod hints;
mod image;
#[cfg(feature = "process")]
mod marked;
mod options;
#[cfg(feature = "process")]
mod os;
#[cfg(feature = "process")]
mod process;
#[cfg(feature = "process")]
mod procfs;
mod runtime;
mod sandbox;
#[cfg(feature = "process")]
pub mod shim;
#[cfg(feature = "simulated")]
mod simulated;
mod stream;
#[cfg(feature = "testing")]
pub mod testing;
mod view;

#[allow(deprecated)]
pub use compat::root::*;
pub use container::{
    AppArmor, ContainerConfig, ContainerId, Device, ExecOutput, MAX_EXEC_OUTPUT_BYTES, Mount,
    NO_GRACE, Propagation, Resources, SeLinux, Seccomp, User,
};
pub use error::{Error, ErrorKind, ImageFailure, Result};
pub use feature::Feature;
pub use hints::HintBroadcaster;
pub use image::{
    Auth, FsUsage, Image, ImageReference, ImageService, OnProgress, Progress, PullRequest,
};
#[cfg(feature = "process")]
pub use process::{
    ContainerBackend, PrepareContext, PreparedContainer, ProcessOptions, ProcessRuntime,
};
pub use runtime::{
    Capabilities, ContainerRuntime, ContainerRuntimeExt, NetworkOwner, RuntimeStatus,
};
pub use sandbox::{Dns, IdRange, Sandbox, SandboxConfig, SandboxId, SandboxNetwork};
#[cfg(feature = "process")]
pub use shim::Shim;
#[cfg(feature = "simulated")]
pub use simulated::{Program, Simulated};
pub use stream::{Command, Input, Output, Outputs, Session, SessionPeer, StreamRequest};
pub use view::{
    ContainerStats, ContainerStatus, Exit, Hint, PodStats, PodStatus, SandboxStatus, State,
};
