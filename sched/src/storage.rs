//! Persistent storage: claims, volumes, storage classes and capacity.

use crate::{LabelMap, NodeSelector, PodSelector, PodUid};
use std::sync::Arc;

/// A pod volume that constrains where the pod can run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PodVolume {
    /// The name of a [`Claim`] in the pod's namespace.
    Claim(Arc<str>),
    /// The name of the [`Claim`] of a generic ephemeral volume. The pod must be its owner.
    #[doc(alias = "Ephemeral")]
    OwnClaim(Arc<str>),
    /// An inline network disk.
    Disk(Disk),
}

impl PodVolume {
    /// Returns the name of the claim, whether ephemeral or not.
    pub fn claim(&self) -> Option<&Arc<str>> {
        match self {
            Self::Claim(name) | Self::OwnClaim(name) => Some(name),
            Self::Disk(_) => None,
        }
    }
}

/// An inline network disk, which pods on one node can share only if all mount it read-only.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Disk {
    /// The disk's identifiers. Disks that share an identifier are the same disk.
    pub ids: Vec<Arc<str>>,
    /// Whether the pod mounts the disk read-only.
    pub read_only: bool,
}

impl Disk {
    /// Creates a disk.
    pub fn new(ids: impl IntoIterator<Item = Arc<str>>, read_only: bool) -> Self {
        Self {
            ids: ids.into_iter().collect(),
            read_only,
        }
    }

    /// Returns whether pods with these two disks cannot run on the same node.
    pub fn conflicts(&self, other: &Self) -> bool {
        !(self.read_only && other.read_only) && self.ids.iter().any(|id| other.ids.contains(id))
    }
}

/// The access mode of a volume.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AccessMode {
    /// `ReadWriteOnce`: writable from one node.
    #[doc(alias = "ReadWriteOnce")]
    OneNode,
    /// `ReadWriteOncePod`: writable by one pod.
    #[doc(alias = "ReadWriteOncePod")]
    OnePod,
    /// `ReadOnlyMany`: readable from many nodes.
    #[doc(alias = "ReadOnlyMany")]
    ManyRead,
    /// `ReadWriteMany`: writable from many nodes.
    #[doc(alias = "ReadWriteMany")]
    ManyWrite,
}

/// A PersistentVolumeClaim: a request for storage that outlives the pods that use it.
///
/// ```
/// use luthier_sched::{AccessMode, Claim, ClaimRef, Volume};
///
/// let claim = Claim::new("shop", "data").with_size(1 << 30).with_access(AccessMode::OneNode);
/// let volume = Volume::new("pv-1", 1 << 30).with_claim(ClaimRef::to(&claim));
/// assert!(volume.claim.unwrap().refers_to(&claim));
/// ```
#[doc(alias = "PersistentVolumeClaim")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    /// The namespace of the claim and of the pods that may use it.
    pub namespace: Arc<str>,
    /// The claim's name, unique in its namespace.
    pub name: Arc<str>,
    /// The UID, which distinguishes the claim from earlier ones with the same name.
    pub uid: Arc<str>,
    /// The name of the [`StorageClass`], or empty for none.
    pub class: Arc<str>,
    /// The requested size in bytes, if any.
    pub size: Option<i64>,
    /// The access modes that the volume must support.
    pub access: Vec<AccessMode>,
    /// Whether the claim requests a raw block device rather than a file system.
    #[doc(alias = "volumeMode")]
    pub block: bool,
    /// The name of the VolumeAttributesClass, or empty for none.
    #[doc(alias = "volumeAttributesClassName")]
    pub attributes: Arc<str>,
    /// The selector that the volume's labels must match.
    #[doc(alias = "selector")]
    pub volumes: Option<PodSelector>,
    /// The name of the volume that is bound or is to be bound.
    #[doc(alias = "volumeName")]
    pub volume: Option<Arc<str>>,
    /// Whether binding is complete on both the claim and the volume.
    pub bound: bool,
    /// Whether the bound volume no longer exists.
    pub lost: bool,
    /// Whether the claim is being deleted.
    #[doc(alias = "terminating")]
    pub ending: bool,
    /// The pod that owns the claim, for a generic ephemeral volume.
    pub owner: Option<PodUid>,
    /// The node for which a volume is being provisioned.
    #[doc(alias = "selected_node")]
    pub node: Option<Arc<str>>,
}

impl Claim {
    /// Creates a claim without requirements.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            ..Self::default()
        }
    }

    /// Sets the UID.
    pub fn with_uid(mut self, uid: impl Into<Arc<str>>) -> Self {
        self.uid = uid.into();
        self
    }

    /// Sets the storage class.
    pub fn with_class(mut self, class: impl Into<Arc<str>>) -> Self {
        self.class = class.into();
        self
    }

    /// Sets the requested size in bytes.
    pub fn with_size(mut self, bytes: i64) -> Self {
        self.size = Some(bytes);
        self
    }

    /// Adds a required access mode.
    pub fn with_access(mut self, access: AccessMode) -> Self {
        self.access.push(access);
        self
    }

    /// Sets the volume's name and whether binding is complete.
    pub fn with_volume(mut self, volume: impl Into<Arc<str>>, bound: bool) -> Self {
        self.volume = Some(volume.into());
        self.bound = bound;
        self
    }
}

/// A PersistentVolume.
#[doc(alias = "PersistentVolume")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Volume {
    /// The volume's name, unique in the cluster.
    pub name: Arc<str>,
    /// The name of the [`StorageClass`], or empty for none.
    pub class: Arc<str>,
    /// The capacity in bytes.
    pub size: i64,
    /// The supported access modes.
    pub access: Vec<AccessMode>,
    /// Whether the volume is a raw block device rather than a file system.
    #[doc(alias = "volumeMode")]
    pub block: bool,
    /// The name of the VolumeAttributesClass, or empty for none.
    #[doc(alias = "volumeAttributesClassName")]
    pub attributes: Arc<str>,
    /// The labels, which claims select by and which may name the volume's zones.
    pub labels: LabelMap,
    /// The claim to which the volume is bound or pre-bound.
    #[doc(alias = "claimRef")]
    pub claim: Option<ClaimRef>,
    /// Whether the volume is available for binding.
    pub available: bool,
    /// Whether the volume is being deleted.
    #[doc(alias = "terminating")]
    pub ending: bool,
    /// The nodes that can access the volume. `None` means all nodes.
    #[doc(alias = "nodeAffinity")]
    pub nodes: Option<NodeSelector>,
    /// The CSI driver and the volume handle.
    pub handle: Option<(Arc<str>, Arc<str>)>,
}

impl Volume {
    /// Creates an available volume with a capacity of `bytes`.
    pub fn new(name: impl Into<Arc<str>>, bytes: i64) -> Self {
        Self {
            name: name.into(),
            size: bytes,
            available: true,
            ..Self::default()
        }
    }

    /// Sets the storage class.
    pub fn with_class(mut self, class: impl Into<Arc<str>>) -> Self {
        self.class = class.into();
        self
    }

    /// Adds a supported access mode.
    pub fn with_access(mut self, access: AccessMode) -> Self {
        self.access.push(access);
        self
    }

    /// Binds the volume to a claim, which makes it unavailable to others.
    pub fn with_claim(mut self, claim: ClaimRef) -> Self {
        self.claim = Some(claim);
        self.available = false;
        self
    }

    /// Sets the nodes that can access the volume.
    pub fn with_nodes(mut self, nodes: NodeSelector) -> Self {
        self.nodes = Some(nodes);
        self
    }

    /// Sets the CSI driver and the volume handle.
    pub fn with_handle(mut self, driver: impl Into<Arc<str>>, id: impl Into<Arc<str>>) -> Self {
        self.handle = Some((driver.into(), id.into()));
        self
    }
}

/// A reference to a PersistentVolumeClaim or a ResourceClaim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ClaimRef {
    /// The claim's namespace.
    pub namespace: Arc<str>,
    /// The claim's name.
    pub name: Arc<str>,
    /// The claim's UID. If empty, the reference matches any claim with that name.
    pub uid: Arc<str>,
}

impl ClaimRef {
    /// Creates a reference to `claim` that includes its UID.
    pub fn to(claim: &Claim) -> Self {
        Self::new(&claim.namespace, &claim.name, &claim.uid)
    }

    /// Creates a reference from its parts. `uid` may be empty.
    pub fn new(namespace: &Arc<str>, name: &Arc<str>, uid: &Arc<str>) -> Self {
        Self {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: uid.clone(),
        }
    }

    /// Returns whether this is a reference to `claim`.
    pub fn refers_to(&self, claim: &Claim) -> bool {
        self.namespace == claim.namespace
            && self.name == claim.name
            && (self.uid.is_empty() || self.uid == claim.uid)
    }
}

/// A storage class, which determines how volumes are provisioned and bound.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageClass {
    /// The class's name, unique in the cluster.
    pub name: Arc<str>,
    /// The provisioner, or `None` if the class has no dynamic provisioning.
    #[doc(alias = "provisioner")]
    pub maker: Option<Arc<str>>,
    /// Whether binding waits for the first pod (`WaitForFirstConsumer`), so that the volume is
    /// accessible from the pod's node.
    #[doc(alias = "volumeBindingMode")]
    pub waits: bool,
    /// The nodes for which volumes can be provisioned. `None` means all nodes.
    #[doc(alias = "allowedTopologies")]
    pub nodes: Option<NodeSelector>,
}

impl StorageClass {
    /// Creates a class with `WaitForFirstConsumer` binding.
    pub fn new(name: impl Into<Arc<str>>, provisioner: Option<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            maker: provisioner,
            waits: true,
            nodes: None,
        }
    }

    /// Sets the binding mode: `WaitForFirstConsumer` (`true`) or `Immediate` (`false`).
    pub fn with_waiting(mut self, waits: bool) -> Self {
        self.waits = waits;
        self
    }

    /// Sets the nodes for which volumes can be provisioned.
    pub fn with_nodes(mut self, nodes: NodeSelector) -> Self {
        self.nodes = Some(nodes);
        self
    }
}

/// A CSIStorageCapacity: the capacity for new volumes of one class that some nodes can access.
#[doc(alias = "CSIStorageCapacity")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageCapacity {
    /// The name of the storage class.
    pub class: Arc<str>,
    /// The size in bytes of the largest volume that can be provisioned. If `None`, no volume fits.
    #[doc(alias = "maximumVolumeSize")]
    pub largest: Option<i64>,
    /// The nodes that can access the storage. `None` means no node.
    #[doc(alias = "nodeTopology")]
    pub nodes: Option<NodeSelector>,
}

impl StorageCapacity {
    /// Creates a capacity for volumes of up to `largest` bytes on `nodes`.
    pub fn new(class: impl Into<Arc<str>>, largest: i64, nodes: NodeSelector) -> Self {
        Self {
            class: class.into(),
            largest: Some(largest),
            nodes: Some(nodes),
        }
    }
}

/// A VolumeAttachment: a volume that is attached or being attached to a node.
#[doc(alias = "VolumeAttachment")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attachment {
    /// The CSI driver that attaches the volume.
    #[doc(alias = "attacher")]
    pub driver: Arc<str>,
    /// The node's name.
    pub node: Arc<str>,
    /// The volume's name.
    pub volume: Arc<str>,
}

impl Attachment {
    /// Creates an attachment.
    pub fn new(
        driver: impl Into<Arc<str>>,
        node: impl Into<Arc<str>>,
        volume: impl Into<Arc<str>>,
    ) -> Self {
        Self {
            driver: driver.into(),
            node: node.into(),
            volume: volume.into(),
        }
    }
}
