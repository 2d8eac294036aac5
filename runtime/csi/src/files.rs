//! The files that record what may be staged or published, and the directories around them.
//!
//! | file | exists while |
//! |---|---|
//! | `plugins/kubernetes.io/csi/DRIVER/HASH/vol_data.json` | the volume may be staged |
//! | `pods/UID/volumes/kubernetes.io~csi/NAME/vol_data.json` | it may be published beside the file |
//! | `plugins/kubernetes.io/csi/volumeDevices/publish/NAME/UID.json` | the same for a block volume |
//!
//! They have the fields of Kubernetes' pkg/volume/csi/csi_mounter.go, which some drivers read.
//! Every function blocks. None removes a directory that has content.

use crate::{
    error::{Error, Result},
    spec::{BLOCK_DIRECTORY, PLUGIN_DIRECTORY, Spec, shared_directory, staging_path},
    state::{Publication, Staging, User, Volume},
};
use luthier_fstree::MountTable;
use luthier_kube::rules::VolumeId;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

/// The subdirectory of a volume's directory in which the driver publishes it.
pub(crate) const MOUNT: &str = "mount";
const DATA_FILE: &str = "vol_data.json";
const DIRECTORY_MODE: u32 = 0o750;
/// Any user of a container can read it.
const EMPTY_TARGET_MODE: u32 = 0o755;

/// The fields that are read back.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeData {
    driver_name: String,
    volume_handle: String,
    /// In the file of a staged volume, it is set only for a block volume.
    #[serde(rename = "specVolID")]
    name: Option<String>,
    volume_lifecycle_mode: Option<String>,
}

impl VolumeData {
    fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    fn id(&self) -> VolumeId {
        VolumeId::new(&self.driver_name, &self.volume_handle)
    }
}

/// The volumes that earlier agents have left.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) volumes: BTreeMap<VolumeId, Volume>,
    pub(crate) damaged: Damaged,
}

/// The files that cannot be read.
#[derive(Clone, Default)]
pub(crate) struct Damaged {
    /// Each may be of any volume.
    pub(crate) publications: Vec<PathBuf>,
    stagings: Vec<PathBuf>,
}

impl Damaged {
    /// Drops the files that have been written again or removed.
    pub(crate) fn remaining(mut self) -> Self {
        for files in [&mut self.publications, &mut self.stagings] {
            files.retain(|file| VolumeData::read(file).is_err_and(|e| !is_missing(&e)));
        }
        self
    }

    /// Returns whether one of the files may record a mount of the volume with this unique name.
    pub(crate) fn may_concern(&self, name: &str) -> bool {
        let is_staged = VolumeId::parse(name).is_some_and(|id| {
            let own = shared_directory(&id).join(DATA_FILE);
            self.stagings.iter().any(|file| file.ends_with(&own))
        });
        is_staged || !self.publications.is_empty()
    }
}

impl Found {
    /// Reads the files below `root`. None of their states is certain: the machine may have rebooted.
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut found = Self::default();
        for pod in entries(&root.join("pods"))? {
            for volume in entries(&pod.join("volumes/kubernetes.io~csi"))? {
                found.add_user(root, &volume.join(DATA_FILE), &volume.join(MOUNT), &pod);
            }
        }
        for volume in entries(&root.join(BLOCK_DIRECTORY).join("publish"))? {
            for file in entries(&volume)? {
                if file.extension().is_some_and(|end| end == "json") {
                    let target = file.with_extension("");
                    found.add_user(root, &file, &target, &target);
                }
            }
        }

        for driver in entries(&root.join(PLUGIN_DIRECTORY))? {
            // A block volume's staging path may be a mount with any content.
            if driver != root.join(BLOCK_DIRECTORY) {
                for volume in entries(&driver)? {
                    found.add_staging(&volume.join(DATA_FILE));
                }
            }
        }
        Ok(found)
    }

    /// `of_pod` is a path that ends with the pod's UID.
    fn add_user(&mut self, root: &Path, file: &Path, target: &Path, of_pod: &Path) {
        let data = match VolumeData::read(file) {
            Ok(data) => data,
            Err(e) if is_missing(&e) => return,
            Err(e) => {
                tracing::warn!(file = %file.display(), "cannot read a CSI volume's file: {e}");
                return self.damaged.publications.push(file.to_owned());
            }
        };
        let user = User {
            pod_uid: of_pod.file_name().unwrap_or_default().display().to_string(),
            publication: Publication::Uncertain,
            ..User::default()
        };
        let target = target.strip_prefix(root).unwrap_or(target).to_owned();
        let volume = self.volumes.entry(data.id()).or_default();
        volume.users.insert(target, user);
        if data.volume_lifecycle_mode.as_deref() == Some("Ephemeral") {
            volume.needs_attachment = Some(false);
        }
    }

    fn add_staging(&mut self, file: &Path) {
        match VolumeData::read(file) {
            Ok(data) => {
                let volume = self.volumes.entry(data.id()).or_default();
                volume.staging = Some(Staging {
                    block_name: data.name,
                    is_confirmed: false,
                });
            }
            Err(e) if is_missing(&e) => {}
            Err(e) => {
                tracing::warn!(
                    file = %file.display(),
                    "cannot read a CSI volume's file: {e}; the volume stays attached until its next \
                     pod on this node has ended, or until you unmount it and remove the file"
                );
                self.damaged.stagings.push(file.to_owned());
            }
        }
    }
}

/// Records that a volume may be staged, and creates its staging directory.
pub(crate) fn note_staging(root: &Path, id: &VolumeId, block_name: Option<&str>) -> Result<()> {
    let mut data = json!({"driverName": id.driver, "volumeHandle": id.handle});
    if let Some(name) = block_name {
        data["specVolID"] = json!(name);
    }
    write(&root.join(shared_directory(id)).join(DATA_FILE), &data)?;

    let point = root.join(staging_path(id, block_name));
    if is_listed(&point)? {
        return Ok(());
    }
    create_directory(&point)
}

/// Undoes [`note_staging`], unless something is mounted at the staging path.
pub(crate) fn clear_staging(root: &Path, id: &VolumeId, block_name: Option<&str>) -> Result<()> {
    let file = root.join(shared_directory(id)).join(DATA_FILE);
    let point = root.join(staging_path(id, block_name));
    remove_mount_point(&point)?;
    remove_record(&file)
}

/// Records that a volume may be published. The driver creates the target itself.
pub(crate) fn note_publication(root: &Path, spec: &Spec, node: &str) -> Result<()> {
    let data = json!({
        "attachmentID": spec.id.attachment_name(node),
        "driverName": spec.id.driver,
        "nodeName": node,
        "specVolID": spec.name,
        "volumeHandle": spec.id.handle,
        "volumeLifecycleMode": spec.lifecycle_mode(),
    });
    write(&publication_file(root, spec), &data)
}

pub(crate) fn may_be_published(root: &Path, spec: &Spec) -> Result<bool> {
    let file = publication_file(root, spec);
    fs::exists(&file).map_err(disk_error(&file))
}

/// Links a block volume's path to its device, or creates a directory that the driver has left out.
///
/// Kubernetes accepts such a publication, and its container runtime then creates the directory.
/// [`clear_publication`] keeps what the pod writes there.
pub(crate) fn finish_publication(root: &Path, visible_root: &Path, spec: &Spec) -> Result<()> {
    let target = visible_root.join(spec.target());
    if !is_listed(&root.join(spec.target()))? {
        if spec.is_block {
            return Err(Error::NothingPublished(target));
        }
        tracing::warn!(
            driver = spec.id.driver,
            "{}; the pod gets an empty directory",
            Error::NothingPublished(target)
        );
        let directory = root.join(spec.target());
        create_directory(&directory)?;
        let permissions = fs::Permissions::from_mode(EMPTY_TARGET_MODE);
        return fs::set_permissions(&directory, permissions).map_err(disk_error(&directory));
    }

    // Backup agents follow the link, so it has the path that they see.
    let link = root.join(&spec.path);
    if spec.is_block && !fs::read_link(&link).is_ok_and(|found| found == target) {
        remove_file(&link)?;
        symlink(target, &link).map_err(disk_error(&link))?;
    }
    Ok(())
}

/// Undoes [`note_publication`], unless something is mounted at the target or it has content.
pub(crate) fn clear_publication(root: &Path, spec: &Spec) -> Result<()> {
    if spec.is_block {
        remove_file(&root.join(&spec.path))?;
    }
    let target = root.join(spec.target());
    remove_mount_point(&target)?;

    // The kubelet would delete them with the pod (`removeMountDir` in Kubernetes fails too).
    if !entries(&target)?.is_empty() {
        return Err(Error::FilesLeft(target));
    }
    remove_record(&publication_file(root, spec))
}

fn publication_file(root: &Path, spec: &Spec) -> PathBuf {
    let target = root.join(spec.target());
    if spec.is_block {
        target.with_file_name(format!("{}.json", spec.pod_uid))
    } else {
        target.with_file_name(DATA_FILE)
    }
}

/// Removes a driver's mount point if it is empty. Fails if something is mounted at or below it.
fn remove_mount_point(point: &Path) -> Result<()> {
    // The table is read because a call of stat(2) on a broken mount can hang.
    let parts = point.parent().zip(point.file_name());
    let real = parts.and_then(|(parent, name)| Some(fs::canonicalize(parent).ok()?.join(name)));
    if let Some(real) = real {
        let table = MountTable::read().map_err(disk_error(point))?;
        if table
            .mounts()
            .iter()
            .any(|mount| mount.point.starts_with(&real))
        {
            return Err(Error::StillMounted(real));
        }
    }

    if fs::symlink_metadata(point).is_ok_and(|found| !found.is_dir()) {
        remove_file(point)?;
    }
    remove_if_empty(point)
}

/// Removes `file`, and then its directory if that is empty.
fn remove_record(file: &Path) -> Result<()> {
    remove_file(file)?;
    file.parent().map_or(Ok(()), remove_if_empty)
}

fn write(file: &Path, data: &Value) -> Result<()> {
    let text = format!("{data}\n");
    if fs::read(file).is_ok_and(|found| found == text.as_bytes()) {
        return Ok(());
    }
    create_directory(file.parent().unwrap_or(file))?;
    luthier_env::replace_file(file, text.as_bytes()).map_err(disk_error(file))
}

fn create_directory(path: &Path) -> Result<()> {
    let mut builder = fs::DirBuilder::new();
    match builder.recursive(true).mode(DIRECTORY_MODE).create(path) {
        // A broken mount is not recognized as a directory. The driver can repair it.
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other.map_err(disk_error(path)),
    }
}

fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(e) if is_missing(&e) => Ok(()),
        other => other.map_err(disk_error(path)),
    }
}

fn remove_if_empty(path: &Path) -> Result<()> {
    match fs::remove_dir(path) {
        Err(e) if is_missing(&e) || e.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        other => other.map_err(disk_error(path)),
    }
}

/// Returns whether `path` exists, without a call on what is mounted there, which may be frozen.
fn is_listed(path: &Path) -> Result<bool> {
    let siblings = entries(path.parent().unwrap_or(path))?;
    Ok(siblings.iter().any(|entry| entry == path))
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    luthier_fstree::entries(directory).map_err(disk_error(directory))
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn disk_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |cause| Error::Disk {
        path: path.to_owned(),
        cause,
    }
}
