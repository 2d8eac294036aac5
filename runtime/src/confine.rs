//! Capabilities and seccomp filters, for [`ContainerBackend`](crate::ContainerBackend)s and their
//! launchers.
//!
//! The agent computes both when it prepares a container, so that a bad setting fails `create`. The
//! shim applies them between fork and exec.

mod capabilities;
mod seccomp;

pub use capabilities::CapabilitySet;
pub use seccomp::SeccompFilter;
