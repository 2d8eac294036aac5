//! The machine's capacity and system information.
//!
//! Source: `MachineInfo` in `pkg/kubelet/nodestatus/setters.go`.

mod host;
pub(crate) mod procfs;

pub(crate) use host::Host;

use crate::{
    error::Result,
    settings::{
        options::{KubeletOptions, invalid},
        thresholds::Signal,
    },
    spec::quantity::ResourceList,
};
use k8s_openapi::{api::core::v1::NodeSystemInfo, apimachinery::pkg::api::resource::Quantity};
use nix::sys::{statvfs::statvfs, utsname::uname};
use std::{collections::BTreeMap, fs, path::Path};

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
    /// The swap capacity in bytes.
    pub swap: u64,
    /// The bytes of memory that are set aside as huge pages, by page size in bytes.
    pub hugepages: BTreeMap<u64, u64>,
}

impl Machine {
    /// Creates a simulated machine with `cpu` millicores, `memory` bytes and room for `pods` pods.
    pub fn simulated(cpu: u64, memory: u64, pods: u32) -> Self {
        Self {
            cpu,
            memory,
            storage: 100 << 30,
            swap: 0,
            hugepages: BTreeMap::new(),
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
        #[allow(clippy::useless_conversion, reason = "the count has 32 bits on macOS")]
        let disk = statvfs(root).map_or(0, |s| u64::from(s.blocks()) * s.fragment_size());
        let kernel = uname().ok();
        let kernel = kernel.map(|u| u.release().to_string_lossy().into_owned());
        let system = text("/etc/os-release");
        let system = system
            .lines()
            .find_map(|l| l.strip_prefix("PRETTY_NAME="))
            .map(|name| name.trim_matches('"').to_owned());
        let memory = Host::LOCAL.memory();
        Self {
            cpu: cpus as u64 * 1000,
            memory: memory.level.capacity,
            swap: memory.swap.capacity,
            hugepages: detect_hugepages(),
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
        for (size, bytes) in &self.hugepages {
            all.insert(
                format!("hugepages-{}", format_bytes(*size)),
                Quantity(format_bytes(*bytes)),
            );
        }
        all
    }

    pub(crate) fn memory_without_hugepages(&self) -> u64 {
        self.memory.saturating_sub(self.hugepages.values().sum())
    }

    /// Returns the capacity less the reservations and the hard eviction thresholds. A simulated
    /// node's disk never fills, so it has no threshold.
    ///
    /// # Errors
    /// The options withhold more than the machine has.
    pub(crate) fn allocatable(
        &self,
        options: &KubeletOptions,
        is_real: bool,
    ) -> Result<ResourceList> {
        let left = |resource: &str, capacity: u64, threshold: u64| {
            let reserved = options.reserved(resource);
            let withheld = reserved.saturating_add(threshold);
            if reserved > 0 && withheld > capacity {
                let unit = if resource == "cpu" { "m" } else { "" };
                let why = format!(
                    "they withhold {withheld}{unit} of {resource}, and the node has only \
                     {capacity}{unit}"
                );
                return Err(invalid(
                    "system-reserved, kube-reserved and eviction-hard",
                    why,
                ));
            }
            Ok(capacity.saturating_sub(withheld))
        };
        let memory = options.hard_threshold(Signal::Memory, self.memory);
        let storage = if is_real {
            options.hard_threshold(Signal::NodeFs, self.storage)
        } else {
            0
        };
        if is_real {
            left("pid", Host::LOCAL.pids().capacity, 0)?;
        }
        let for_pods = Self {
            cpu: left("cpu", self.cpu, 0)?,
            memory: left("memory", self.memory_without_hugepages(), memory)?,
            storage: left("ephemeral-storage", self.storage, storage)?,
            ..self.clone()
        };
        Ok(for_pods.capacity())
    }
}

/// Formats bytes as a quantity with the largest binary suffix that is exact.
pub(crate) fn format_bytes(bytes: u64) -> String {
    let power = if bytes == 0 {
        0
    } else {
        bytes.trailing_zeros() / 10
    };
    let suffix = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][power as usize];
    format!("{}{suffix}", bytes >> (10 * power))
}

fn detect_hugepages() -> BTreeMap<u64, u64> {
    let pool = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib: u64 = name
            .strip_prefix("hugepages-")?
            .strip_suffix("kB")?
            .parse()
            .ok()?;
        let count = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?;
        Some((kib << 10, (kib << 10) * count.trim().parse::<u64>().ok()?))
    };
    let entries = fs::read_dir("/sys/kernel/mm/hugepages").into_iter();
    entries.flatten().flatten().filter_map(pool).collect()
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
    }

    #[test]
    fn allocatable_excludes_reservations_hard_thresholds_and_hugepages() -> Result<()> {
        let mut m = Machine::simulated(2500, 1 << 30, 10);
        m.hugepages = [(2 << 20, 24 << 20), (1 << 30, 0)].into();
        let options = KubeletOptions::default()
            .with_flag("system-reserved", "cpu=1,memory=500Mi")?
            .with_flag("kube-reserved", "memory=399Mi,ephemeral-storage=94Gi")?;
        let expected = serde_json::json!({
            "cpu": "1500m", "memory": "1024Ki", "ephemeral-storage": "1048576Ki", "pods": "10",
            "hugepages-2Mi": "24Mi", "hugepages-1Gi": "0",
        });
        assert_eq!(serde_json::json!(m.allocatable(&options, true)?), expected);
        let excessive = options.with_flag("kube-reserved", "memory=401Mi")?;
        assert!(m.allocatable(&excessive, true).is_err());
        Ok(())
    }
}
