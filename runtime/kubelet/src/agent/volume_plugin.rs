//! The [`VolumePlugin`] trait and the arguments of its calls.

use crate::{
    agent::{directories::LockedDirectory, pod_manager::PodManager, records::RecordStore},
    spec::{api_objects::Fetched, environment::References},
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Volume};
use luthier_env::WallTime;
use luthier_kube::Objects;
use luthier_runtime::ContainerRuntime;
use serde_json::{Value, json};
use std::{fmt::Debug, io, path::Path, sync::Mutex};

/// A driver that makes volumes available on the node, like CSI's `NodePublishVolume`. Add one with
/// [`Builder::volume_plugin`](crate::Builder::volume_plugin).
///
/// # Expected flow
/// 1. Admission accepts a volume that a plugin [`supports`](Self::supports).
/// 2. [`set_up`](Self::set_up) is repeated with a back-off until it succeeds. Then containers start.
/// 3. While they run, the kubelet calls [`refresh`](Self::refresh) and [`stats`](Self::stats).
/// 4. Once they have all stopped for good, [`tear_down`](Self::tear_down) is repeated until it
///    succeeds. Then the kubelet deletes a terminating pod from the API.
///
/// # Guarantees
/// - The plugin's name and the source are synced to disk before `set_up`. So `tear_down` follows
///   even if `set_up` failed, or if the pod was deleted while no agent ran.
/// - Nothing in the pod's directory is deleted before `tear_down` has succeeded.
/// - Calls of `set_up` and `tear_down` for one pod do not overlap.
/// - If `set_up` leaves a mount, no container starts without it. After a reboot, `set_up` is
///   called again.
///
/// # Assumptions
/// All operations are idempotent, and safe to cancel by dropping their future. `set_up` is
/// cancelled when the pod terminates, and `tear_down` after two minutes.
///
/// # Caveats
/// `emptyDir`, `image` and the volumes whose files come from the API are always built in.
#[async_trait]
pub trait VolumePlugin: Debug + Send + Sync + 'static {
    /// Returns a name that is unique on the node, and stays the same across restarts.
    ///
    /// It names the directory of the plugin's volumes: `example.com~nfs` for `example.com/nfs`, and
    /// `kubernetes.io~nfs` for `nfs`.
    fn name(&self) -> &str;

    /// Returns whether this plugin sets up the volume.
    fn supports(&self, source: VolumeSource<'_>) -> bool;

    /// Creates a directory, a mount or a symbolic link at [`VolumeContext::path`].
    ///
    /// # Errors
    /// Any error becomes a `FailedMount` event of the pod.
    async fn set_up(&self, context: &VolumeContext<'_>) -> io::Result<()>;

    /// Releases what `set_up` acquired for the pod. The kubelet then unmounts and deletes whatever
    /// is left at `path`, without following links.
    ///
    /// # Errors
    /// Any error becomes a `FailedKillPod` event of the pod.
    async fn tear_down(
        &self,
        pod_uid: &str,
        source: VolumeSource<'_>,
        path: &Path,
    ) -> io::Result<()> {
        let _ = (pod_uid, source, path);
        Ok(())
    }

    /// Returns the subdirectory of a volume's directory that is its [path](VolumeContext::path),
    /// for a plugin that keeps files beside it. By default the path is that directory itself.
    fn content_directory(&self) -> Option<&str> {
        None
    }

    /// Returns whether `set_up` handles [block volumes](VolumeSource::is_block), by linking the
    /// path to a device. Otherwise the kubelet reports them as unusable.
    fn has_block_volumes(&self) -> bool {
        false
    }

    /// Returns whether `set_up` is called for a volume that no container uses, as by default.
    fn sets_up_unused_volumes(&self) -> bool {
        true
    }

    /// Does the plugin's work for the whole node, from its registration until the kubelet stops.
    /// `nodes` has the kubelet's Node, and may have others.
    async fn run(&self, nodes: Objects<Node>) {
        let _ = nodes;
    }

    /// Releases what the plugin holds on the node for volumes that no pod uses. A kubelet that ends
    /// all its pods calls it after their teardown, and before it stops those that may be drivers.
    async fn release_unused(&self) {}

    /// Updates the volume of a running pod: every 30 s, after a change of the pod, and after a
    /// restart of the agent. It may overlap with `set_up`, and is cancelled when the pod terminates.
    ///
    /// # Errors
    /// Any error becomes a `FailedMount` event of the pod, which keeps running.
    async fn refresh(&self, pod: &Pod, source: VolumeSource<'_>, path: &Path) -> io::Result<()> {
        let _ = (pod, source, path);
        Ok(())
    }

    /// Returns a volume's usage for the Summary API and the metrics. It is cancelled after 2 s.
    ///
    /// # Errors
    /// After [`Unsupported`](io::ErrorKind::Unsupported), the default, the kubelet measures the
    /// file system at `path`. After any other error it leaves the volume out.
    async fn stats(&self, source: VolumeSource<'_>, path: &Path) -> io::Result<VolumeStats> {
        let _ = (source, path);
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The usage of a volume. Start from the default, and set the fields that are known.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumeStats {
    /// The time of the measurement.
    pub at: WallTime,
    /// The size of the volume.
    pub capacity_bytes: u64,
    /// The bytes that can still be written.
    pub available_bytes: u64,
    /// The bytes in use.
    pub used_bytes: u64,
    /// The number of inodes.
    pub inodes: u64,
    /// The inodes that are free.
    pub inodes_free: u64,
    /// The inodes in use.
    pub inodes_used: u64,
}

/// The definition of a volume.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct VolumeSource<'a> {
    /// The entry of the pod's `spec.volumes`.
    pub volume: &'a Volume,
    /// For a claim or a generic ephemeral volume, the PersistentVolume that it is bound to.
    pub persistent_volume: Option<&'a PersistentVolume>,
}

impl<'a> VolumeSource<'a> {
    /// Creates a source.
    pub fn new(volume: &'a Volume, persistent_volume: Option<&'a PersistentVolume>) -> Self {
        Self {
            volume,
            persistent_volume,
        }
    }

    /// Returns whether the pod's volume or the PersistentVolume has `readOnly: true` in its source.
    /// The kubelet then mounts it read-only in containers.
    pub fn is_read_only(&self) -> bool {
        let sources = [
            json!(self.volume),
            json!(self.persistent_volume.map(|v| &v.spec)),
        ];
        let mut fields = sources.iter().filter_map(Value::as_object).flatten();
        fields.any(|(_, source)| source["readOnly"] == true)
    }

    /// Returns whether the PersistentVolume has `volumeMode: Block`.
    pub fn is_block(&self) -> bool {
        let spec = self.persistent_volume.and_then(|v| v.spec.as_ref());
        spec.is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }
}

/// The arguments of [`VolumePlugin::set_up`].
pub struct VolumeContext<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// The volume.
    pub source: VolumeSource<'a>,
    /// The path that containers get mounted. Its parent exists.
    pub path: &'a Path,
    pub(crate) directory: &'a LockedDirectory<'a>,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) records: &'a RecordStore,
    pub(crate) pods: &'a PodManager,
    /// Whether the agent may mount file systems for this pod.
    pub(crate) may_mount: bool,
    pub(crate) fetched: &'a Fetched,
    pub(crate) refs: &'a References,
    /// The bytes that the pod's volumes have taken from the API.
    pub(crate) pod_bytes: &'a Mutex<usize>,
    /// The reasons and messages of Warning events.
    pub(crate) warnings: &'a Mutex<Vec<Warning>>,
}

/// The reason and message of a Warning event.
pub(crate) type Warning = (&'static str, String);
