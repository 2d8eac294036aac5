//! [`VolumePlugin`], the interface between the kubelet and the drivers of volumes.

use super::{built_in, record, unmount};
use crate::{
    agent::Agent,
    environment::References,
    fetch::{Fetched, is_projected},
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use serde_json::{Value, json};
use std::{
    fmt::{self, Debug},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::OwnedMutexGuard;

/// The subdirectory of a pod's directory with one record for each volume of an added plugin.
const RECORDS: &str = "plugins";
const TEAR_DOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// A driver that makes volumes available on the node, like CSI's `NodePublishVolume`. Add one with
/// [`Builder::volume_plugin`](crate::Builder::volume_plugin).
///
/// # Expected flow
/// 1. Admission accepts a volume that a plugin [`supports`](Self::supports).
/// 2. [`set_up`](Self::set_up) is repeated with a back-off until it succeeds. Then containers start.
/// 3. Once they have all stopped for good, [`tear_down`](Self::tear_down) is repeated until it
///    succeeds. Then the kubelet deletes a terminating pod from the API.
///
/// # Guarantees
/// - The plugin's name and the source are synced to disk before `set_up`. So `tear_down` follows
///   even if `set_up` failed, or if the pod was deleted while no agent ran.
/// - Nothing in the pod's directory is deleted before `tear_down` has succeeded.
/// - Calls for one pod do not overlap.
///
/// # Assumptions
/// Both operations are idempotent, and safe to cancel by dropping their future. `set_up` is
/// cancelled when the pod terminates, and `tear_down` after two minutes.
///
/// # Caveats
/// `emptyDir`, `image` and the volumes whose files come from the API are always built in.
#[async_trait]
pub trait VolumePlugin: Debug + Send + Sync + 'static {
    /// Returns a name that is unique on the node, and stays the same across restarts.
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
}

/// The arguments of [`VolumePlugin::set_up`].
pub struct VolumeContext<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// The volume.
    pub source: VolumeSource<'a>,
    /// The path that containers get mounted. Its parent exists.
    pub path: &'a Path,
    pub(super) directory: &'a LockedDirectory<'a>,
    pub(super) fetched: &'a Fetched,
    pub(super) refs: &'a References,
    /// The bytes that the pod's volumes have taken from the API.
    pub(super) pod_bytes: &'a Mutex<usize>,
    /// The reasons and messages of Warning events.
    pub(super) warnings: &'a Mutex<Vec<built_in::Warning>>,
}

impl Debug for VolumeContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeContext")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl VolumeContext<'_> {
    /// Gives the volume's files to the pod's `fsGroup`, according to its `fsGroupChangePolicy`.
    /// Does nothing without an `fsGroup`, or for a read-only source.
    ///
    /// # Errors
    /// The owner or mode of a file cannot be changed.
    pub async fn apply_fs_group(&self) -> io::Result<()> {
        let group = built_in::fs_group(self.pod).filter(|_| !self.source.is_read_only());
        let path = self.path.to_owned();
        let apply =
            move |_: &Path| group.map_or(Ok(()), |group| group.apply(&fs::canonicalize(path)?));
        self.directory.run(apply).await
    }
}

/// A pod's directory, with the lock that every change to it holds.
pub(super) struct LockedDirectory<'a> {
    pub(super) agent: &'a Agent,
    pub(super) path: PathBuf,
    pub(super) guard: Arc<OwnedMutexGuard<()>>,
}

impl<'a> LockedDirectory<'a> {
    /// Waits for the lock. Returns `None` for an agent without a root directory.
    pub(super) async fn acquire(agent: &'a Agent, uid: &str) -> Option<Self> {
        let path = agent.pod_dir(uid)?;
        let guard = Arc::new(agent.pod_directory_locks.acquire(uid).await);
        Some(Self { agent, path, guard })
    }

    /// Runs blocking work, which keeps the lock even if the future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (path, guard) = (self.path.clone(), self.guard.clone());
        let done = self.agent.env.blocking(move || {
            let _guard = guard;
            work(&path)
        });
        done.await.map_err(io::Error::other)?
    }

    pub(super) fn volume(&self, name: &str) -> PathBuf {
        self.path.join("volumes").join(name)
    }
}

/// The plugin's name and the parts of the [`VolumeSource`].
type Record = (String, Volume, Option<PersistentVolume>);

/// Returns the added plugin that sets up a volume, if there is one.
pub(crate) fn added_plugin<'a>(
    agent: &'a Agent,
    source: VolumeSource<'_>,
) -> Option<&'a dyn VolumePlugin> {
    let volume = source.volume;
    let is_built_in = is_projected(volume) || volume.empty_dir.is_some() || volume.image.is_some();
    let mut plugins = agent.pods.config.volume_plugins.iter();
    Some(&**plugins.find(|plugin| !is_built_in && plugin.supports(source))?)
}

/// Sets up one volume with its plugin.
pub(super) async fn set_up(context: &VolumeContext<'_>) -> io::Result<()> {
    let VolumeContext {
        source, directory, ..
    } = *context;
    // The built-in plugin also reports a claim that cannot be used.
    let is_resolved = !context.fetched.failures.contains_key(&source.volume.name);
    let Some(plugin) = added_plugin(directory.agent, source).filter(|_| is_resolved) else {
        return built_in::BuiltIn.set_up(context).await;
    };
    let name = source.volume.name.clone();
    let value = json!([plugin.name(), source.volume, source.persistent_volume]);
    let save = move |directory: &Path| {
        fs::create_dir_all(directory.join("volumes"))?;
        record::write(&directory.join(RECORDS).join(name), &value)
    };
    directory.run(save).await?;
    plugin.set_up(context).await
}

/// Returns whether an added plugin has set up this volume from a read-only source.
pub(super) fn is_recorded_read_only(pod_dir: &Path, volume: &str) -> io::Result<bool> {
    match record::read::<Record>(&pod_dir.join(RECORDS).join(volume)) {
        Ok((_, volume, bound)) => Ok(VolumeSource::new(&volume, bound.as_ref()).is_read_only()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Tears down the volumes of added plugins. One that fails does not hold up the others.
pub(super) async fn tear_down_all(directory: &LockedDirectory<'_>, uid: &str) -> io::Result<()> {
    let mut result = Ok(());
    for record in directory.run(records).await? {
        let done = tear_down(directory, uid, &record).await;
        let named = |e| io::Error::other(format!("volume {:?}: {e}", record.1.name));
        result = result.and(done.map_err(named));
    }
    result
}

async fn tear_down(
    directory: &LockedDirectory<'_>,
    uid: &str,
    (name, volume, bound): &Record,
) -> io::Result<()> {
    let agent = directory.agent;
    let plugin = agent
        .pods
        .config
        .volume_plugins
        .iter()
        .find(|plugin| plugin.name() == name);
    let missing = || io::Error::other(format!("the agent no longer has its plugin {name:?}"));
    let plugin = plugin.ok_or_else(missing)?;
    // The binds of subPaths would keep the volume busy.
    directory
        .run(|path| unmount::below(&path.join(super::sub_path::MOUNTS_DIRECTORY)))
        .await?;
    let path = directory.volume(&volume.name);
    let done = plugin.tear_down(uid, VolumeSource::new(volume, bound.as_ref()), &path);
    let done = agent.env.timeout(TEAR_DOWN_TIMEOUT, done).await;
    done.map_err(|_| io::ErrorKind::TimedOut)??;
    let record = directory.path.join(RECORDS).join(&volume.name);
    directory.run(|_| fs::remove_file(record)).await
}

fn records(pod_dir: &Path) -> io::Result<Vec<Record>> {
    let entries = match fs::read_dir(pod_dir.join(RECORDS)) {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(Vec::new());
        }
        other => other?,
    };
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with(record::TEMPORARY_NAME));
    paths.sort();
    paths.iter().map(|path| record::read(path)).collect()
}
