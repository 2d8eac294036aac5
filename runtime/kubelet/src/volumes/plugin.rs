//! The setup and teardown of volumes by their [`VolumePlugin`], and the records of added plugins.

use super::{built_in, layout, record, responsiveness, unmount};
use crate::{
    agent::{
        config::PodConfig,
        directories::LockedDirectory,
        timings,
        volume_plugin::{VolumeContext, VolumePlugin, VolumeSource},
    },
    lifecycle::record::Termination,
    spec::{is_volume_used, uid_of},
};
use k8s_openapi::api::core::v1::{PersistentVolume, Volume};
use luthier_fstree::MountTable;
use serde::Deserialize;
use serde_json::json;
use std::{
    fmt::{self, Debug},
    fs, io,
    path::{Path, PathBuf},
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
        let Some(group) = group else {
            return Ok(());
        };
        responsiveness::check(self.directory.env, self.directory.directories, self.path).await?;

        let path = self.path.to_owned();
        let apply = move |_: &Path| group.apply(&fs::canonicalize(path)?);
        let directory = self.directory;
        let work = directory.run(apply);
        responsiveness::watch(directory.env, directory.directories, self.path, work).await
    }

    /// Ends the pod as Failed, for a volume that this node will not be able to set up. Its
    /// controller can then replace it.
    pub fn fail_pod(&self, reason: &str, message: &str) {
        let termination = Termination::new(reason, message);
        self.pods.request_termination(uid_of(self.pod), termination);
    }
}

/// A volume of an added plugin. It is stored as a list, of which earlier releases wrote three items.
#[derive(Clone, Deserialize)]
pub(super) struct Record {
    plugin: String,
    pub(super) volume: Volume,
    bound: Option<PersistentVolume>,
    /// The path in the pod's directory, unless it is the [old](layout::old) one.
    #[serde(default)]
    path: Option<PathBuf>,
    /// Whether the plugin has left a mount at the path.
    #[serde(default)]
    is_mount: bool,
}

impl Record {
    pub(super) fn source(&self) -> VolumeSource<'_> {
        VolumeSource::new(&self.volume, self.bound.as_ref())
    }

    pub(super) fn path_in(&self, pod_dir: &Path) -> PathBuf {
        match &self.path {
            Some(path) => pod_dir.join(path),
            None => pod_dir.join(layout::VOLUMES).join(&self.volume.name),
        }
    }

    pub(super) fn plugin_in<'a>(&self, config: &'a PodConfig) -> io::Result<&'a dyn VolumePlugin> {
        let name = &self.plugin;
        let mut plugins = config.volume_plugins.iter();
        let missing = || io::Error::other(format!("the agent no longer has its plugin {name:?}"));
        Ok(&**plugins.find(|p| p.name() == name).ok_or_else(missing)?)
    }

    fn write(&self, pod_dir: &Path) -> io::Result<()> {
        let value = json!([
            self.plugin,
            self.volume,
            self.bound,
            self.path,
            self.is_mount
        ]);
        record::write(&pod_dir.join(RECORDS).join(&self.volume.name), &value)
    }

    /// Chooses the volume's path. What an earlier setup has recorded about it stays.
    fn place(&mut self, pod_dir: &Path, content: Option<&str>) -> io::Result<()> {
        let name = &self.volume.name;
        let others = records(pod_dir)?;
        if let Some(earlier) = others.iter().find(|other| other.volume.name == *name) {
            self.path.clone_from(&earlier.path);
            self.is_mount = earlier.is_mount;
            return Ok(());
        }
        if layout::old(pod_dir, name).is_some() {
            return Ok(());
        }

        // A claim that the pod lists twice is set up once, unless only one entry is read-only.
        let mut directory = layout::conventional(&self.plugin, self.source());
        let is_rival = |other: &Record| {
            other
                .path
                .as_ref()
                .is_some_and(|path| path.starts_with(&directory))
                && (other.bound.is_some() != self.bound.is_some()
                    || other.source().is_read_only() != self.source().is_read_only())
        };
        if others.iter().any(is_rival) {
            directory.as_mut_os_string().push(format!("~{name}"));
        }
        directory.extend(content.filter(|_| !self.source().is_block()));
        self.path = Some(directory);
        Ok(())
    }
}

/// Returns the added plugin that sets up a volume, if there is one.
pub(crate) fn added_plugin<'a>(
    config: &'a PodConfig,
    source: VolumeSource<'_>,
) -> Option<&'a dyn VolumePlugin> {
    let is_built_in = layout::own_plugin(source.volume).is_some();
    let mut plugins = config.volume_plugins.iter();
    Some(&**plugins.find(|plugin| !is_built_in && plugin.supports(source))?)
}

/// Sets up one volume with its plugin. `context` has the path for the built-in one.
pub(super) async fn set_up(config: &PodConfig, context: &VolumeContext<'_>) -> io::Result<()> {
    let VolumeContext {
        source, directory, ..
    } = *context;
    // The built-in plugin also reports a claim that cannot be used.
    let is_resolved = !context.fetched.failures.contains_key(&source.volume.name);
    let Some(plugin) = added_plugin(config, source).filter(|_| is_resolved) else {
        let work = built_in::BuiltIn.set_up(context);
        let Some(path) = path_on_host(source) else {
            return work.await;
        };
        let watched = responsiveness::watch(directory.env, directory.directories, path, work);
        return Box::pin(watched).await;
    };
    if !plugin.sets_up_unused_volumes() && !is_volume_used(context.pod, &source.volume.name) {
        return Ok(());
    }
    if source.is_block() && !plugin.has_block_volumes() {
        let why = format!("the plugin {:?} has no block volumes", plugin.name());
        return Err(io::Error::other(why));
    }

    let mut record = Record {
        plugin: plugin.name().to_owned(),
        volume: source.volume.clone(),
        bound: source.persistent_volume.cloned(),
        path: None,
        is_mount: false,
    };
    let content = plugin.content_directory().map(str::to_owned);
    let save = move |pod_dir: &Path| {
        record.place(pod_dir, content.as_deref())?;
        record.write(pod_dir)?;
        fs::create_dir_all(record.path_in(pod_dir).parent().unwrap_or(pod_dir))?;
        Ok(record)
    };
    let mut record = directory.run(save).await?;

    let path = record.path_in(&directory.path);
    let own_context = VolumeContext {
        path: &path,
        ..*context
    };
    plugin.set_up(&own_context).await?;

    let note_mount = move |pod_dir: &Path| {
        if !record.is_mount && is_mounted(&path)? {
            record.is_mount = true;
            record.write(pod_dir)?;
        }
        Ok(())
    };
    directory.run(note_mount).await
}

/// Returns the path of a `hostPath` or `local` volume.
fn path_on_host(source: VolumeSource<'_>) -> Option<&Path> {
    let Some(bound) = source.persistent_volume else {
        return Some(Path::new(&source.volume.host_path.as_ref()?.path));
    };
    let spec = bound.spec.as_ref()?;
    let local = spec.local.as_ref().map(|local| &local.path);
    let host = spec.host_path.as_ref().map(|host| &host.path);
    local.or(host).map(Path::new)
}

/// The place from which containers get a volume.
pub(super) struct Place {
    pub(super) path: PathBuf,
    /// Whether the volume's source is read-only.
    pub(super) is_read_only: bool,
    /// The name of the added plugin that provides it.
    pub(super) plugin: Option<String>,
}

/// Finds a volume that is set up. Blocks.
///
/// # Errors
/// The volume's mount is gone, so that a container would write to the directory below it.
pub(super) fn locate(pod_dir: &Path, volume: &Volume) -> io::Result<Place> {
    let record = match record::read::<Record>(&pod_dir.join(RECORDS).join(&volume.name)) {
        Ok(record) => record,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let claim = volume.persistent_volume_claim.as_ref();
            return Ok(Place {
                path: layout::built_in(pod_dir, volume),
                is_read_only: claim.is_some_and(|claim| claim.read_only == Some(true)),
                plugin: None,
            });
        }
        Err(e) => return Err(e),
    };

    let path = record.path_in(pod_dir);
    if record.is_mount && !is_mounted(&path)? {
        let why = format!("{} is no longer mounted; recreate the pod", path.display());
        return Err(io::Error::other(why));
    }
    let is_read_only = record.source().is_read_only();
    Ok(Place {
        path,
        is_read_only,
        plugin: Some(record.plugin),
    })
}

/// Returns whether `path` is a mount point, without a call on the mount, which may be frozen.
fn is_mounted(path: &Path) -> io::Result<bool> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else {
        return Ok(false);
    };
    let point = match fs::canonicalize(parent) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other?.join(name),
    };
    Ok(MountTable::read()?.at(&point).is_some())
}

/// Records the duration of an operation on a volume, under the name of its plugin.
pub(super) fn observe(
    config: &PodConfig,
    source: VolumeSource<'_>,
    operation: &str,
    has_succeeded: bool,
    took: Duration,
) {
    let spec = source.persistent_volume.and_then(|v| v.spec.as_ref());
    let built_in = match spec.and_then(|spec| spec.local.as_ref()) {
        Some(_) => layout::LOCAL,
        None => layout::own_plugin(source.volume).unwrap_or(layout::HOST_PATH),
    };
    let added = added_plugin(config, source);
    let mut plugin = added.map_or(built_in, |plugin| plugin.name()).to_owned();

    // The driver of an inline volume is left out, since any user can make up more names.
    if let Some(csi) = spec.and_then(|spec| spec.csi.as_ref()) {
        plugin.extend([":", &csi.driver]);
    }
    timings::storage_operation(&config.metrics, &plugin, operation, has_succeeded, took);
}

/// Tears down the volumes of added plugins. One that fails does not hold up the others.
pub(super) async fn tear_down_all(
    config: &PodConfig,
    directory: &LockedDirectory<'_>,
    uid: &str,
) -> io::Result<()> {
    let mut result = Ok(());
    for record in directory.run(records).await? {
        let began = directory.env.now();
        let done = tear_down(config, directory, uid, &record).await;
        let took = directory.env.now() - began;
        observe(
            config,
            record.source(),
            "volume_unmount",
            done.is_ok(),
            took,
        );

        let named = |e| io::Error::other(format!("volume {:?}: {e}", record.volume.name));
        result = result.and(done.map_err(named));
    }
    result
}

async fn tear_down(
    config: &PodConfig,
    directory: &LockedDirectory<'_>,
    uid: &str,
    record: &Record,
) -> io::Result<()> {
    let plugin = record.plugin_in(config)?;
    // The binds of subPaths would keep the volume busy.
    let unbind = |pod_dir: &Path| {
        unmount::below(&pod_dir.join(layout::SUB_PATHS))?;
        unmount::below(&pod_dir.join(layout::OLD_SUB_PATHS))
    };
    directory.run(unbind).await?;

    let path = record.path_in(&directory.path);
    let done = plugin.tear_down(uid, record.source(), &path);
    let done = directory.env.timeout(TEAR_DOWN_TIMEOUT, done).await;
    done.map_err(|_| io::ErrorKind::TimedOut)??;

    let file = directory.path.join(RECORDS).join(&record.volume.name);
    directory.run(|_| fs::remove_file(file)).await
}

pub(super) fn records(pod_dir: &Path) -> io::Result<Vec<Record>> {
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
