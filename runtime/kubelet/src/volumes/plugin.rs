//! [`VolumePlugin`], the interface between the kubelet and the drivers of volumes.

use super::{built_in, record, unmount};
use crate::{
    agent::{
        config::PodConfig,
        directories::LockedDirectory,
        volume_plugin::{VolumeContext, VolumePlugin, VolumeSource},
    },
    spec::is_projected,
};
use k8s_openapi::api::core::v1::{PersistentVolume, Volume};
use serde_json::json;
use std::{
    fmt::{self, Debug},
    fs, io,
    path::Path,
    time::Duration,
};

/// The subdirectory of a pod's directory with one record for each volume of an added plugin.
const RECORDS: &str = "plugins";
const TEAR_DOWN_TIMEOUT: Duration = Duration::from_secs(120);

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

/// The plugin's name and the parts of the [`VolumeSource`].
type Record = (String, Volume, Option<PersistentVolume>);

/// Returns the added plugin that sets up a volume, if there is one.
pub(crate) fn added_plugin<'a>(
    config: &'a PodConfig,
    source: VolumeSource<'_>,
) -> Option<&'a dyn VolumePlugin> {
    let volume = source.volume;
    let is_built_in = is_projected(volume) || volume.empty_dir.is_some() || volume.image.is_some();
    let mut plugins = config.volume_plugins.iter();
    Some(&**plugins.find(|plugin| !is_built_in && plugin.supports(source))?)
}

/// Sets up one volume with its plugin.
pub(super) async fn set_up(config: &PodConfig, context: &VolumeContext<'_>) -> io::Result<()> {
    let VolumeContext {
        source, directory, ..
    } = *context;
    // The built-in plugin also reports a claim that cannot be used.
    let is_resolved = !context.fetched.failures.contains_key(&source.volume.name);
    let Some(plugin) = added_plugin(config, source).filter(|_| is_resolved) else {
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
pub(super) async fn tear_down_all(
    config: &PodConfig,
    directory: &LockedDirectory<'_>,
    uid: &str,
) -> io::Result<()> {
    let mut result = Ok(());
    for record in directory.run(records).await? {
        let done = tear_down(config, directory, uid, &record).await;
        let named = |e| io::Error::other(format!("volume {:?}: {e}", record.1.name));
        result = result.and(done.map_err(named));
    }
    result
}

async fn tear_down(
    config: &PodConfig,
    directory: &LockedDirectory<'_>,
    uid: &str,
    (name, volume, bound): &Record,
) -> io::Result<()> {
    let plugin = config
        .volume_plugins
        .iter()
        .find(|plugin| plugin.name() == name);
    let missing = || io::Error::other(format!("the agent no longer has its plugin {name:?}"));
    let plugin = plugin.ok_or_else(missing)?;
    // The binds of subPaths would keep the volume busy.
    directory
        .run(|path| unmount::below(&path.join(super::SUB_PATHS_DIRECTORY)))
        .await?;
    let path = directory.volume(&volume.name);
    let done = plugin.tear_down(uid, VolumeSource::new(volume, bound.as_ref()), &path);
    let done = directory.env.timeout(TEAR_DOWN_TIMEOUT, done).await;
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
    paths.retain(|path| !record::is_temporary(path));
    paths.sort();
    paths.iter().map(|path| record::read(path)).collect()
}
