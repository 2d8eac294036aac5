//! The machine's capacity, system information and resource pressure.

use crate::quantity::ResourceList;
use k8s_openapi::{api::core::v1::NodeSystemInfo, apimachinery::pkg::api::resource::Quantity};
use nix::sys::{statvfs::statvfs, utsname::uname};
use std::{fs, path::Path};

/// The capacity and system information that a Node reports.
///
/// # Examples
/// ```
/// use luthier_kubelet::Machine;
///
/// let mut machine = Machine::simulated(2500, 4 << 30, 110);
/// machine.info.architecture = "arm64".into();
/// assert_eq!((machine.cpu, machine.pods), (2500, 110));
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Machine {
    /// The CPU capacity in millicores.
    pub cpu: u64,
    /// The memory capacity in bytes.
    pub memory: u64,
    /// The size in bytes of the file system that holds the pods' volumes and logs.
    pub storage: u64,
    /// The maximum number of pods.
    pub pods: u32,
    /// Extended resources, such as devices.
    pub extended: ResourceList,
    /// The kernel version, operating system and machine IDs. The kubelet adds its own version and
    /// the runtime's.
    pub info: NodeSystemInfo,
}

/// The memory that is not allocatable to pods. With less than this available, the node reports
/// `MemoryPressure`, since OOM kills are imminent.
const RESERVED_MEMORY_BYTES: u64 = 100 << 20;

impl Machine {
    /// Creates a simulated machine with `cpu` millicores, `memory` bytes and room for `pods` pods.
    pub fn simulated(cpu: u64, memory: u64, pods: u32) -> Self {
        Self {
            cpu,
            memory,
            storage: 100 << 30,
            pods,
            extended: ResourceList::new(),
            info: NodeSystemInfo {
                architecture: "amd64".to_owned(),
                operating_system: "linux".to_owned(),
                kernel_version: "simulated".to_owned(),
                os_image: "simulated".to_owned(),
                ..NodeSystemInfo::default()
            },
        }
    }

    /// Detects this machine, with the file system that holds `root`. Values that cannot be read are
    /// left empty.
    pub fn detect(root: &Path) -> Self {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let trimmed = |path: &str| text(path).trim().to_owned();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let disk = statvfs(root).map_or(0, |s| s.blocks() * s.fragment_size());
        let kernel = uname().ok();
        let kernel = kernel.map(|u| u.release().to_string_lossy().into_owned());
        let system = text("/etc/os-release");
        let system = system
            .lines()
            .find_map(|l| l.strip_prefix("PRETTY_NAME="))
            .map(|name| name.trim_matches('"').to_owned());
        Self {
            cpu: cpus as u64 * 1000,
            memory: meminfo_bytes(&text("/proc/meminfo"), "MemTotal:"),
            storage: disk,
            pods: 110,
            extended: ResourceList::new(),
            info: NodeSystemInfo {
                architecture: match std::env::consts::ARCH {
                    "x86_64" => "amd64",
                    "aarch64" => "arm64",
                    other => other,
                }
                .to_owned(),
                boot_id: trimmed("/proc/sys/kernel/random/boot_id"),
                machine_id: trimmed("/etc/machine-id"),
                system_uuid: trimmed("/sys/class/dmi/id/product_uuid"),
                kernel_version: kernel.unwrap_or_default(),
                operating_system: std::env::consts::OS.to_owned(),
                os_image: system.unwrap_or_default(),
                ..NodeSystemInfo::default()
            },
        }
    }

    /// Returns the capacity, by resource name.
    pub(crate) fn capacity(&self) -> ResourceList {
        let cpu = match self.cpu {
            whole if whole % 1000 == 0 => (whole / 1000).to_string(),
            milli => format!("{milli}m"),
        };
        let mut all = self.extended.clone();
        for (name, amount) in [
            ("cpu", cpu),
            ("memory", format!("{}Ki", self.memory >> 10)),
            ("ephemeral-storage", format!("{}Ki", self.storage >> 10)),
            ("pods", self.pods.to_string()),
        ] {
            all.insert(name.to_owned(), Quantity(amount));
        }
        all
    }

    /// Returns the part of the capacity that pods can use.
    pub(crate) fn allocatable(&self) -> ResourceList {
        let memory = self.memory.saturating_sub(RESERVED_MEMORY_BYTES);
        Self {
            memory,
            ..self.clone()
        }
        .capacity()
    }
}

/// The node's pressure conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pressure {
    pub(crate) memory: bool,
    pub(crate) disk: bool,
    pub(crate) pids: bool,
}

impl Pressure {
    /// Detects pressure: less than 100 MiB of memory, less than both 5 % and 1 GiB of the disk, or
    /// less than 5 % of the PIDs are free.
    pub(crate) fn detect(root: &Path) -> Self {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let number = |text: &str| text.trim().parse::<u64>().ok();
        let disk = statvfs(root).is_ok_and(|s| {
            let free = s.blocks_available() * s.fragment_size();
            free < 1 << 30 && s.blocks_available() < s.blocks() / 20
        });
        let memory = text("/proc/meminfo");
        let pid_max = number(&text("/proc/sys/kernel/pid_max"));
        let load = text("/proc/loadavg");
        let tasks = load.split_whitespace().nth(3);
        let tasks = tasks.and_then(|t| number(t.split_once('/')?.1));
        Self {
            memory: memory.contains("MemAvailable:")
                && meminfo_bytes(&memory, "MemAvailable:") < RESERVED_MEMORY_BYTES,
            disk,
            pids: tasks
                .zip(pid_max)
                .is_some_and(|(now, pid_max)| now > pid_max - pid_max / 20),
        }
    }
}

/// Returns a value of `/proc/meminfo` in bytes.
fn meminfo_bytes(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|l| {
            l.strip_prefix(name)?
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        })
        .unwrap_or(0)
        << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detected_machine_has_nonzero_capacity() {
        let m = Machine::detect(Path::new("/"));
        assert!(m.cpu >= 1000 && m.memory > 0 && m.storage > 0);
        assert!(!m.info.kernel_version.is_empty());
        assert_eq!(m.capacity()["pods"].0, "110");
    }

    #[test]
    fn capacity_is_formatted_as_quantities() {
        let m = Machine::simulated(2500, 1 << 30, 10);
        assert_eq!(m.capacity()["cpu"].0, "2500m");
        assert_eq!(m.capacity()["memory"].0, "1048576Ki");
        assert_eq!(m.allocatable()["memory"].0, "946176Ki");
    }
}
