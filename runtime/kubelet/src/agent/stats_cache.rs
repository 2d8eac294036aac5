//! The measurements that are kept between requests for statistics.

pub(crate) mod cpu;

use luthier_env::MonotonicTime;
use luthier_fstree::Usage;
use luthier_runtime::FsUsage;
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

/// The measurements that are kept between requests.
#[derive(Debug, Default)]
pub(crate) struct StatsCache {
    pub(crate) cpu: Mutex<cpu::CpuHistory>,
    pub(crate) disks: Mutex<DiskCache>,
}

#[derive(Debug, Default)]
pub(crate) struct DiskCache {
    pub(crate) images: Vec<FsUsage>,
    pub(crate) images_expire: MonotonicTime,
    pub(crate) pods: BTreeMap<String, (MonotonicTime, Arc<PodDiskUsage>)>,
}

/// The storage of one pod. Maps are keyed by the name of the volume or container.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodDiskUsage {
    /// The volumes that count as `ephemeral-storage`.
    pub(crate) volumes: BTreeMap<String, Usage>,
    pub(crate) memory_volumes: BTreeMap<String, Usage>,
    /// The claim's name and the volume's path. These are not measured.
    pub(crate) claims: BTreeMap<String, (String, PathBuf)>,
    /// The running containers.
    pub(crate) containers: BTreeMap<String, ContainerDiskUsage>,
    /// Termination logs and `/etc/hosts`.
    pub(crate) other: Usage,
}

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct ContainerDiskUsage {
    /// The writable layer.
    pub(crate) rootfs: Usage,
    pub(crate) logs: Usage,
}

impl PodDiskUsage {
    /// Returns the pod's `ephemeral-storage`.
    pub(crate) fn total(&self) -> Usage {
        let containers = self.containers.values().map(|c| c.rootfs + c.logs);
        let all = self.volumes.values().copied().chain(containers);
        all.fold(self.other, |sum, usage| sum + usage)
    }
}
