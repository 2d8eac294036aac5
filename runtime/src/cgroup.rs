//! Control groups, of either version and both at once: limits, members, what they used.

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

/// One tree of control groups.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Tree {
    /// Where it is mounted.
    at: PathBuf,
    /// What it controls; in version 2 what its root offers.
    controllers: Vec<String>,
    v2: bool,
}

/// A group of the same name in each tree that this machine has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    trees: Vec<Tree>,
    name: PathBuf,
}

/// What the processes of a group use.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Nanoseconds of processor time.
    pub(crate) cpu: u64,
    /// Bytes that cannot be taken back easily.
    pub(crate) memory: u64,
    pub(crate) pids: u64,
}

impl Cgroup {
    /// The group of that name, which need not exist. `None` where there are no control groups.
    pub fn find(name: impl Into<PathBuf>) -> Option<Self> {
        let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
        Self::among(&mounts, name.into())
    }

    fn among(mountinfo: &str, name: PathBuf) -> Option<Self> {
        let trees: Vec<_> = mountinfo.lines().filter_map(tree).collect();
        (!trees.is_empty()).then_some(Self { trees, name })
    }

    /// One below this one.
    pub fn child(&self, name: impl AsRef<Path>) -> Self {
        Self {
            trees: self.trees.clone(),
            name: self.name.join(name),
        }
    }

    /// Its name, relative to the root of each tree.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Makes it wherever something is limited or counted.
    pub fn create(&self) -> io::Result<()> {
        // A pod that ends removes the parents that it finds empty, also one that was just created
        for _ in 1..MAX_CREATE_ATTEMPTS {
            match self.create_once() {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => return other,
            }
        }
        self.create_once()
    }

    fn create_once(&self) -> io::Result<()> {
        for tree in &self.trees {
            if tree.v2 {
                self.create_v2(tree)?;
            } else if ["cpu", "cpuacct", "memory", "pids"]
                .iter()
                .any(|c| tree.controls(c))
            {
                let mut dir = tree.at.clone();
                for part in &self.name {
                    dir.push(part);
                    create_searchable(&dir)?;
                }
            }
        }
        Ok(())
    }

    /// In version 2 each group says what those below it may limit.
    fn create_v2(&self, tree: &Tree) -> io::Result<()> {
        let mut dir = tree.at.clone();
        for part in &self.name {
            for controller in ["cpu", "memory", "pids"] {
                if tree.controls(controller) {
                    // Refused in a group that has processes of its own; limits are then refused too, and said so.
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
        let weighed = limits.cpu_shares.map(|shares| self.weigh(shares));
        let refused = weighed.and_then(Result::err);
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
        // The limit with swap may never be below the other: it rises first, and falls last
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

    fn weigh(&self, shares: u64) -> io::Result<()> {
        let shares = shares.clamp(2, 262_144);
        match self.directory("cpu")? {
            (dir, true) => set(&dir, "cpu.weight", weight(shares)),
            (dir, false) => set(&dir, "cpu.shares", shares),
        }
    }

    /// Returns its directory in the tree that has `controller`, and whether that is of version 2.
    fn directory(&self, controller: &str) -> io::Result<(PathBuf, bool)> {
        let missing = || io::Error::other(format!("no cgroup has the {controller} controller"));
        let tree = self.tree(controller).ok_or_else(missing)?;
        Ok((tree.at.join(&self.name), tree.v2))
    }

    /// Moves a process into it; 0 is the caller.
    pub fn join(&self, pid: i32) -> io::Result<()> {
        for dir in self.dirs() {
            fs::write(dir.join("cgroup.procs"), pid.to_string())?;
        }
        Ok(())
    }

    /// All processes in it and below.
    pub fn members(&self) -> Vec<i32> {
        let mut found = Vec::new();
        for dir in self.dirs() {
            members(&dir, &mut found);
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// How often the kernel killed in it for want of memory.
    pub(crate) fn oom_kills(&self) -> u64 {
        self.read("memory", "memory.oom_control", "memory.events")
            .and_then(|text| field(&text, "oom_kill"))
            .unwrap_or(0)
    }

    /// What it uses, or `None` if it is gone.
    pub(crate) fn usage(&self) -> Option<Usage> {
        let number = |text: Option<String>| text.and_then(|t| t.trim().parse::<u64>().ok());
        let memory = number(self.read("memory", "memory.usage_in_bytes", "memory.current"))?;
        let stat = self
            .read("memory", "memory.stat", "memory.stat")
            .unwrap_or_default();
        let inactive =
            field(&stat, "total_inactive_file").or_else(|| field(&stat, "inactive_file"));
        let cpu = match self.tree("cpuacct") {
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

    /// Takes it away with all that is below. Fails while there are processes in it.
    pub fn remove(&self) -> io::Result<()> {
        self.trees
            .iter()
            .try_for_each(|tree| remove(&tree.at.join(&self.name)))
    }

    /// Takes its parents away as long as they are empty, up to, not including, the root.
    pub(crate) fn remove_empty_parents(&self) {
        for tree in &self.trees {
            for parent in self.name.ancestors().skip(1) {
                if parent.as_os_str().is_empty() || fs::remove_dir(tree.at.join(parent)).is_err() {
                    break;
                }
            }
        }
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        let all = self.trees.iter().map(|t| t.at.join(&self.name));
        all.filter(|dir| dir.is_dir())
    }

    fn tree(&self, controller: &str) -> Option<&Tree> {
        self.trees.iter().find(|t| t.controls(controller))
    }

    fn read(&self, controller: &str, v1: &str, v2: &str) -> Option<String> {
        let tree = self.tree(controller)?;
        let file = if tree.v2 { v2 } else { v1 };
        fs::read_to_string(tree.at.join(&self.name).join(file)).ok()
    }
}

impl Tree {
    fn controls(&self, controller: &str) -> bool {
        self.controllers.iter().any(|c| c == controller)
    }
}

/// A line of `/proc/self/mountinfo`, if it is a tree (proc(5)).
fn tree(line: &str) -> Option<Tree> {
    let (mount, source) = line.split_once(" - ")?;
    let at = PathBuf::from(mount.split(' ').nth(4)?);
    let mut source = source.split(' ');
    match source.next()? {
        "cgroup" => Some(Tree {
            at,
            controllers: source.nth(1)?.split(',').map(str::to_owned).collect(),
            v2: false,
        }),
        "cgroup2" => {
            let offered = fs::read_to_string(at.join("cgroup.controllers")).unwrap_or_default();
            Some(Tree {
                at,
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

/// The number behind `name` in lines of `name number`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

fn members(dir: &Path, found: &mut Vec<i32>) {
    let procs = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    found.extend(procs.lines().filter_map(|l| l.parse::<i32>().ok()));
    for below in fs::read_dir(dir).into_iter().flatten().flatten() {
        if below.file_type().is_ok_and(|t| t.is_dir()) {
            members(&below.path(), found);
        }
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    for below in fs::read_dir(dir).into_iter().flatten().flatten() {
        if below.file_type().is_ok_and(|t| t.is_dir()) {
            remove(&below.path())?;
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

    /// Plain folders in place of the kernel's: files that it would make are made here.
    fn group(lines: &[(&str, &str, &str)], dir: &Path) -> Cgroup {
        let mut mounts = String::new();
        for (name, fstype, options) in lines {
            fs::create_dir_all(dir.join(name)).unwrap();
            let at = dir.join(name).display().to_string();
            mounts += &format!("1 2 0:3 / {at} rw,nosuid - {fstype} cgroup rw,{options}\n");
        }
        Cgroup::among(&mounts, "luthier-1/pod/c".into()).unwrap()
    }

    #[test]
    fn version_1_has_a_folder_in_each_tree() {
        let dir = tempfile::tempdir().unwrap();
        let trees = [
            ("cpu", "cgroup", "cpu"),
            ("memory", "cgroup", "memory"),
            ("pids", "cgroup", "pids"),
            ("systemd", "cgroup", "xattr,name=systemd"),
            ("unified", "cgroup2", "nsdelegate"),
        ];
        let group = group(&trees, dir.path());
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
    fn version_2_has_one_tree_and_hands_its_controllers_down() {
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
