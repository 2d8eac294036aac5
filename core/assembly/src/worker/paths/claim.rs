//! Taking the paths below a `/var`, and giving them back.

use super::{
    KUBELET_DIR, mounts,
    record::{self, Record, RecordFile},
};
use crate::{
    DataDir,
    terms::{PURGE_OTHER_NODE, REMOVE_STANDARD_PATHS},
};
use luthier_env::{Env, MissingRight, Right, Rights};
use luthier_fstree::{Event, MountTable, Next};
use std::{
    fmt,
    fs::{self, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// The longest wait for a process that has locked the record without being its holder.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_PERIOD: Duration = Duration::from_millis(20);

/// One of the paths, and the directory that appears there.
pub(super) struct Place {
    /// Relative to `/var`.
    pub(super) path: &'static str,
    /// Relative to the kubelet's root directory.
    pub(super) source: &'static str,
    /// The data directory's mode no longer protects the source, so its own has to.
    mode: u32,
    /// A pod's read-only mount of `/var/log` leaves the mounts in it writable, unless they are
    /// read-only themselves. The node writes through the data directory.
    is_read_only: bool,
}

pub(super) const ROOT: Place = Place {
    path: "lib/kubelet",
    source: "",
    mode: 0o700,
    is_read_only: false,
};
pub(super) const LOGS: Place = Place {
    path: "log/pods",
    source: "logs",
    mode: 0o750,
    is_read_only: true,
};
pub(super) const LINKS: Place = Place {
    path: "log/containers",
    source: "container-logs",
    mode: 0o750,
    is_read_only: true,
};
pub(super) const PLACES: [Place; 3] = [ROOT, LOGS, LINKS];

/// The paths of a running node. Dropping it gives them back, unless the node has pods.
#[derive(Debug)]
pub(crate) struct Held {
    pub(super) var: PathBuf,
    pub(super) root: PathBuf,
    file: RecordFile,
    record: Record,
}

/// The reason why a node cannot take the paths.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// The node with this data directory has them.
    OtherNode(PathBuf),
    /// This path is not a directory, or has files or mounts in it.
    Occupied(PathBuf),
    /// This process may not mount.
    Denied(MissingRight),
    Failed(io::Error),
}

pub(super) async fn take(env: &Env, var: &Path, data: &DataDir) -> Result<Held, Obstacle> {
    let file = lock(env, var, data).await?;
    let mut record = match file.read()? {
        Some(other) if other.id != data.id() && holder_has_pods(var, &other) => {
            return Err(Obstacle::OtherNode(other.data_dir));
        }
        // This node inherits an earlier holder's changes, and undoes them with its own.
        earlier => earlier.unwrap_or_default(),
    };
    record.id = data.id().to_owned();
    record.data_dir = data.path().to_owned();

    let root = data.join(KUBELET_DIR);
    if let Err(obstacle) = mount_all(var, &root, &file, &mut record) {
        give_back(var, &file, &record)?;
        return Err(obstacle);
    }
    Ok(Held {
        var: var.to_owned(),
        root,
        file,
        record,
    })
}

pub(super) async fn release_in(env: &Env, var: &Path, data: &DataDir) -> Result<(), Obstacle> {
    // A node that is killed before it has written its record leaves one without a holder.
    let is_own = |record: &Option<Record>| record.as_ref().is_none_or(|r| r.id == data.id());
    if !record::peek(var).is_ok_and(|record| is_own(&record)) {
        return Ok(());
    }

    let file = match lock(env, var, data).await {
        Err(Obstacle::OtherNode(other)) if other != data.path() => return Ok(()),
        locked => locked?,
    };
    let record = file.read()?;
    if is_own(&record) {
        give_back(var, &file, &record.unwrap_or_default())?;
    }
    Ok(())
}

/// Locks the record. The holder keeps the lock for as long as it runs, and others for a moment.
async fn lock(env: &Env, var: &Path, data: &DataDir) -> Result<RecordFile, Obstacle> {
    let deadline = env.now() + LOCK_TIMEOUT;
    loop {
        if let Some(file) = RecordFile::try_lock(var)? {
            return Ok(file);
        }

        let is_late = env.now() >= deadline;
        match record::peek(var) {
            Ok(Some(holder)) if holder.id != data.id() || is_late => {
                return Err(Obstacle::OtherNode(holder.data_dir));
            }
            _ if is_late => {
                let why = format!("another process has locked {}", record::path(var).display());
                return Err(io::Error::other(why).into());
            }
            _ => env.sleep(LOCK_POLL_PERIOD).await,
        }
    }
}

/// Returns whether the stopped node that the record names has pods to return to.
fn holder_has_pods(var: &Path, record: &Record) -> bool {
    // The mount follows a data directory that was moved. After a reboot there is only its path.
    if is_bound(var, record, &ROOT) && has_pods(&var.join(ROOT.path)) {
        return true;
    }
    let id = fs::read_to_string(record.data_dir.join("id"));
    id.is_ok_and(|id| id.trim() == record.id) && has_pods(&record.data_dir.join(KUBELET_DIR))
}

fn has_pods(root: &Path) -> bool {
    // `rm -r` leaves the directories of pods that have mounts, and removes the agent's identity.
    root.join("agent-id").exists() && is_empty(&root.join("pods")).is_ok_and(|empty| !empty)
}

/// Mounts what is not mounted yet. Each change is recorded first, so `record` can undo it.
fn mount_all(
    var: &Path,
    root: &Path,
    file: &RecordFile,
    record: &mut Record,
) -> Result<(), Obstacle> {
    let mut missing = Vec::new();
    for place in &PLACES {
        let source = root.join(place.source);
        let target = var.join(place.path);
        fs::create_dir_all(&source)
            .and_then(|()| fs::set_permissions(&source, Permissions::from_mode(place.mode)))
            .map_err(named("prepare", &source))?;
        let wanted = identity(&fs::metadata(&source)?);
        if is_bound(var, record, place) {
            if record.bound.get(place.path) == Some(&wanted) {
                continue;
            }
            mounts::detach(&target).map_err(named("unmount", &target))?;
        }

        record.bound.remove(place.path);
        match fs::symlink_metadata(&target) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                record.created.insert(place.path.to_owned());
            }
            Err(e) => return Err(named("read", &target)(e).into()),
            // A directory that is the source itself is the administrator's arrangement.
            Ok(found) if found.is_dir() && identity(&found) != wanted && is_vacant(&target)? => {}
            Ok(_) => return Err(Obstacle::Occupied(target)),
        }
        record.bound.insert(place.path.to_owned(), wanted);
        missing.push((source, target));
    }
    file.write(record)?;

    share(root, file, record)?;
    for (source, target) in missing {
        fs::create_dir_all(&target)
            .and_then(|()| mounts::bind(&source, &target))
            .map_err(named("mount", &target))?;
    }

    // This includes earlier mounts, because a node may have been killed before it got here.
    for place in PLACES.iter().filter(|place| place.is_read_only) {
        let target = var.join(place.path);
        mounts::make_read_only(&target).map_err(named("protect", &target))?;
    }
    Ok(())
}

/// Makes the mounts that hold the kubelet's volumes shared, as systemd makes all. Then what a
/// driver mounts below `/var/lib/kubelet` appears in the data directory, and the reverse.
///
/// A bind mount of `root` on itself would do that too, but would cover the mounts of running pods,
/// whose directories could then not be removed.
fn share(root: &Path, file: &RecordFile, record: &mut Record) -> io::Result<()> {
    let enclosing = |path: &Path| {
        let mount = MountTable::read()?.enclosing(path).cloned();
        mount.ok_or_else(|| io::Error::other(format!("no mount holds {}", path.display())))
    };

    // The last two may be on disks of their own.
    for name in ["", "pods", "plugins"] {
        let Ok(path) = root.join(name).canonicalize() else {
            continue;
        };
        let mount = enclosing(&path)?;
        if mount.peer_group.is_none() {
            mounts::make_shared(&mount.point).map_err(named("share the mount", &mount.point))?;
            let group = enclosing(&path)?.peer_group;
            record
                .shared
                .extend(group.map(|group| (mount.point, group)));
            file.write(record)?;
        }
    }
    Ok(())
}

/// Undoes what `record` lists, and removes it. No file of a pod is deleted.
fn give_back(var: &Path, file: &RecordFile, record: &Record) -> io::Result<()> {
    for place in &PLACES {
        let target = var.join(place.path);
        if is_bound(var, record, place) {
            mounts::detach(&target)
                .map_err(|error| Rights::probe().explain(Right::Mounts, error))
                .map_err(named("unmount", &target))?;
        }
        if record.created.contains(place.path)
            && let Err(error) = fs::remove_dir(&target)
        {
            // Another program may have begun to use it after a reboot.
            debug!("{} is not removed: {error}", target.display());
        }
    }

    let table = MountTable::read()?;
    for (point, group) in &record.shared {
        let mount = table.enclosing(point);
        if mount.is_some_and(|m| m.point == *point && m.peer_group == Some(*group)) {
            mounts::unshare(point).map_err(named("stop sharing the mount", point))?;
        }
    }
    file.remove()
}

/// Returns whether a path shows the directory that the record's holder has mounted there.
fn is_bound(var: &Path, record: &Record, place: &Place) -> bool {
    let found = fs::symlink_metadata(var.join(place.path));
    found.is_ok_and(|found| record.bound.get(place.path) == Some(&identity(&found)))
}

pub(super) fn identity(file: &fs::Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// Returns whether a mount on `directory` would hide nothing but empty directories. `kubeadm reset`
/// leaves some, as does a `hostPath` of type `DirectoryOrCreate` on a node without the paths.
fn is_vacant(directory: &Path) -> io::Result<bool> {
    if is_empty(directory)? {
        return Ok(true);
    }

    // A walk enters no mount, and so would take one for an empty directory.
    let real = directory.canonicalize()?;
    let table = MountTable::read()?;
    if table.mounts().iter().any(|m| m.point.starts_with(&real)) {
        return Ok(false);
    }

    let mut has_only_directories = true;
    luthier_fstree::walk(directory, |event| match event {
        Event::Found(entry) | Event::Left(entry) if entry.is_dir() => Ok(Next::Continue),
        _ => {
            has_only_directories = false;
            Ok(Next::Stop)
        }
    })?;
    Ok(has_only_directories)
}

pub(super) fn is_empty(directory: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(directory)?.next().is_none())
}

pub(super) fn named(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let path = path.to_owned();
    move |e| io::Error::new(e.kind(), format!("cannot {action} {}: {e}", path.display()))
}

impl Drop for Held {
    fn drop(&mut self) {
        if !has_pods(&self.root)
            && let Err(error) = give_back(&self.var, &self.file, &self.record)
        {
            warn!("{error}");
        }
    }
}

impl Obstacle {
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::OtherNode(_) => "HeldByAnotherNode",
            Self::Occupied(_) => "NotEmpty",
            Self::Denied(_) | Self::Failed(_) => "CannotMount",
        }
    }

    pub(super) fn message(&self) -> String {
        let remedy: &str = match self {
            Self::OtherNode(_) => &format!("If it is no longer needed, {PURGE_OTHER_NODE}"),
            Self::Occupied(_) => "Move that away if no other kubelet uses it",
            Self::Denied(_) => "Grant that",
            Self::Failed(_) => "Remove that cause",
        };
        format!(
            "this node does not use /var/lib/kubelet, /var/log/pods and /var/log/containers, so \
             storage drivers, device plugins and log collectors do not find its files: {self}. \
             {remedy} and restart this node, or {REMOVE_STANDARD_PATHS}"
        )
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherNode(data) => write!(f, "the node in {} has them", data.display()),
            Self::Denied(missing) => write!(f, "mounting them requires {missing}"),
            Self::Occupied(path) => {
                write!(f, "{} has files or mounts, or is a link", path.display())
            }
            Self::Failed(error) => write!(f, "{error}"),
        }
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}
