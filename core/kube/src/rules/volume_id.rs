//! The identity of a CSI volume, and the names that Kubernetes derives from it.
//!
//! Sources: `GetVolumeName` in `pkg/volume/csi/csi_plugin.go`, and `getAttachmentName` in
//! `pkg/volume/csi/csi_attacher.go`.

use k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::VolumeAttachment};
use luthier_env::hex;
use ring::digest::{SHA256, digest};
use std::fmt;

const PLUGIN_PREFIX: &str = "kubernetes.io/csi/";

/// A CSI volume in its storage system. Several PersistentVolumes may refer to the same.
///
/// It displays as the unique name that a node's status has.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct VolumeId {
    /// The name of the CSI driver.
    pub driver: String,
    /// The driver's own name for the volume.
    pub handle: String,
}

impl VolumeId {
    /// Creates the identity of the volume that `driver` knows as `handle`.
    pub fn new(driver: impl Into<String>, handle: impl Into<String>) -> Self {
        Self {
            driver: driver.into(),
            handle: handle.into(),
        }
    }

    /// Returns the volume behind a PersistentVolume, or `None` if that has no CSI source.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let source = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Self::new(&source.driver, &source.volume_handle))
    }

    /// Parses a unique name. Returns `None` for that of another plugin.
    pub fn parse(name: &str) -> Option<Self> {
        // A handle may contain the separator, and a driver's name may not.
        let (driver, handle) = name.strip_prefix(PLUGIN_PREFIX)?.split_once('^')?;
        Some(Self::new(driver, handle))
    }

    /// Returns the name under which the kubelet of `node` looks for the VolumeAttachment.
    pub fn attachment_name(&self, node: &str) -> String {
        let text = format!("{}{}{node}", self.handle, self.driver);
        format!("csi-{}", hex(digest(&SHA256, text.as_bytes())))
    }

    /// Returns whether an attachment is this volume's, whichever PersistentVolume it names.
    pub fn has_attachment(&self, attachment: &VolumeAttachment) -> bool {
        attachment.spec.attacher == self.driver
            && attachment.metadata.name == Some(self.attachment_name(&attachment.spec.node_name))
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PLUGIN_PREFIX}{}^{}", self.driver, self.handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_name_round_trips_with_a_separator_in_the_handle() {
        let name = "kubernetes.io/csi/disk.example.com^zone/a^b";
        let id = VolumeId::parse(name).unwrap();
        assert_eq!(id.handle, "zone/a^b");
        assert_eq!(id.to_string(), name);
        assert_eq!(VolumeId::parse("kubernetes.io/iscsi/a^b"), None);
    }

    #[test]
    fn attachment_name_is_the_hash_of_handle_driver_and_node() {
        let id = VolumeId::parse("kubernetes.io/csi/b^a").unwrap();
        // The SHA-256 of "abc", from FIPS 180-2.
        let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(id.attachment_name("c"), format!("csi-{hash}"));
    }
}
