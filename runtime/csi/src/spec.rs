//! The facts about one volume of one pod, and the names and paths that follow from them.
//!
//! All paths are relative to the kubelet's root directory.
//!
//! Sources: `pkg/volume/csi/csi_mounter.go`, `pkg/volume/csi/csi_block.go`,
//! `pkg/volume/csi/csi_attacher.go` and `pkg/volume/csi/csi_client.go`.

use crate::{
    api::{self, Capabilities, Choice, Map, MountVolume, VolumeCapability},
    error::{Error, Result},
};
use k8s_openapi::{
    api::core::v1::{PersistentVolumeSpec, SecretReference},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_apimachinery::name::is_subdomain;
use luthier_env::hex;
use luthier_kube::rules::VolumeId;
use luthier_kubelet::VolumeSource;
use ring::digest::{SHA256, digest};
use std::path::{Path, PathBuf};

pub(crate) const PLUGIN_NAME: &str = "kubernetes.io/csi";
pub(crate) const PLUGIN_DIRECTORY: &str = "plugins/kubernetes.io/csi";
pub(crate) const BLOCK_DIRECTORY: &str = "plugins/kubernetes.io/csi/volumeDevices";
const MAX_DRIVER_NAME_BYTES: usize = 63;

/// Returns the directory of what a volume's pods share.
pub(crate) fn shared_directory(id: &VolumeId) -> PathBuf {
    let of_driver = Path::new(PLUGIN_DIRECTORY).join(&id.driver);
    of_driver.join(hash(&[&id.handle]))
}

/// Returns a volume's staging path. That of a block volume is named after its PersistentVolume.
pub(crate) fn staging_path(id: &VolumeId, block_name: Option<&str>) -> PathBuf {
    match block_name {
        Some(name) => Path::new(BLOCK_DIRECTORY).join("staging").join(name),
        None => shared_directory(id).join("globalmount"),
    }
}

/// The Secret of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SecretName {
    /// Named by the pod's author, and so always in the pod's namespace.
    OfPod(String),
    /// Named by a PersistentVolume.
    OfVolume { namespace: String, name: String },
}

/// One volume of one pod.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spec {
    pub(crate) id: VolumeId,
    /// The name of the PersistentVolume, or of the pod's inline volume.
    pub(crate) name: String,
    pub(crate) pod_uid: String,
    /// The path that the kubelet gives to containers.
    pub(crate) path: PathBuf,
    pub(crate) is_inline: bool,
    pub(crate) is_block: bool,
    pub(crate) is_read_only: bool,
    pub(crate) fs_type: String,
    pub(crate) attributes: Map,
    pub(crate) mount_options: Vec<String>,
    pub(crate) access_modes: Vec<String>,
    pub(crate) stage_secret: Option<SecretName>,
    pub(crate) publish_secret: Option<SecretName>,
    pub(crate) expand_secret: Option<SecretName>,
    pub(crate) claim_name: Option<String>,
    pub(crate) capacity: Option<Quantity>,
}

pub(crate) fn is_csi(source: VolumeSource<'_>) -> bool {
    source.volume.csi.is_some() || volume_spec(source).is_some_and(|spec| spec.csi.is_some())
}

/// Checks a name that becomes part of a path. Unlike an object's name, it may have capitals.
pub(crate) fn check_driver_name(name: &str) -> Result<()> {
    if name.len() > MAX_DRIVER_NAME_BYTES || !is_subdomain(&name.to_ascii_lowercase()) {
        return Err(Error::InvalidName(format!("the driver name {name:?}")));
    }
    Ok(())
}

impl Spec {
    /// Describes the volume that the kubelet keeps at `path`, which is in `pods/UID`.
    pub(crate) fn new(source: VolumeSource<'_>, path: &Path) -> Result<Self> {
        let pod_uid = path.iter().nth(1).and_then(|uid| uid.to_str());
        let mut spec = Self {
            pod_uid: pod_uid.ok_or(Error::NotCsi)?.to_owned(),
            path: path.to_owned(),
            is_block: source.is_block(),
            is_read_only: source.is_read_only(),
            ..Self::default()
        };

        if let Some(inline) = &source.volume.csi {
            let secret = inline.node_publish_secret_ref.as_ref();
            spec.name.clone_from(&source.volume.name);
            spec.id.driver.clone_from(&inline.driver);
            spec.id.handle = format!("csi-{}", hash(&[&spec.pod_uid, &spec.name]));
            spec.is_inline = true;
            spec.fs_type = inline.fs_type.clone().unwrap_or_default();
            spec.attributes = inline.volume_attributes.clone().unwrap_or_default();
            spec.publish_secret = secret.map(|secret| SecretName::OfPod(secret.name.clone()));
        } else {
            let bound = source.persistent_volume;
            spec.name = bound
                .and_then(|v| v.metadata.name.clone())
                .unwrap_or_default();
            spec.read_persistent(volume_spec(source).ok_or(Error::NotCsi)?)?;
        }

        check_driver_name(&spec.id.driver)?;
        if !is_subdomain(&spec.name) {
            return Err(Error::InvalidName(format!("the volume {:?}", spec.name)));
        }
        Ok(spec)
    }

    fn read_persistent(&mut self, volume: &PersistentVolumeSpec) -> Result<()> {
        let csi = volume.csi.as_ref().ok_or(Error::NotCsi)?;
        let secret = |reference: &Option<SecretReference>| {
            reference.clone().map(|secret| SecretName::OfVolume {
                namespace: secret.namespace.unwrap_or_default(),
                name: secret.name.unwrap_or_default(),
            })
        };

        self.id.driver.clone_from(&csi.driver);
        self.id.handle.clone_from(&csi.volume_handle);
        self.fs_type = csi.fs_type.clone().unwrap_or_default();
        self.attributes = csi.volume_attributes.clone().unwrap_or_default();
        self.mount_options = volume.mount_options.clone().unwrap_or_default();
        self.access_modes = volume.access_modes.clone().unwrap_or_default();
        self.stage_secret = secret(&csi.node_stage_secret_ref);
        self.publish_secret = secret(&csi.node_publish_secret_ref);
        self.expand_secret = secret(&csi.node_expand_secret_ref);
        self.claim_name = volume.claim_ref.as_ref().and_then(|c| c.name.clone());
        self.capacity = volume
            .capacity
            .as_ref()
            .and_then(|c| c.get("storage").cloned());
        Ok(())
    }

    /// Returns the path at which the driver publishes the volume.
    pub(crate) fn target(&self) -> PathBuf {
        if !self.is_block {
            return self.path.clone();
        }
        let name = self.path.file_name().unwrap_or_default();
        let of_volume = Path::new(BLOCK_DIRECTORY).join("publish").join(name);
        of_volume.join(&self.pod_uid)
    }

    pub(crate) fn lifecycle_mode(&self) -> &'static str {
        if self.is_inline {
            "Ephemeral"
        } else {
            "Persistent"
        }
    }

    pub(crate) fn has_access_mode(&self, mode: &str) -> bool {
        self.access_modes.iter().any(|own| own == mode)
    }

    /// Returns whether the kubelet changes the files' group under a CSIDriver's `fsGroupPolicy`.
    pub(crate) fn allows_fs_group(&self, policy: Option<&str>) -> bool {
        let has_one_node = self.is_inline
            || self.has_access_mode("ReadWriteOnce")
            || self.has_access_mode("ReadWriteOncePod");
        let is_allowed = match policy {
            Some("None") => false,
            Some("File") => true,
            _ => has_one_node && !self.fs_type.is_empty(),
        };
        is_allowed && !self.is_block
    }

    /// Returns the use of the volume, in the terms that the driver knows.
    pub(crate) fn capability(&self, driver: &Capabilities, group: Option<i64>) -> VolumeCapability {
        let access_mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => api::MULTI_NODE_READER_ONLY,
            Some("ReadWriteMany") => api::MULTI_NODE_MULTI_WRITER,
            _ if !driver.has(api::CAN_COUNT_WRITERS) => api::SINGLE_NODE_WRITER,
            Some("ReadWriteOncePod") => api::SINGLE_NODE_SINGLE_WRITER,
            _ => api::SINGLE_NODE_MULTI_WRITER,
        };
        let group = group.filter(|_| driver.has(api::CAN_MOUNT_WITH_GROUP));
        let mount = MountVolume {
            fs_type: self.fs_type.clone(),
            flags: self.mount_options.clone(),
            group: group.map(|id| id.to_string()).unwrap_or_default(),
        };
        VolumeCapability {
            block: self.is_block.then_some(()),
            mount: (!self.is_block).then_some(mount),
            access_mode: Some(Choice { value: access_mode }),
        }
    }
}

fn volume_spec(source: VolumeSource<'_>) -> Option<&PersistentVolumeSpec> {
    source.persistent_volume?.spec.as_ref()
}

/// Returns the SHA-256 of the joined parts, in hexadecimal.
fn hash(parts: &[&str]) -> String {
    hex(digest(&SHA256, parts.concat().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Capability;
    use serde_json::{from_value, json};

    fn with_mode(mode: &str, fs_type: &str) -> Spec {
        Spec {
            access_modes: vec![mode.to_owned()],
            fs_type: fs_type.to_owned(),
            ..Spec::default()
        }
    }

    #[test]
    fn handle_and_driver_name_cannot_lead_out_of_the_plugins_directory() {
        let id = VolumeId::new("d.example", "../..");
        let parent = Path::new(PLUGIN_DIRECTORY).join("d.example");
        assert_eq!(shared_directory(&id).parent(), Some(&*parent));

        for (driver, is_valid) in [
            ("D.example", true),
            ("..", false),
            ("a/b", false),
            ("", false),
        ] {
            let volume = from_value(json!({"name": "v", "csi": {"driver": driver}})).unwrap();
            let spec = Spec::new(VolumeSource::new(&volume, None), Path::new("pods/uid/v"));
            assert_eq!(spec.is_ok(), is_valid, "{driver}");
        }
    }

    #[test]
    fn single_node_modes_are_told_apart_only_for_a_driver_that_knows_them() {
        let rpc = Some(Choice {
            value: api::CAN_COUNT_WRITERS,
        });
        let new = Capabilities {
            all: vec![Capability { rpc }],
        };
        let old = Capabilities::default();
        for (mode, expected) in [
            ("ReadWriteOnce", [1, 7]),
            ("ReadWriteOncePod", [1, 6]),
            ("ReadOnlyMany", [3, 3]),
            ("ReadWriteMany", [5, 5]),
        ] {
            let sent = [&old, &new].map(|driver| with_mode(mode, "").capability(driver, None));
            assert_eq!(
                sent.map(|c| c.access_mode.unwrap().value),
                expected,
                "{mode}"
            );
        }
    }

    #[test]
    fn default_fs_group_policy_needs_a_file_system_type_and_a_single_node() {
        for (policy, mode, fs_type, expected) in [
            (None, "ReadWriteOnce", "ext4", true),
            (None, "ReadWriteOncePod", "ext4", true),
            (None, "ReadWriteOnce", "", false),
            (None, "ReadWriteMany", "ext4", false),
            (Some("File"), "ReadWriteMany", "", true),
            (Some("None"), "ReadWriteOnce", "ext4", false),
        ] {
            let allows = with_mode(mode, fs_type).allows_fs_group(policy);
            assert_eq!(allows, expected, "{policy:?} {mode} {fs_type}");
        }
    }
}
