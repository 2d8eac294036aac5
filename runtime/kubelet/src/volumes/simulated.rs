//! The volumes of simulated containers, which never touch the machine's disk.
//!
//! On a runtime's [`MemoryDisk`] they are laid out as below a root directory. A volume that would
//! need a driver is an empty directory; that of a claim keeps its files for the node's next pod.

use super::payload;
use crate::{
    agent::{api::ApiServer, events::Events, fetch, local_node::LocalNode},
    spec::{api_objects::Fetched, claim_name, environment::References, is_projected, volumes},
};
use k8s_openapi::api::core::v1::{HostPathVolumeSource, Pod, Volume};
use luthier_runtime::MemoryDisk;
use std::path::{Path, PathBuf};

/// The prefix of the volume that admission adds for the service account's token.
const API_ACCESS_VOLUME: &str = "kube-api-access-";

pub(crate) fn pod_dir(uid: &str) -> PathBuf {
    Path::new("/pods").join(uid)
}

pub(crate) fn log_dir(uid: &str) -> PathBuf {
    Path::new("/logs").join(uid)
}

/// Returns the path of a volume's content.
pub(super) fn location(pod: &Pod, volume: &Volume, disk: &MemoryDisk) -> PathBuf {
    let own = own_dir(pod, &volume.name);
    match disk.read(&own) {
        Some(target) => String::from_utf8_lossy(&target).into_owned().into(),
        None => own,
    }
}

/// Returns the volume's path in the pod's directory. A file there holds the path of a volume that
/// outlives the pod, as a symlink would.
fn own_dir(pod: &Pod, volume: &str) -> PathBuf {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    pod_dir(uid).join("volumes").join(volume)
}

/// Returns the content of a file in a volume that has its files from the API.
pub(crate) fn read_file(disk: &MemoryDisk, pod: &Pod, volume: &str, path: &str) -> Option<String> {
    let data = disk.read(own_dir(pod, volume).join(path))?;
    String::from_utf8(data).ok()
}

/// Does the work of [`prepare`](super::prepare) in memory.
pub(super) fn prepare(
    events: &Events,
    disk: &MemoryDisk,
    pod: &Pod,
    (fetched, refs): (&Fetched, &References),
    all: bool,
) -> Result<Option<String>, String> {
    let (mut bytes, mut stale, mut errors) = (0, None, Vec::new());
    for volume in volumes(pod).filter(|volume| all || is_projected(volume)) {
        let name = &volume.name;
        let at = own_dir(pod, name);
        let files = match fetched.failures.get(name) {
            Some(why) => Err(why.clone()),
            None => payload::files(pod, &with_optional_ca(volume), fetched, refs, &mut bytes),
        };
        match files {
            Ok(Some(files)) => {
                let files = files.into_iter().map(|file| (file.path.into(), file.data));
                disk.replace_directory(at, files);
            }
            Ok(None) => match shared_path(disk, pod, volume, fetched) {
                Some(target) => disk.write(at, target),
                None => disk.create_directory(at),
            },
            Err(e) if disk.list(&at).is_some() => {
                let note = format!("Unable to update volume {name:?}: {e}");
                events.about_pod(pod, true, "FailedMount", &note);
                stale = Some(note);
            }
            Err(e) => errors.push(format!("volume {name:?}: {e}")),
        }
    }
    if errors.is_empty() {
        Ok(stale)
    } else {
        Err(errors.join("; "))
    }
}

/// Creates and returns the path of a hostPath volume, or of a claim's volume.
fn shared_path(disk: &MemoryDisk, pod: &Pod, volume: &Volume, fetched: &Fetched) -> Option<String> {
    let bound = claim_name(pod, volume).and_then(|claim| fetched.claims.get(&claim));
    let of_claim = bound.and_then(|bound| bound.spec.as_ref()?.host_path.as_ref());
    let (path, kind) = match volume.host_path.as_ref().or(of_claim) {
        Some(HostPathVolumeSource { path, type_, .. }) => {
            (format!("/host/{path}"), type_.as_deref())
        }
        None => (format!("/volumes/{}", bound?.metadata.name.as_ref()?), None),
    };
    match kind {
        Some("File" | "FileOrCreate") => disk.append(&path, &[]),
        _ => disk.create_directory(&path),
    }
    Some(path)
}

/// Lets a pod start without `kube-root-ca.crt`, which a cluster in one process may not publish.
fn with_optional_ca(volume: &Volume) -> Volume {
    let mut volume = volume.clone();
    if volume.name.starts_with(API_ACCESS_VOLUME) {
        let sources = volume.projected.iter_mut();
        let sources = sources.flat_map(|p| p.sources.iter_mut().flatten());
        for map in sources.filter_map(|source| source.config_map.as_mut()) {
            map.optional = Some(true);
        }
    }
    volume
}

/// Checks that the ConfigMaps and Secrets which a pod mounts exist, on a node that has no volumes.
///
/// # Errors
/// A required object or key is missing.
pub(crate) async fn check_sources(
    api: ApiServer<'_>,
    node: &LocalNode,
    pod: &Pod,
) -> Result<(), String> {
    let is_own = |volume: &&Volume| !volume.name.starts_with(API_ACCESS_VOLUME);
    let own = volumes(pod).filter(is_own).filter(|v| is_projected(v));
    let mut own: Vec<_> = own.filter(|v| v.downward_api.is_none()).cloned().collect();
    if own.is_empty() {
        return Ok(());
    }
    for sources in own
        .iter_mut()
        .filter_map(|v| v.projected.as_mut()?.sources.as_mut())
    {
        sources.retain(|source| source.config_map.is_some() || source.secret.is_some());
    }
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().volumes = Some(own);
    let fetched = fetch::for_volumes(api, &node.get(), &pod, &Fetched::default(), false).await?;
    let mut bytes = 0;
    volumes(&pod).try_for_each(|volume| {
        let files = payload::files(&pod, volume, &fetched, &References::default(), &mut bytes);
        files
            .map(drop)
            .map_err(|e| format!("volume {:?}: {e}", volume.name))
    })
}
