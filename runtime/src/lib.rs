//! The [`ContainerRuntime`] trait, which runs the containers of one node, and two implementations.
//!
//! The trait has the operations of the Kubernetes Container Runtime Interface (CRI), but uses no
//! Kubernetes types. Runtimes declare their differences as data, in [`Capabilities`].
//!
//! The interface is level-triggered. A [`PodStatus`] is the complete state of one pod, and
//! [`hints`](ContainerRuntime::hints) only signal that it may have changed. A caller can therefore
//! miss any number of hints, or restart, and still converge.
//!
//! ```
//! # #[cfg(feature = "simulated")]
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
//! #     .build().unwrap().block_on(async {
//! use luthier_env::Env;
//! use luthier_runtime::{
//!     ContainerConfig, ContainerRuntime, ContainerRuntimeExt, SandboxConfig, Simulated,
//! };
//! use std::time::Duration;
//!
//! let runtime = Simulated::new(Env::simulated(1)); // or ProcessRuntime::open(..), or any other
//! let pod = runtime.create_sandbox(&SandboxConfig::new("pod-uid", 0u32)).await?;
//! let main = runtime.create(&pod.id, &ContainerConfig::new("main", "web")).await?;
//! runtime.start(&main).await?;
//! runtime.stop(&main, Duration::from_secs(30)).await?; // returns before the exit
//! let exit = runtime.until("pod-uid", |pod| pod.by_id(&main)?.state.exit().cloned()).await?;
//! assert_eq!(exit.code, 0);
//! # luthier_runtime::Result::Ok(()) }).unwrap();
//! ```
//!
//! # Implementations
//! | feature | runtime |
//! |---|---|
//! | `simulated` | [`Simulated`]: thousands of in-memory containers, in virtual time |
//! | `process` | [`ProcessRuntime`]: host programs on Linux, with a per-pod [`shim`] that outlives the agent |
//!
//! `luthier-runtime-oci` runs containers from images with the same shim. To test your own runtime,
//! enable the `testing` feature and call [`testing::verify_strict`]. To change operations of an
//! existing one, implement [`RuntimeWrapper`], or [`ImageWrapper`] for its images. [`Router`]
//! combines several runtimes, for RuntimeClasses.
//!
//! # Invariants
//! - This crate never decides what a pod should do. Restarts, probes and start order belong to the
//!   node agent.
//! - A restriction is enforced, or the call fails and names the field. [`Capabilities::supports`]
//!   returns in advance which [`Feature`]s an image's containers can have. The one exception
//!   is a limit that a runtime without root declares as [`waived`](Capabilities::waived).
//! - The pod status is authoritative. A hint is only a reason to read it again.
#![cfg_attr(
    not(all(feature = "simulated", feature = "process", feature = "testing")),
    allow(
        rustdoc::broken_intra_doc_links,
        reason = "this page links to feature-gated items"
    )
)]

#[cfg(all(feature = "process", not(target_os = "linux")))]
compile_error!("the feature `process` of luthier-runtime needs Linux");

mod accounting;
#[cfg(all(feature = "process", target_os = "linux"))]
pub mod cdi;
#[cfg(all(feature = "process", target_os = "linux"))]
pub mod cgroup;
mod compat;
#[cfg(all(feature = "process", target_os = "linux"))]
pub mod confine;
mod container;
mod error;
mod feature;
mod hints;
mod image;
mod image_wrapper;
mod limitation;
mod mapped_ids;
#[cfg(all(feature = "process", target_os = "linux"))]
mod marker;
mod memory_disk;
mod options;
#[cfg(all(feature = "process", target_os = "linux"))]
mod os;
#[cfg(all(feature = "process", target_os = "linux"))]
mod process;
#[cfg(all(feature = "process", target_os = "linux"))]
mod procfs;
mod router;
#[cfg(test)]
#[cfg(feature = "simulated")]
mod router_tests;
mod runtime;
mod sandbox;
#[cfg(all(feature = "process", target_os = "linux"))]
pub mod shim;
#[cfg(feature = "simulated")]
mod simulated;
mod status;
mod stream;
mod sync;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(any(feature = "process", feature = "simulated"))]
mod timestamp;
mod wrapper;

pub use accounting::{
    BlockIoStats, CgroupStats, InterfaceStats, PodAccounting, PressureStats, TrafficStats,
};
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
pub use image_wrapper::{ImageWrapper, wrap_images};
pub use limitation::LimitationCause;
pub use mapped_ids::MappedIds;
pub use memory_disk::MemoryDisk;
#[cfg(all(feature = "process", target_os = "linux"))]
pub use process::{
    Companion, ContainerBackend, PodMeter, PrepareContext, PreparedContainer, ProcessOptions,
    ProcessRuntime, socket_in,
};
pub use router::Router;
pub use runtime::{
    Capabilities, ContainerRuntime, ContainerRuntimeExt, Facility, Handler, NetworkOwner,
    RuntimeStatus,
};
pub use sandbox::{Dns, IdRange, PortMapping, Sandbox, SandboxConfig, SandboxId, SandboxNetwork};
#[cfg(all(feature = "process", target_os = "linux"))]
pub use shim::Shim;
#[cfg(feature = "simulated")]
pub use simulated::{EnvironmentPool, Program, Simulated};
pub use status::{
    ContainerStats, ContainerStatus, ContainerUser, Exit, Hint, PodStats, PodStatus, SandboxStatus,
    State,
};
pub use stream::{Command, Input, Output, Outputs, Session, SessionPeer, StreamRequest};
#[doc(hidden)]
pub use sync::KeyedLocks;
pub use wrapper::{RuntimeWrapper, Wrapped};
