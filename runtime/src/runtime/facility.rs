//! The parts of the machine that a runtime and its containers rely on.

use super::Capabilities;

/// A part of the machine that a runtime or its containers may [use](Capabilities::uses). The agent
/// provides and monitors only those that are in use.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Facility {
    /// Containers take the machine's CPU and memory, and listen on sockets. Without this, the agent
    /// does not measure the machine, and sends probes and hooks through
    /// [`StreamRequest::PortForward`](crate::StreamRequest::PortForward).
    Processes,
    /// Containers open the host paths of their mounts. Without this, the node serves no CSI driver,
    /// and does not provide `/var/lib/kubelet`.
    Files,
    /// Containers see the file systems that the agent mounts for them, such as the tmpfs of a
    /// Secret. Without this, the agent mounts none.
    Mounts,
    /// The runtime depends on a daemon or a kernel, so its [status](crate::ContainerRuntime::status)
    /// and its images can change at any time. Without this, the agent does not poll them, and reads
    /// them when it reports the node's status.
    LiveStatus,
}

impl Capabilities {
    /// Returns whether the runtime uses `facility`. It uses all, unless it has
    /// [declared otherwise](Self::without) or is [`simulated`](Self::simulated).
    ///
    /// ```
    /// use luthier_runtime::{Capabilities, Facility, NetworkOwner};
    ///
    /// let remote = Capabilities::new("remote", NetworkOwner::Runtime).without(Facility::Mounts);
    /// assert!(remote.uses(Facility::LiveStatus));
    /// assert!(!remote.uses(Facility::Mounts));
    /// ```
    pub fn uses(&self, facility: Facility) -> bool {
        // A runtime that is older than the flag declines mounts by its name.
        let is_declined_by_name = facility == Facility::Mounts && self.name == "simulated";
        !(self.simulated || is_declined_by_name || self.unused_facilities.contains(&facility))
    }

    /// Declares that the runtime does not use `facility`.
    #[must_use]
    pub fn without(mut self, facility: Facility) -> Self {
        self.unused_facilities.insert(facility);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkOwner;

    fn used(capabilities: &Capabilities) -> [bool; 4] {
        use Facility::{Files, LiveStatus, Mounts, Processes};
        [Processes, Files, Mounts, LiveStatus].map(|facility| capabilities.uses(facility))
    }

    #[test]
    fn simulated_flag_declines_every_facility_and_the_name_only_mounts() {
        let mut capabilities = Capabilities::new("own", NetworkOwner::Host);
        assert_eq!(used(&capabilities), [true; 4]);

        capabilities.simulated = true;
        assert_eq!(used(&capabilities), [false; 4]);

        let named = Capabilities::new("simulated", NetworkOwner::Host);
        assert_eq!(used(&named), [true, true, false, true]);
    }
}
