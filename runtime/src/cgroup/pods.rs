//! The cgroups of pods and QoS classes, for runtimes whose daemon creates those of containers.

use super::{Cgroup, children, relative_path, systemd};
use crate::{Feature, Resources};
use std::{
    collections::BTreeSet,
    fmt, io,
    path::{Path, PathBuf},
    str::FromStr,
};

/// The way in which a runtime's daemon names and creates cgroups.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CgroupDriver {
    /// Directories in the cgroup file system.
    #[default]
    Cgroupfs,
    /// Slices and scopes of systemd.
    Systemd,
}

impl fmt::Display for CgroupDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        })
    }
}

impl FromStr for CgroupDriver {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "cgroupfs" => Ok(Self::Cgroupfs),
            "systemd" => Ok(Self::Systemd),
            _ => Err(format!(
                "unknown cgroup driver {name:?}: expected cgroupfs or systemd"
            )),
        }
    }
}

/// The cgroups above one node's containers.
///
/// A `group` is named like [`SandboxConfig::cgroup_parent`](crate::SandboxConfig::cgroup_parent):
/// `burstable/pod1234`, `burstable`, or empty for the group of all pods.
#[derive(Clone, Debug)]
pub struct PodCgroups {
    driver: CgroupDriver,
    machine: Cgroup,
    root: PathBuf,
    features: BTreeSet<Feature>,
}

impl PodCgroups {
    /// Opens the groups below `root`, a name that is unique on the machine. Creates none.
    ///
    /// # Errors
    /// `root` is empty, this process cannot create cgroups, or the driver's systemd does not run.
    pub fn open(driver: CgroupDriver, root: &str) -> io::Result<Self> {
        let root = relative_path(root);
        if root.as_os_str().is_empty() {
            return Err(io::Error::other("the root cgroup of pods needs a name"));
        }
        if driver == CgroupDriver::Systemd && !systemd::is_booted() {
            return Err(io::Error::other(
                "the cgroup driver is systemd, but systemd does not run",
            ));
        }
        let machine =
            Cgroup::find("").ok_or_else(|| io::Error::other("no cgroup hierarchy is mounted"))?;
        let mut features = machine.child(&root).probe()?;
        if !features.is_empty() {
            features.insert(Feature::PodLimits);
        }
        Ok(Self {
            driver,
            machine,
            root,
            features,
        })
    }

    /// Returns the limits that this machine can enforce.
    pub fn features(&self) -> BTreeSet<Feature> {
        self.features.clone()
    }

    /// Returns whether the machine has cgroup v2 alone.
    pub fn is_unified(&self) -> bool {
        self.machine.is_unified()
    }

    /// Returns a handle to a group, which need not exist.
    pub fn cgroup(&self, group: &str) -> Cgroup {
        self.machine.child(match self.driver {
            CgroupDriver::Cgroupfs => {
                PathBuf::from_iter(self.root.iter().chain(&relative_path(group)))
            }
            CgroupDriver::Systemd => PathBuf::from_iter(self.slices(group)),
        })
    }

    /// Returns a group as CRI's `cgroup_parent`, which is a path with either driver.
    pub fn cri_parent(&self, group: &str) -> String {
        format!("/{}", self.cgroup(group).name().display())
    }

    /// Returns a group as Docker's `CgroupParent`: a path, or the name of a slice.
    pub fn docker_parent(&self, group: &str) -> String {
        self.slice(group).unwrap_or_else(|| self.cri_parent(group))
    }

    /// Creates a group if it is missing, and sets `resources` as [`Cgroup::limit`] does.
    ///
    /// # Errors
    /// The group cannot be created, or a limit cannot be set.
    pub fn apply(&self, group: &str, resources: &Resources) -> io::Result<()> {
        let cgroup = self.cgroup(group);
        if let Some(slice) = self.slice(group) {
            systemd::start(&slice)?;
            systemd::set_properties(&slice, resources, self.is_unified())?;
        }
        // Also for a slice: systemd has no hugepage limits, and does not report a rejected value
        cgroup.create()?;
        if let Some(notice) = cgroup.limit(resources)? {
            tracing::warn!(group, notice, "the cgroup is set in part");
        }
        Ok(())
    }

    /// Removes a group and its descendants. Idempotent.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] while they have processes, of which none is killed.
    pub fn remove(&self, group: &str) -> io::Result<()> {
        let cgroup = self.cgroup(group);
        if let Some(pid) = cgroup.members().first() {
            let why = format!(
                "the cgroup {} still has process {pid}",
                cgroup.name().display()
            );
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        if let Some(slice) = self.slice(group) {
            self.children(group)
                .iter()
                .try_for_each(|child| self.remove(child))?;
            systemd::remove(&slice)?;
        }
        cgroup.remove()
    }

    /// Lists the groups named `pod<uid>`, in the root and in the groups of QoS classes.
    pub fn pods(&self) -> Vec<String> {
        let (mut pods, classes): (Vec<_>, Vec<_>) = self
            .children("")
            .into_iter()
            .partition(|name| name.starts_with("pod"));
        let inner = classes.iter().flat_map(|class| self.children(class));
        pods.extend(inner.filter(|name| name.contains("/pod")));
        pods
    }

    fn children(&self, group: &str) -> BTreeSet<String> {
        let name = |dir: PathBuf| {
            let name = dir.file_name()?.to_str()?;
            let name = match self.driver {
                CgroupDriver::Cgroupfs => name.to_owned(),
                CgroupDriver::Systemd => name
                    .strip_suffix(".slice")?
                    .rsplit_once('-')?
                    .1
                    .replace('_', "-"),
            };
            Some(Path::new(group).join(name).display().to_string())
        };
        self.cgroup(group)
            .dirs()
            .flat_map(|dir| children(&dir))
            .filter_map(name)
            .collect()
    }

    /// Returns a group's unit, with the systemd driver.
    fn slice(&self, group: &str) -> Option<String> {
        self.slices(group)
            .pop()
            .filter(|_| self.driver == CgroupDriver::Systemd)
    }

    /// Returns the slices from the root to `group`. Each name begins with its parent's.
    fn slices(&self, group: &str) -> Vec<String> {
        let path = self.root.join(relative_path(group));
        let parts: Vec<_> = path
            .iter()
            .map(|part| systemd::escape(&part.to_string_lossy()))
            .collect();
        (1..=parts.len())
            .map(|depth| format!("{}.slice", parts[..depth].join("-")))
            .collect()
    }
}
