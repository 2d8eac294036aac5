//! Cgroups v1, v2 and hybrid: limits, member processes and resource usage.

use crate::{Feature, shim::wire::Limits};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

#[allow(deprecated)]
pub use crate::compat::cgroup::Group;

const MAX_CREATE_ATTEMPTS: u32 = 8;

/// A mounted cgroup hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    /// The mount point of its root.
    mount_point: PathBuf,
    /// The attached controllers (v1), or those available at the root (v2).
    controllers: Vec<String>,
    v2: bool,
}

/// A cgroup, which has the same path in each hierarchy of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    hierarchies: Vec<Hierarchy>,
    name: PathBuf,
}

/// The resource usage of a cgroup's processes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// CPU time in nanoseconds.
    pub(crate) cpu: u64,
    /// The working set in bytes: memory usage without inactive file pages.
    pub(crate) memory: u64,
    pub(crate) pids: u64,
}

impl Cgroup {
    /// Returns a handle to the cgroup `name`, which need not exist. Returns `None` if no cgroup
    /// hierarchy is mounted.
    pub fn find(name: impl Into<PathBuf>) -> Option<Self> {
        let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
        Self::from_mountinfo(&mounts, name.into())
    }

    fn from_mountinfo(mountinfo: &str, name: PathBuf) -> Option<Self> {
        let hierarchies: Vec<_> = mountinfo.lines().filter_map(hierarchy).collect();
        (!hierarchies.is_empty()).then_some(Self { hierarchies, name })
    }

    /// Returns a handle to the child cgroup `name`.
    pub fn child(&self, name: impl AsRef<Path>) -> Self {
        Self {
            hierarchies: self.hierarchies.clone(),
            name: self.name.join(name),
        }
    }

    /// Returns the path, relative to the root of each hierarchy.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Creates the cgroup in each hierarchy that is used for limits or accounting.
    pub fn create(&self) -> io::Result<()> {
        // A terminating pod removes empty parents, including one that was just created
        for _ in 1..MAX_CREATE_ATTEMPTS {
            match self.create_once() {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => return other,
            }
        }
        self.create_once()
    }

    fn create_once(&self) -> io::Result<()> {
        for hierarchy in &self.hierarchies {
            if hierarchy.v2 {
                self.create_v2(hierarchy)?;
            } else if ["cpu", "cpuacct", "memory", "pids"]
                .iter()
                .any(|c| hierarchy.controls(c))
            {
                let mut dir = hierarchy.mount_point.clone();
                for part in &self.name {
                    dir.push(part);
                    create_searchable(&dir)?;
                }
            }
        }
        Ok(())
    }

    /// Creates the cgroup in a v2 hierarchy, where each parent must enable its children's
    /// controllers.
    fn create_v2(&self, hierarchy: &Hierarchy) -> io::Result<()> {
        let mut dir = hierarchy.mount_point.clone();
        for part in &self.name {
            for controller in ["cpu", "memory", "pids"] {
                if hierarchy.controls(controller) {
                    // Fails in a cgroup that has processes. Setting a limit then reports the error.
                    let _ = fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"));
                }
            }
            dir.push(part);
            create_searchable(&dir)?;
        }
        Ok(())
    }

    /// Returns the limits whose files this group has.
    pub(crate) fn enforceable(&self) -> BTreeSet<Feature> {
        let all = [
            (
                Feature::MemoryLimit,
                "memory",
                "memory.limit_in_bytes",
                "memory.max",
            ),
            (Feature::CpuLimit, "cpu", "cpu.cfs_quota_us", "cpu.max"),
            (Feature::PidsLimit, "pids", "pids.max", "pids.max"),
        ];
        let all = all.into_iter();
        all.filter(|(_, controller, v1, v2)| self.read(controller, v1, v2).is_some())
            .map(|(feature, ..)| feature)
            .collect()
    }

    /// Sets `limits`, and returns a notice if the CPU weight could not be set.
    ///
    /// # Errors
    /// A limit could not be set.
    pub(crate) fn limit(&self, limits: &Limits) -> Result<Option<String>, String> {
        let fail = |feature: Feature| move |e| format!("{feature} cannot be set: {e}");
        if let Some(bytes) = limits.memory.filter(|bytes| *bytes > 0) {
            self.limit_memory(bytes)
                .map_err(fail(Feature::MemoryLimit))?;
        }
        if let Some(quota) = limits.cpu_quota.filter(|quota| *quota > 0) {
            let period = limits.cpu_period.unwrap_or(100_000);
            self.limit_cpu(quota, period)
                .map_err(fail(Feature::CpuLimit))?;
        }
        if let Some(pids) = limits.pids.filter(|pids| *pids > 0) {
            let set = self
                .directory("pids")
                .and_then(|(dir, _)| set(&dir, "pids.max", pids));
            set.map_err(fail(Feature::PidsLimit))?;
        }
        let weight_result = limits.cpu_shares.map(|shares| self.set_cpu_weight(shares));
        let refused = weight_result.and_then(Result::err);
        Ok(refused.map(|e| format!("the CPU weight is not set: {e}")))
    }

    /// Limits memory so that swap does not add to it, where the kernel accounts for swap.
    fn limit_memory(&self, bytes: u64) -> io::Result<()> {
        let (dir, v2) = self.directory("memory")?;
        let swap = |file, value| match dir.join(file).exists() {
            true => set(&dir, file, value),
            false => Ok(()),
        };
        if v2 {
            return set(&dir, "memory.max", bytes).and_then(|()| swap("memory.swap.max", 0));
        }
        // The memory+swap limit must never be below the memory limit, so it is raised first and
        // lowered last
        let with_swap = || swap("memory.memsw.limit_in_bytes", bytes);
        let raised = with_swap();
        set(&dir, "memory.limit_in_bytes", bytes)?;
        raised.or_else(|_| with_swap())
    }

    fn limit_cpu(&self, quota: i64, period: u64) -> io::Result<()> {
        match self.directory("cpu")? {
            (dir, true) => set(&dir, "cpu.max", format!("{quota} {period}")),
            (dir, false) => {
                set(&dir, "cpu.cfs_period_us", period)?;
                set(&dir, "cpu.cfs_quota_us", quota)
            }
        }
    }

    fn set_cpu_weight(&self, shares: u64) -> io::Result<()> {
        let shares = shares.clamp(2, 262_144);
        match self.directory("cpu")? {
            (dir, true) => set(&dir, "cpu.weight", weight(shares)),
            (dir, false) => set(&dir, "cpu.shares", shares),
        }
    }

    /// Returns the directory in the hierarchy that has `controller`, and whether that is cgroup v2.
    fn directory(&self, controller: &str) -> io::Result<(PathBuf, bool)> {
        let missing = || io::Error::other(format!("no cgroup has the {controller} controller"));
        let hierarchy = self.hierarchy(controller).ok_or_else(missing)?;
        Ok((hierarchy.mount_point.join(&self.name), hierarchy.v2))
    }

    /// Moves the process `pid` into the cgroup. A `pid` of 0 means the caller.
    pub fn join(&self, pid: i32) -> io::Result<()> {
        for dir in self.dirs() {
            fs::write(dir.join("cgroup.procs"), pid.to_string())?;
        }
        Ok(())
    }

    /// Returns the PIDs of all processes in the cgroup and its descendants.
    pub fn members(&self) -> Vec<i32> {
        let mut found = Vec::new();
        for dir in self.dirs() {
            members(&dir, &mut found);
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Returns the number of OOM kills in the cgroup.
    pub(crate) fn oom_kills(&self) -> u64 {
        self.read("memory", "memory.oom_control", "memory.events")
            .and_then(|text| field(&text, "oom_kill"))
            .unwrap_or(0)
    }

    /// Returns the resource usage, or `None` if the cgroup does not exist.
    pub(crate) fn usage(&self) -> Option<Usage> {
        let number = |text: Option<String>| text.and_then(|t| t.trim().parse::<u64>().ok());
        let memory = number(self.read("memory", "memory.usage_in_bytes", "memory.current"))?;
        let stat = self
            .read("memory", "memory.stat", "memory.stat")
            .unwrap_or_default();
        let inactive =
            field(&stat, "total_inactive_file").or_else(|| field(&stat, "inactive_file"));
        let cpu = match self.hierarchy("cpuacct") {
            Some(_) => number(self.read("cpuacct", "cpuacct.usage", "")),
            None => self
                .read("cpu", "", "cpu.stat")
                .and_then(|t| Some(field(&t, "usage_usec")? * 1000)),
        };
        Some(Usage {
            cpu: cpu.unwrap_or(0),
            memory: memory.saturating_sub(inactive.unwrap_or(0)),
            pids: number(self.read("pids", "pids.current", "pids.current")).unwrap_or(0),
        })
    }

    /// Removes the cgroup and its descendants. Fails while they contain processes.
    pub fn remove(&self) -> io::Result<()> {
        self.hierarchies
            .iter()
            .try_for_each(|hierarchy| remove(&hierarchy.mount_point.join(&self.name)))
    }

    /// Removes the empty ancestors of the cgroup, except for the root.
    pub(crate) fn remove_empty_parents(&self) {
        for hierarchy in &self.hierarchies {
            for parent in self.name.ancestors().skip(1) {
                if parent.as_os_str().is_empty()
                    || fs::remove_dir(hierarchy.mount_point.join(parent)).is_err()
                {
                    break;
                }
            }
        }
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        let all = self
            .hierarchies
            .iter()
            .map(|t| t.mount_point.join(&self.name));
        all.filter(|dir| dir.is_dir())
    }

    fn hierarchy(&self, controller: &str) -> Option<&Hierarchy> {
        self.hierarchies.iter().find(|t| t.controls(controller))
    }

    fn read(&self, controller: &str, v1: &str, v2: &str) -> Option<String> {
        let hierarchy = self.hierarchy(controller)?;
        let file = if hierarchy.v2 { v2 } else { v1 };
        fs::read_to_string(hierarchy.mount_point.join(&self.name).join(file)).ok()
    }
}

impl Hierarchy {
    fn controls(&self, controller: &str) -> bool {
        self.controllers.iter().any(|c| c == controller)
    }
}

/// Parses a line of `/proc/self/mountinfo` (proc(5)), if it describes a cgroup hierarchy.
fn hierarchy(line: &str) -> Option<Hierarchy> {
    let (mount, source) = line.split_once(" - ")?;
    let mount_point = PathBuf::from(mount.split(' ').nth(4)?);
    let mut source = source.split(' ');
    match source.next()? {
        "cgroup" => Some(Hierarchy {
            mount_point,
            controllers: source.nth(1)?.split(',').map(str::to_owned).collect(),
            v2: false,
        }),
        "cgroup2" => {
            let offered =
                fs::read_to_string(mount_point.join("cgroup.controllers")).unwrap_or_default();
            Some(Hierarchy {
                mount_point,
                controllers: offered.split_whitespace().map(str::to_owned).collect(),
                v2: true,
            })
        }
        _ => None,
    }
}

fn set(dir: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let value = value.to_string();
    fs::write(dir.join(file), &value)
        .map_err(|e| io::Error::new(e.kind(), format!("write {value} to {file}: {e}")))
}

/// Converts shares to a weight of version 2 as runc and Kubernetes do. The curve passes through the
/// minimum, the default and the maximum of both scales.
fn weight(shares: u64) -> u64 {
    let log = (shares as f64).log2();
    let exponent = (log - 1.0) * (log + 126.0) / 612.0;
    (10f64.powf(exponent).ceil() as u64).clamp(1, 10_000)
}

/// Returns the value of `name` in a flat-keyed file, whose lines are `name value`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

fn members(dir: &Path, found: &mut Vec<i32>) {
    let procs = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    found.extend(procs.lines().filter_map(|l| l.parse::<i32>().ok()));
    for child in fs::read_dir(dir).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|t| t.is_dir()) {
            members(&child.path(), found);
        }
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    for child in fs::read_dir(dir).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|t| t.is_dir()) {
            remove(&child.path())?;
        }
    }
    match fs::remove_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Creates a cgroup if it is missing. Whatever the umask, every user may enter it: containers read
/// their limits there, and the root of a user namespace mounts it.
fn create_searchable(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Ok(()) => fs::set_permissions(dir, fs::Permissions::from_mode(0o755)),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> Limits {
        Limits {
            cpu_shares: Some(1024),
            cpu_quota: Some(50_000),
            memory: Some(64 << 20),
            pids: Some(10),
            ..Limits::default()
        }
    }

    /// Returns a cgroup whose hierarchies are plain directories. Tests create the kernel's files.
    fn group(lines: &[(&str, &str, &str)], dir: &Path) -> Cgroup {
        let mut mounts = String::new();
        for (name, fstype, options) in lines {
            fs::create_dir_all(dir.join(name)).unwrap();
            let mount_point = dir.join(name).display().to_string();
            mounts +=
                &format!("1 2 0:3 / {mount_point} rw,nosuid - {fstype} cgroup rw,{options}\n");
        }
        Cgroup::from_mountinfo(&mounts, "luthier-1/pod/c".into()).unwrap()
    }

    #[test]
    fn cgroup_v1_has_a_directory_in_each_hierarchy() {
        let dir = tempfile::tempdir().unwrap();
        let hierarchies = [
            ("cpu", "cgroup", "cpu"),
            ("memory", "cgroup", "memory"),
            ("pids", "cgroup", "pids"),
            ("systemd", "cgroup", "xattr,name=systemd"),
            ("unified", "cgroup2", "nsdelegate"),
        ];
        let group = group(&hierarchies, dir.path());
        group.create().unwrap();
        assert_eq!(group.limit(&limits()), Ok(None));
        let read = |f: &str| fs::read_to_string(dir.path().join(f)).unwrap();
        assert_eq!(read("cpu/luthier-1/pod/c/cpu.shares"), "1024");
        assert_eq!(read("cpu/luthier-1/pod/c/cpu.cfs_quota_us"), "50000");
        assert_eq!(
            read("memory/luthier-1/pod/c/memory.limit_in_bytes"),
            "67108864"
        );
        assert_eq!(read("pids/luthier-1/pod/c/pids.max"), "10");
        assert!(!dir.path().join("systemd/luthier-1").exists());
        assert!(dir.path().join("unified/luthier-1/pod/c").is_dir());
        let oom = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n";
        fs::write(
            dir.path().join("memory/luthier-1/pod/c/memory.oom_control"),
            oom,
        )
        .unwrap();
        assert_eq!(group.oom_kills(), 2);
    }

    #[test]
    fn cgroup_v2_enables_controllers_in_parents_and_sets_limits() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("all")).unwrap();
        fs::write(
            dir.path().join("all/cgroup.controllers"),
            "cpuset cpu io memory pids\n",
        )
        .unwrap();
        let group = group(&[("all", "cgroup2", "nsdelegate")], dir.path());
        group.create().unwrap();
        assert_eq!(group.limit(&limits()), Ok(None));
        let own = dir.path().join("all/luthier-1/pod/c");
        let read = |f: &str| fs::read_to_string(own.join(f)).unwrap();
        assert_eq!(read("cpu.weight"), "100");
        assert_eq!([2, 262_144].map(weight), [1, 10_000]);
        assert_eq!(read("cpu.max"), "50000 100000");
        assert_eq!(read("memory.max"), "67108864");
        assert!(
            own.parent()
                .unwrap()
                .join("cgroup.subtree_control")
                .exists()
        );
        fs::write(own.join("memory.current"), "5000\n").unwrap();
        fs::write(own.join("memory.stat"), "anon 1\ninactive_file 1000\n").unwrap();
        fs::write(own.join("cpu.stat"), "usage_usec 7\nuser_usec 1\n").unwrap();
        let usage = group.usage().unwrap();
        assert_eq!((usage.cpu, usage.memory), (7000, 4000));
    }

    #[test]
    fn limit_without_its_controller_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let group = group(&[("cpu", "cgroup", "cpu")], dir.path());
        group.create().unwrap();
        let error = group.limit(&limits()).unwrap_err();
        assert!(error.starts_with("resources.limits.memory cannot be set"));
        assert!(group.enforceable().is_empty());
    }
}
