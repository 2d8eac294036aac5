//! The mounted disks that hold `local` and `hostPath` PersistentVolumes.
//!
//! Without its disk a volume's path may still exist, as an empty directory in which a database would
//! start anew. So each such mount point has a file in `<root>/disks`, for later pods and boots. It is
//! named after the UID of the first volume there, or after a digest. A path without one is not known
//! to need a disk.
//!
//! The disk of a `hostPath`, and one inside a volume, is recorded for backups only: as in Kubernetes,
//! no pod waits for it.
//!
//! Every function blocks.

use super::record;
use luthier_env::{Right, Rights};
use luthier_fstree::{Mount, MountTable, entries};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
};

const DISKS: &str = "disks";
const NAME_BYTES: usize = 16;
/// The file systems in which no pod's files can be lost: views, such as those of a nested container
/// runtime, and read-only images.
const VIEWS: &[&str] = &[
    "autofs",
    "bpf",
    "cgroup",
    "cgroup2",
    "devpts",
    "devtmpfs",
    "erofs",
    "fuse.fuse-overlayfs",
    "iso9660",
    "mqueue",
    "nsfs",
    "overlay",
    "proc",
    "squashfs",
    "sysfs",
];

/// A kubelet's record of a disk that holds a PersistentVolume, or a part of one.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct VolumeDisk {
    /// The canonical mount point.
    pub point: PathBuf,
    /// The file that records it.
    #[serde(skip)]
    pub file: PathBuf,
    /// Whether pods also start and write without it, as on a `hostPath` or around an inner disk.
    #[serde(default)]
    pub is_optional_for_pods: bool,
}

/// Checks that the `local` volume at `path` is not the empty directory that an unmounted disk leaves.
///
/// A kubelet records in its [root directory](crate::Builder::root_dir) on which disks its pods have
/// had volumes. Call this before copying or deleting one. It blocks, and changes nothing.
///
/// # Errors
/// The disk is not mounted, or `path` cannot be read.
pub fn check_volume_disk(root_dir: &Path, path: &Path) -> io::Result<()> {
    let disks = VolumeDisk::of_local_volumes(root_dir)?;
    // Before the table is read, because this triggers an automount.
    if disks.is_empty() || !is_empty(path)? {
        return Ok(());
    }

    let path = fs::canonicalize(path)?;
    let table = MountTable::read()?;
    let Some(disk) = disks.iter().find(|disk| disk.is_missing_at(&path, &table)) else {
        return Ok(());
    };
    let remedy = if path.starts_with(&disk.point) {
        "is not mounted; mount it"
    } else {
        "is not mounted here; move that mount if the data directory was moved, or copy its files \
         if it was copied"
    };
    Err(io::Error::other(format!(
        "{} is empty, and its disk at {} {remedy}. To go on with an empty volume, remove {}",
        path.display(),
        disk.point.display(),
        disk.file.display()
    )))
}

/// Returns the disks that are recorded in a kubelet's [root directory](crate::Builder::root_dir).
/// It skips a damaged file, which holds up only the volume that it is named after.
///
/// # Errors
/// The records cannot be listed.
pub fn volume_disks(root_dir: &Path) -> io::Result<Vec<VolumeDisk>> {
    let mut files = entries(&root_dir.join(DISKS))?;
    files.retain(|file| !record::is_temporary(file));

    let mut disks = Vec::new();
    for file in files {
        match record::read_optional::<VolumeDisk>(&file) {
            Ok(found) => disks.extend(found.map(|disk| VolumeDisk { file, ..disk })),
            Err(e) => tracing::warn!("cannot read the record of a volume's disk: {e}"),
        }
    }
    Ok(disks)
}

/// Records the disks that are now mounted around and inside the PersistentVolume at `path`, in a
/// kubelet's [root directory](crate::Builder::root_dir). Neither path needs to exist yet.
///
/// A kubelet does so at each start of a pod, and may be running. A disk is forgotten when its
/// [file](VolumeDisk::file) is removed. It blocks.
///
/// # Errors
/// The mounts cannot be read, or a record cannot be written.
pub fn record_volume_disks(root_dir: &Path, path: &Path, is_host_path: bool) -> io::Result<()> {
    let existing = |path: &Path| path.ancestors().find_map(|outer| outer.canonicalize().ok());
    let (Some(root), Some(volume)) = (existing(root_dir), existing(path)) else {
        return Ok(());
    };
    let table = MountTable::read()?;
    let around = table.separate_disk(&volume, &root);
    let mut seen = BTreeSet::from_iter(around.map(|point| (point, is_host_path)));
    if path.exists() {
        let inner = inner_disks(&table, &volume, &root);
        seen.extend(inner.into_iter().map(|point| (point, true)));
    }
    if seen.is_empty() {
        return Ok(());
    }

    let known = volume_disks(root_dir)?;
    for (point, is_optional) in seen {
        let is_same =
            |disk: &VolumeDisk| disk.point == point && disk.is_optional_for_pods == is_optional;
        if let Some(point) = point.to_str().filter(|_| !known.iter().any(is_same)) {
            let disk = json!({"point": point, "is_optional_for_pods": is_optional});
            let hash = digest(&SHA256, disk.to_string().as_bytes());
            let name = luthier_env::hex(&hash.as_ref()[..NAME_BYTES]);
            write(root_dir, &name, &disk)?;
        }
    }
    Ok(())
}

/// Returns whether a mount can have files that a pod has written.
fn is_disk(mount: &Mount) -> bool {
    // ZFS mounts a snapshot for some minutes whenever it is read.
    let is_snapshot = mount.file_system == "zfs" && mount.source.to_string_lossy().contains('@');
    !is_snapshot && !VIEWS.contains(&mount.file_system.as_str())
}

/// Returns the mount points below a `volume`, apart from those of pods in the kubelet's `root`. Both
/// paths are canonical.
pub(super) fn inner_disks<'a>(
    table: &'a MountTable,
    volume: &'a Path,
    root: &Path,
) -> Vec<&'a Path> {
    // Such a volume shows the machine, and no backup has it.
    if root.starts_with(volume) {
        return Vec::new();
    }

    let twins = table.twins(root);
    let is_shown = |mount: &Mount| table.enclosing(&mount.point) == Some(mount);
    let disks = table
        .within(volume)
        .filter(|it| is_disk(it) && is_shown(it));
    let points = disks.map(|mount| mount.point.as_path());
    points
        .filter(|point| *point != volume && !twins.iter().any(|twin| point.starts_with(twin)))
        .collect()
}

/// Writes a record so that the kubelet's user has it, also after a backup under sudo.
fn write(root: &Path, name: &str, disk: &Value) -> io::Result<()> {
    let user = root.ancestors().find_map(|outer| outer.metadata().ok());
    let folder = root.join(DISKS);
    let file = folder.join(name);
    let created = [root, &folder].into_iter().filter(|path| !path.exists());
    let created = Vec::from_iter(created.chain([file.as_path()]));
    luthier_directory::create_folder(&folder)?;
    record::write(&file, disk)?;

    let rights = Rights::probe();
    if let Some(user) = user.filter(|user| user.uid() != 0 && rights.is_root()) {
        for path in created {
            lchown(path, Some(user.uid()), Some(user.gid()))
                .map_err(|error| rights.explain(Right::Owners, error))?;
        }
    }
    Ok(())
}

/// Checks the disk of the PersistentVolume `uid`, which a pod is about to get, and records it.
pub(super) fn check_and_record(root: &Path, uid: &str, path: &Path) -> io::Result<()> {
    let is_empty = is_empty(path)?;
    let path = fs::canonicalize(path)?;
    let table = MountTable::read()?;
    check_volume_disk(root, &path)?;

    // The root directory's own disk is there whenever the agent runs.
    let real_root = fs::canonicalize(root)?;
    let point = table.separate_disk(&path, &real_root);

    let own_file = root.join(DISKS).join(uid);
    if let Err(damage) = record::read_optional::<VolumeDisk>(&own_file) {
        if is_empty && point.is_none() {
            let path = path.display();
            let why = format!("{path} is empty; mount its disk. If it has none any more: {damage}");
            return Err(io::Error::other(why));
        }
        luthier_fstree::remove(&own_file)?;
    }

    let disks = VolumeDisk::of_local_volumes(root)?;
    let new_point = point.filter(|point| disks.iter().all(|disk| disk.point.as_path() != *point));
    for disk in &disks {
        // Files in the place of a disk were copied or restored there.
        let is_replaced = !is_empty && disk.is_missing_at(&path, &table);
        if is_replaced || (new_point.is_some() && disk.is_deleted(&table)) {
            luthier_fstree::remove(&disk.file)?;
        }
    }
    match new_point.and_then(Path::to_str) {
        Some(point) => write(root, uid, &json!({"point": point})),
        None => Ok(()),
    }
}

impl VolumeDisk {
    fn of_local_volumes(root: &Path) -> io::Result<Vec<Self>> {
        let mut disks = volume_disks(root)?;
        disks.retain(|disk| !disk.is_optional_for_pods);
        Ok(disks)
    }

    /// Returns whether the volume at the canonical `path` belongs on this disk, and is not on it.
    fn is_missing_at(&self, path: &Path, table: &MountTable) -> bool {
        // A provisioned volume has a unique name, which it keeps in a moved or copied directory.
        let name = path.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b"pvc-") && self.point.ends_with(name) {
            return table.at(path).is_none();
        }
        path.starts_with(&self.point) && !table.is_on_disk(path, &self.point)
    }

    /// Returns whether the mount point was removed. One that left with its parent may have moved.
    fn is_deleted(&self, table: &MountTable) -> bool {
        table.at(&self.point).is_none()
            && fs::exists(&self.point).is_ok_and(|exists| !exists)
            && self.point.parent().is_some_and(Path::exists)
    }
}

/// Returns whether a directory is known to be empty. An agent without root cannot list every one.
pub(super) fn is_empty(directory: &Path) -> io::Result<bool> {
    use io::ErrorKind::{NotADirectory, PermissionDenied};

    match fs::read_dir(directory) {
        Err(e) if matches!(e.kind(), NotADirectory | PermissionDenied) => Ok(false),
        other => Ok(other?.next().is_none()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    /// Returns a root directory, and its record of a disk at the relative path `point`.
    fn root_with_disk(point: &str) -> (TempDir, PathBuf) {
        let root = TempDir::new().unwrap();
        let file = root.path().join("disks/uid");
        let point = root.path().canonicalize().unwrap().join(point);
        record::write(&file, &json!({"point": point})).unwrap();
        (root, file)
    }

    fn set_up(root: &TempDir, uid: &str, volume: &str) -> Result<(), String> {
        let path = root.path().join(volume);
        fs::create_dir_all(&path).unwrap();
        check_and_record(root.path(), uid, &path).map_err(|e| e.to_string())
    }

    #[test]
    fn empty_directory_in_the_place_of_a_disk_is_refused_until_it_has_files() {
        for (point, volume, remedy) in [
            ("disk", "disk", "mount it"),
            ("disk", "disk/data", "mount it"),
            ("old/pvc-1", "new/pvc-1", "copy its files"),
        ] {
            let (root, file) = root_with_disk(point);
            set_up(&root, "other", "elsewhere/disk").unwrap();
            let error = set_up(&root, "uid", volume).unwrap_err();
            assert!(error.contains(remedy), "{error}");
            assert!(error.ends_with(file.to_str().unwrap()), "{error}");

            fs::write(root.path().join(volume).join("restored"), "").unwrap();
            set_up(&root, "uid", volume).unwrap();
            assert!(!file.exists());
        }
    }

    #[test]
    fn absent_disk_of_a_host_path_holds_up_no_volume() {
        let (root, file) = root_with_disk("disk");
        let point = root.path().canonicalize().unwrap().join("disk");
        record::write(
            &file,
            &json!({"point": point, "is_optional_for_pods": true}),
        )
        .unwrap();

        set_up(&root, "other", "disk/local").unwrap();

        assert!(file.exists());
    }

    #[test]
    fn inner_disks_are_the_visible_ones_that_hold_files_and_are_not_the_kubelets() {
        let table = MountTable::parse(
            b"1 0 8:1 / / rw shared:1 - ext4 sda rw
2 1 8:2 / /v rw - ext4 sdb rw
3 2 8:3 / /v/wal rw - xfs sdc rw
4 2 0:4 / /v/docker/merged rw - overlay overlay rw
5 2 8:5 / /v/logs/covered rw - ext4 sdd rw
6 2 0:6 / /v/logs rw - tmpfs none rw
7 2 8:1 /data/agent /v/kubelet rw shared:1 - ext4 sda rw
8 7 0:8 / /v/kubelet/pods/1/secret rw - tmpfs none rw
9 2 0:9 / /v/.zfs/snapshot/daily ro - zfs tank/v@daily ro
10 2 7:0 / /v/installer ro - iso9660 /dev/loop0 ro
",
        );
        let inside = |volume| inner_disks(&table, Path::new(volume), Path::new("/data/agent"));

        assert_eq!(inside("/v"), ["/v/wal", "/v/logs"].map(Path::new));
        assert!(inside("/").is_empty());
    }

    #[test]
    fn damaged_record_holds_up_only_its_own_volume() {
        let (root, file) = root_with_disk("disk");
        fs::write(file, "damaged").unwrap();

        set_up(&root, "other", "elsewhere").unwrap();
        let error = set_up(&root, "uid", "disk").unwrap_err();
        assert!(error.contains("mount its disk"), "{error}");
    }

    #[test]
    fn new_disk_is_recorded_once_and_a_deleted_mount_point_is_forgotten() {
        let (root, _) = root_with_disk("deleted");
        for uid in ["first", "second"] {
            check_and_record(root.path(), uid, Path::new("/proc")).unwrap();
        }

        let disks = volume_disks(root.path()).unwrap();
        let points = Vec::from_iter(disks.into_iter().map(|disk| disk.point));
        assert_eq!(points, [Path::new("/proc")]);
    }
}
