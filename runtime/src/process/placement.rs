//! The cgroups of a runtime's shims and pods, and the spawner that starts shims there.
//!
//! | machine | shims | pods |
//! |---|---|---|
//! | systemd and cgroup v2 | `luthier-<id>.scope/shims` | `luthier-<id>.scope/pods` |
//! | any other | `luthier-<id>-shims` | `luthier-<id>` |
//!
//! systemd delegates the scope, and so changes nothing below it. The scope lasts as long as the
//! spawner or a shim runs. In a user namespace the names are those of the second row, inside the
//! cgroup that is delegated to the node's user.

use crate::{
    Feature, Resources,
    cgroup::{Cgroup, relative_path, systemd},
    marker,
    shim::{ShimProgram, Spawner},
};
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Mutex,
};

/// The owner of a runtime's spawner and of the cgroups above its pods. Its methods block.
#[derive(Debug)]
pub(super) struct Placement {
    program: ShimProgram,
    run_dir: PathBuf,
    /// The root of the machine's cgroups.
    machine: Option<Cgroup>,
    /// `None` if this process cannot create cgroups.
    layout: Option<Layout>,
    spawner: Mutex<Option<Spawner>>,
    /// The settings of the groups above pods. These groups are kept while they are empty.
    parents: Mutex<BTreeMap<PathBuf, Resources>>,
}

#[derive(Debug)]
struct Layout {
    scope: Option<String>,
    shims: Cgroup,
    pods: Cgroup,
}

impl Placement {
    /// Chooses the cgroups, and returns the limits that they offer or the reason why there are
    /// none.
    pub(super) fn open(
        program: ShimProgram,
        run_dir: &Path,
    ) -> (Self, io::Result<BTreeSet<Feature>>) {
        let mut this = Self {
            program,
            run_dir: run_dir.to_owned(),
            machine: Cgroup::find(""),
            layout: None,
            spawner: Mutex::default(),
            parents: Mutex::default(),
        };
        let Some(machine) = this.machine.clone() else {
            return (
                this,
                Err(io::Error::other("no cgroup hierarchy is mounted")),
            );
        };
        if can_delegate(&machine) {
            let layout = this.layout.insert(Layout::delegated(&machine, run_dir));
            let pods = layout.pods.clone();
            match this.with_spawner(|spawner| spawner.map(|_| pods.probe()).transpose()) {
                Ok(Some(limits)) => return (this, Ok(limits)),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, "the cgroups of pods are not delegated by systemd");
                }
            }
        }
        let layout = Layout::plain(&machine, run_dir);
        let limits = layout.pods.probe();
        this.layout = limits.is_ok().then_some(layout);
        (this, limits)
    }

    /// Returns the cgroup with this recorded name, or `None` for the empty name.
    pub(super) fn cgroup(&self, name: &Path) -> Option<Cgroup> {
        let machine = self.machine.as_ref()?;
        (!name.as_os_str().is_empty()).then(|| machine.child(name))
    }

    /// Returns the name of a new sandbox's cgroup, which is empty without cgroups.
    pub(super) fn sandbox_group(&self, parent: &str, id: &str) -> PathBuf {
        let name = |layout: &Layout| layout.pods.name().join(relative_path(parent)).join(id);
        self.layout.as_ref().map(name).unwrap_or_default()
    }

    /// Starts a shim that serves `listener` for the sandbox `id`.
    pub(super) fn start_shim(&self, id: &str, listener: OwnedFd) -> io::Result<()> {
        self.with_spawner(|spawner| match spawner {
            Some(spawner) => spawner.fork(id, listener),
            None => self
                .program
                .start(&self.run_dir.join(id), listener)
                .and_then(|()| self.move_stray_shims()),
        })
    }

    /// Moves the shims that are in the agent's cgroup, where earlier releases left them.
    pub(super) fn move_stray_shims(&self) -> io::Result<()> {
        let Some(layout) = &self.layout else {
            return Ok(());
        };
        let own = fs::read("/proc/self/cgroup")?;
        let is_stray =
            |pid: &i32| fs::read(format!("/proc/{pid}/cgroup")).is_ok_and(|its| its == own);
        let mut stray = marker::shims(&self.run_dir).into_iter().filter(is_stray);
        stray.try_for_each(|pid| layout.shims.take_over(pid))
    }

    /// Creates a group above pods if it is missing, and sets `resources`.
    pub(super) fn update_parent(&self, parent: &str, resources: &Resources) -> io::Result<()> {
        let layout = self.layout.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        if layout.scope.is_some() {
            self.with_spawner(|_| Ok(()))?;
        }
        let (parent, mut parents) = (relative_path(parent), lock(&self.parents));
        layout.apply(&parent, resources)?;
        parents.entry(parent).or_default().merge(resources);
        Ok(())
    }

    /// Removes a sandbox's cgroup, and the empty groups above it that have no settings.
    pub(super) fn remove(&self, group: &Cgroup) -> io::Result<()> {
        group.remove()?;
        let parents = lock(&self.parents);
        group.remove_empty_parents(|name| {
            let below = self
                .layout
                .as_ref()
                .and_then(|layout| name.strip_prefix(layout.pods.name()).ok());
            below.is_some_and(|below| parents.keys().any(|kept| kept.starts_with(below)))
        });
        Ok(())
    }

    /// Calls `f` with a running spawner, or with `None` if the program cannot be one.
    fn with_spawner<T>(
        &self,
        f: impl FnOnce(Option<&mut Spawner>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut spawner = lock(&self.spawner);
        if !spawner.as_mut().is_some_and(Spawner::is_running) {
            let new = self.program.start_spawner(&self.run_dir)?;
            if let (Some(new), Some(layout)) = (&new, &self.layout) {
                layout.place(new.pid(), &lock(&self.parents)).map_err(|e| {
                    let name = layout.shims.name().display();
                    io::Error::other(format!("move the shims to the cgroup {name}: {e}"))
                })?;
            }
            *spawner = new;
        }
        // After a timeout, a late reply would be taken for that of the next request
        f(spawner.as_mut()).inspect_err(|_| *spawner = None)
    }
}

impl Drop for Placement {
    fn drop(&mut self) {
        let was_used = lock(&self.spawner).take().is_some() || !lock(&self.parents).is_empty();
        // The first removal fails while a shim runs. `purge` removes what remains.
        if let Some(layout) = self.layout.as_ref().filter(|_| was_used) {
            let _ = layout.shims.remove().and_then(|()| layout.pods.remove());
        }
    }
}

impl Layout {
    fn plain(machine: &Cgroup, run_dir: &Path) -> Self {
        let id = run_dir.file_name().unwrap_or_default().display();
        Self {
            scope: None,
            shims: machine.child(format!("luthier-{id}-shims")),
            pods: machine.child(format!("luthier-{id}")),
        }
    }

    fn delegated(machine: &Cgroup, run_dir: &Path) -> Self {
        let scope = scope_name(run_dir);
        Self {
            shims: machine.child(&scope).child("shims"),
            pods: machine.child(&scope).child("pods"),
            scope: Some(scope),
        }
    }

    /// Moves a spawner to the shims' cgroup. If that takes a new scope, restores `parents` in it.
    fn place(&self, pid: i32, parents: &BTreeMap<PathBuf, Resources>) -> io::Result<()> {
        let moved = self.shims.take_over(pid);
        // The state is read after the move, because a scope without processes ends at any moment
        let is_missing = |scope: &&String| moved.is_err() || !systemd::is_active(scope);
        let Some(scope) = self.scope.as_ref().filter(is_missing) else {
            return moved;
        };
        systemd::start_scope(scope, || self.shims.take_over(pid))?;
        parents
            .iter()
            .try_for_each(|(parent, resources)| self.apply(parent, resources))
    }

    fn apply(&self, parent: &Path, resources: &Resources) -> io::Result<()> {
        let group = self.pods.child(parent);
        group.create()?;
        group.limit(resources)?;
        match &self.scope {
            // It is the scope that competes with `system.slice` for CPU time
            Some(scope) if parent.as_os_str().is_empty() => {
                let weight = Resources {
                    cpu_shares: resources.cpu_shares,
                    ..Resources::default()
                };
                systemd::set_properties(scope, &weight, true)
            }
            _ => Ok(()),
        }
    }
}

/// Moves a process out of the agent's cgroup, into the top cgroup or the scope called `name`.
pub(super) fn place_apart(name: &str, pid: i32) -> io::Result<()> {
    let Some(machine) = Cgroup::find("") else {
        return Ok(());
    };
    let scope = can_delegate(&machine).then(|| format!("{name}.scope"));
    let group = match &scope {
        Some(scope) => machine.child(scope).child("main"),
        None => machine.child(name),
    };
    let layout = Layout {
        scope,
        shims: group.clone(),
        pods: group,
    };
    layout.place(pid, &BTreeMap::new())
}

/// Returns the top cgroups that a runtime with this run directory may have created.
pub(super) fn all_groups(run_dir: &Path) -> Vec<Cgroup> {
    let groups = |machine: Cgroup| {
        let layouts = [Layout::plain, Layout::delegated].map(|new| new(&machine, run_dir));
        layouts
            .into_iter()
            .flat_map(|layout| [layout.shims, layout.pods])
            .collect()
    };
    Cgroup::find("").map(groups).unwrap_or_default()
}

/// Ends the scope of a run directory, if there is one.
pub(super) fn remove_scope(run_dir: &Path) -> io::Result<()> {
    if Cgroup::find("").is_some_and(|machine| can_delegate(&machine)) {
        systemd::remove(&scope_name(run_dir))
    } else {
        Ok(())
    }
}

fn can_delegate(machine: &Cgroup) -> bool {
    machine.is_unified() && systemd::is_at_our_command()
}

fn scope_name(run_dir: &Path) -> String {
    let id = run_dir.file_name().unwrap_or_default().to_string_lossy();
    format!("luthier-{}.scope", systemd::escape(&id))
}
