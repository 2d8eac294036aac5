//! The settings of a program that its pod's manifest would have.

use crate::pace::Pace;
#[cfg(feature = "nodes")]
use k8s_openapi::api::core::v1::{Volume, VolumeMount};
use luthier_sim::interposition::Main;
use std::{collections::BTreeMap, path::PathBuf};

/// The files, labels and named ports of a program of
/// [`process_pod`](crate::TestCluster::process_pod). The default has none.
///
/// Each path must be absolute, and need not exist on the machine. Of two settings for one path, the
/// later counts.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct PodOptions {
    pub(super) mounts: BTreeMap<PathBuf, Content>,
    pub(super) labels: BTreeMap<String, String>,
    #[cfg(feature = "nodes")]
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) ports: BTreeMap<String, u16>,
    keeps_hooks: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    File(Vec<u8>),
    EmptyDir,
    #[cfg(feature = "nodes")]
    Volume(Box<Volume>, VolumeMount),
}

impl Content {
    /// A kubelet mounts the volumes that it fills read-only, whatever the mount asks for. Source:
    /// `GetAttributes` of the plugins in `pkg/volume`.
    pub(super) fn is_read_only(&self) -> bool {
        match self {
            Self::File(_) | Self::EmptyDir => false,
            #[cfg(feature = "nodes")]
            Self::Volume(volume, mount) => {
                let claim = volume.persistent_volume_claim.as_ref();
                mount.read_only == Some(true)
                    || claim.is_some_and(|claim| claim.read_only == Some(true))
                    || volume.secret.is_some()
                    || volume.config_map.is_some()
                    || volume.downward_api.is_some()
                    || volume.projected.is_some()
            }
        }
    }
}

impl PodOptions {
    /// Keeps the hooks also in a run in real time, where a sandbox otherwise replaces them. For
    /// `luthier explore --no-sandbox`, whose program is then a subprocess of a shell with hooks.
    #[doc(hidden)]
    pub fn with_hooks_in_real_time(mut self) -> Self {
        self.keeps_hooks = true;
        self
    }

    /// Returns `main` as it runs at `pace`.
    pub(crate) fn paced(&self, main: Main, pace: Pace) -> Main {
        if !pace.is_real() {
            main
        } else if self.keeps_hooks {
            main.with_shared_pod()
        } else {
            main.with_real_time()
        }
    }

    /// Adds a file, which has this content again at each start.
    pub fn with_file(mut self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) -> Self {
        self.mounts
            .insert(path.into(), Content::File(content.into()));
        self
    }

    /// Adds a directory that is empty at first, and keeps its files when the program restarts.
    pub fn with_empty_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.mounts.insert(path.into(), Content::EmptyDir);
        self
    }

    /// Mounts a volume of a pod's manifest. It needs the feature `testing`.
    ///
    /// A Secret, ConfigMap, downward API or projected volume has the files that a kubelet would
    /// write. The program does not start while a required object is missing, and gets changes within
    /// two seconds, except under a `subPath`. An `emptyDir`, a claim and an ephemeral volume are
    /// [empty directories](Self::with_empty_dir). Any other type fails the run.
    ///
    /// As on a node, the first four types are always read-only, and the others with `readOnly`.
    #[cfg(feature = "nodes")]
    pub fn with_volume(mut self, volume: &Volume, mount: &VolumeMount) -> Self {
        let content = Content::Volume(Box::new(volume.clone()), mount.clone());
        // A kubelet also takes a relative path as one from the root.
        self.mounts
            .insert(PathBuf::from("/").join(&mount.mount_path), content);
        self
    }

    /// Adds labels. A Service whose selector matches them leads to the program's listener at its
    /// `targetPort`, if it is in the namespace of the program's account.
    pub fn with_labels(
        mut self,
        labels: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        self.labels.extend(
            labels
                .into_iter()
                .map(|(key, value)| (key.into(), value.into())),
        );
        self
    }

    /// Adds annotations for a downward API [volume](Self::with_volume).
    #[cfg(feature = "nodes")]
    pub fn with_annotations(
        mut self,
        annotations: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        let pairs = annotations.into_iter();
        self.annotations
            .extend(pairs.map(|(key, value)| (key.into(), value.into())));
        self
    }

    /// Names a port, for a Service whose `targetPort` is a name.
    pub fn with_port(mut self, name: impl Into<String>, number: u16) -> Self {
        self.ports.insert(name.into(), number);
        self
    }
}
