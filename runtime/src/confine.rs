//! Capabilities and seccomp filters, for [`ContainerBackend`](crate::ContainerBackend)s and their
//! launchers.
//!
//! The agent computes both when it prepares a container, so that a bad setting fails `create`. The
//! shim applies them between fork and exec.

mod capabilities;
mod seccomp;

pub use capabilities::CapabilitySet;
pub use seccomp::SeccompFilter;

/// The paths in `/proc` and `/sys` that expose host information (Kubernetes:
/// pkg/securitycontext/util.go).
pub const MASKED_PATHS: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// The paths in `/proc` through which a write would change the host.
pub const READ_ONLY_PATHS: &[&str] = &[
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];
