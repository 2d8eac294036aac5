//! Access to the machine that runs a node's containers.

use std::path::Path;

/// The machine whose kernel, file systems and sockets the agent shares with its containers.
///
/// The builder gives none to a node whose runtime or environment is simulated. Such a node knows
/// only what its runtime reports.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Host {
    /// The mount point of procfs.
    pub(super) procfs: &'static str,
    logs: &'static str,
}

impl Host {
    /// The machine of this process.
    pub(crate) const LOCAL: Self = Self {
        procfs: "/proc",
        logs: "/var/log",
    };

    /// Returns the directory that the kubelet serves at `/logs`.
    pub(crate) fn log_directory(self) -> &'static Path {
        Path::new(self.logs)
    }

    pub(crate) fn has_selinux(self) -> bool {
        Path::new("/sys/fs/selinux/enforce").exists()
    }
}
