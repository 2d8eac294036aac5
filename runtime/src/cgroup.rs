//! Cgroups v1, v2 and hybrid: limits, member processes and resource usage.
//!
//! [`Cgroup`] is one group. [`PodCgroups`] manages the groups of pods and QoS classes for a runtime
//! whose daemon creates those of containers. Functions that access a group block.

mod accounting;
mod delegation;
mod descendants;
mod limits;
mod pods;
pub(crate) mod systemd;

pub use limits::page_size_name;
pub use pods::{CgroupDriver, PodCgroups};

use crate::MappedIds;
use descendants::{children, members, remove};
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

#[allow(deprecated)]
pub use crate::compat::cgroup::Group;

const MAX_CREATE_ATTEMPTS: u32 = 8;
/// The waits for exiting tasks to leave a cgroup. On a busy machine, they queue for a processor.
const EXIT_PAUSES_MILLIS: [u64; 7] = [1, 4, 15, 30, 100, 250, 600];
/// The controllers that are used for limits or accounting.
const CONTROLLERS: [&str; 6] = ["cpu", "cpuacct", "hugetlb", "io", "memory", "pids"];

/// A mounted cgroup hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    /// The mount point of its root, or the directory of a delegated cgroup.
    mount_point: PathBuf,
    /// The attached controllers (v1), or those available at the root (v2).
    controllers: Vec<String>,
    v2: bool,
}

/// A cgroup, which has the same path in each hierarchy of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    hierarchies: Arc<[Hierarchy]>,
    name: PathBuf,
}

impl Cgroup {
    /// Returns a handle to the cgroup `name`, which need not exist. Returns `None` if no cgroup
    /// hierarchy is mounted. It reads the mount table, which [`child`](Self::child) does not.
    ///
    /// For the root of a user namespace, the only hierarchy is the part of cgroup v2 that is
    /// delegated to it: the highest cgroup above this process that it may write to.
    pub fn find(name: impl Into<PathBuf>) -> Option<Self> {
        if MappedIds::of_namespace_root().is_some() {
            return Some(Self {
                hierarchies: Arc::new([delegation::find()?]),
                name: name.into(),
            });
        }
        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        Self::from_mountinfo(&String::from_utf8_lossy(&mounts), name.into())
    }

    fn from_mountinfo(mountinfo: &str, name: PathBuf) -> Option<Self> {
        let mut all: Vec<_> = mountinfo.lines().filter_map(hierarchy).collect();
        // A mount elsewhere may show only a subtree, such as a container's
        let is_standard = |h: &Hierarchy| h.mount_point.starts_with("/sys/fs/cgroup");
        if all.iter().any(is_standard) {
            all.retain(is_standard);
        }
        (!all.is_empty()).then(|| Self {
            hierarchies: all.into(),
            name,
        })
    }

    /// Returns whether the machine has cgroup v2 alone.
    pub(crate) fn is_unified(&self) -> bool {
        self.hierarchies.iter().all(|hierarchy| hierarchy.v2)
    }

    /// Returns the mount point of the hierarchy that has `controller`, such as `memory`.
    pub fn mount_point_of(&self, controller: &str) -> Option<&Path> {
        Some(&self.hierarchy(controller)?.mount_point)
    }

    /// Returns the directory of cgroup v2 to which [`name`](Self::name) is relative.
    pub fn unified_root(&self) -> Option<&Path> {
        let unified = self.hierarchies.iter().find(|hierarchy| hierarchy.v2);
        Some(&unified?.mount_point)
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
        for hierarchy in self.hierarchies.iter().filter(|h| h.is_used()) {
            let mut dir = hierarchy.mount_point.clone();
            for part in &self.name {
                if hierarchy.v2 {
                    hierarchy.enable_controllers(&dir)?;
                }
                dir.push(part);
                create_searchable(&dir)?;
            }
        }
        Ok(())
    }

    /// Moves `pid` into the cgroup, also in the hierarchy by which systemd tracks services on
    /// cgroup v1. Creates the cgroup if its parent exists, and enables no controller.
    pub(crate) fn take_over(&self, pid: i32) -> io::Result<()> {
        for hierarchy in self.hierarchies.iter() {
            if hierarchy.is_used() || hierarchy.controls("name=systemd") {
                create_searchable(&hierarchy.mount_point.join(&self.name))?;
            }
        }
        self.join(pid)
    }

    /// Returns the directory in the hierarchy that has `controller`, and whether that is cgroup v2.
    fn directory(&self, controller: &str) -> io::Result<(PathBuf, bool)> {
        let missing = || {
            io::Error::new(
                io::ErrorKind::Unsupported,
                format!("no cgroup has the {controller} controller"),
            )
        };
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

    /// Moves the caller into the cgroup, or into the descendant that has the process `member` if
    /// the cgroup takes no processes. A cgroup v2 takes none once it has passed controllers on, as
    /// systemd or Docker in a container make it do.
    pub fn join_beside(&self, member: i32) -> io::Result<()> {
        for dir in self.dirs() {
            let busy = match set(&dir, "cgroup.procs", 0) {
                Err(e) if e.kind() == io::ErrorKind::ResourceBusy => e,
                other => {
                    other?;
                    continue;
                }
            };

            let groups = fs::read_to_string(format!("/proc/{member}/cgroup"))?;
            let unified = groups.lines().find_map(|line| line.strip_prefix("0::/"));
            // The path of a delegated cgroup comes before the name
            let name = format!("{}/", self.name.display());
            let below = unified.and_then(|path| Some(path.split_once(&name)?.1));
            set(&dir.join(below.ok_or(busy)?), "cgroup.procs", 0)?;
        }
        Ok(())
    }

    /// Kills all processes in the cgroup and its descendants at once, so that none escapes by
    /// forking. Does nothing without cgroup v2 and Linux 5.14.
    pub(crate) fn kill(&self) -> io::Result<()> {
        let mut able = self.dirs().filter(|dir| dir.join("cgroup.kill").exists());
        able.try_for_each(|dir| set(&dir, "cgroup.kill", 1))
    }

    /// Returns the PIDs of all processes in the cgroup and its descendants. With cgroup v2, a 0
    /// stands for those outside the caller's PID namespace.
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
    pub fn oom_kills(&self) -> u64 {
        self.read("memory", "memory.oom_control", "memory.events")
            .and_then(|text| field(&text, "oom_kill"))
            .unwrap_or(0)
    }

    /// Removes the cgroup and its descendants. Fails while they contain processes.
    pub fn remove(&self) -> io::Result<()> {
        self.hierarchies
            .iter()
            .try_for_each(|hierarchy| remove(&hierarchy.mount_point.join(&self.name)))
    }

    /// Removes the empty ancestors of the cgroup, up to the root or the first that `is_kept`.
    pub(crate) fn remove_empty_parents(&self, is_kept: impl Fn(&Path) -> bool) {
        for hierarchy in self.hierarchies.iter() {
            for parent in self.name.ancestors().skip(1) {
                if parent.as_os_str().is_empty()
                    || is_kept(parent)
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
    fn unified(mount_point: PathBuf) -> Self {
        let offered =
            fs::read_to_string(mount_point.join("cgroup.controllers")).unwrap_or_default();
        Self {
            mount_point,
            controllers: offered.split_whitespace().map(str::to_owned).collect(),
            v2: true,
        }
    }

    fn controls(&self, controller: &str) -> bool {
        self.controllers.iter().any(|c| c == controller)
    }

    fn is_used(&self) -> bool {
        self.v2 || CONTROLLERS.iter().any(|c| self.controls(c))
    }

    /// Gives the children of the cgroup v2 in `dir` their controllers.
    fn enable_controllers(&self, dir: &Path) -> io::Result<()> {
        // Even a write that changes nothing waits for all removed descendants to be released
        let enabled = fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap_or_default();
        let is_missing =
            |c: &&str| self.controls(c) && !enabled.split_whitespace().any(|e| e == *c);
        let mut pauses = EXIT_PAUSES_MILLIS.map(Duration::from_millis).into_iter();
        for controller in CONTROLLERS.into_iter().filter(is_missing) {
            let enable = || set(dir, "cgroup.subtree_control", format!("+{controller}"));
            // The machine's root has no such file, but that of a container or a delegation has
            let result = if dir == self.mount_point && dir.join("cgroup.type").exists() {
                when_evacuated(dir, &mut pauses, enable)?
            } else {
                enable()
            };
            if let Err(error) = result {
                // Its limits are then missing from `enforceable`, and setting one fails
                tracing::debug!(cgroup = %dir.display(), %error, "cannot enable a controller");
            }
        }
        Ok(())
    }
}

/// Evacuates the cgroup v2 in `dir`, and returns the result of `write`, which needs it empty.
///
/// A task that is exiting cannot be moved, and counts until the kernel has finished with it, even
/// after its parent has reaped it. No event reports that, so `write` is repeated after each pause.
#[expect(clippy::disallowed_methods, reason = "it waits for the kernel")]
fn when_evacuated(
    dir: &Path,
    pauses: &mut impl Iterator<Item = Duration>,
    write: impl Fn() -> io::Result<()>,
) -> io::Result<io::Result<()>> {
    loop {
        evacuate(dir)?;
        let result = write();
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::ResourceBusy
            && let Some(pause) = pauses.next()
        {
            std::thread::sleep(pause);
        } else {
            return Ok(result);
        }
    }
}

/// Moves the processes of the cgroup v2 in `dir` to its child `init`, because a cgroup with
/// processes cannot pass controllers on.
fn evacuate(dir: &Path) -> io::Result<()> {
    let init = dir.join("init");
    // A process may fork while the others are moved
    for _ in 0..MAX_CREATE_ATTEMPTS {
        for pid in fs::read_to_string(dir.join("cgroup.procs"))?.lines() {
            create_searchable(&init)?;
            match fs::write(init.join("cgroup.procs"), pid) {
                Err(e) if e.raw_os_error() == Some(nix::libc::ESRCH) => {}
                other => other?,
            }
        }
    }
    Ok(())
}

/// Returns `path` without its root, `.` and `..` components, so that it cannot escape a parent.
pub(crate) fn relative_path(path: &str) -> PathBuf {
    let parts = Path::new(path).components();
    parts
        .filter(|part| matches!(part, Component::Normal(_)))
        .collect()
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
        "cgroup2" => Some(Hierarchy::unified(mount_point)),
        _ => None,
    }
}

fn set(dir: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let value = value.to_string();
    fs::write(dir.join(file), &value)
        .map_err(|e| io::Error::new(e.kind(), format!("write {value} to {file}: {e}")))
}

/// Returns the value of `name` in a flat-keyed file, whose lines are `name value`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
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
mod tests;
