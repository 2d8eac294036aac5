//! What outlives pods: claims to storage, the volumes that meet them, and where volumes can be had.

use crate::{LabelMap, NodeSelector, PodSelector, PodUid};
use std::sync::Arc;

/// Something that a pod mounts and that limits where it can run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PodVolume {
    /// A [`Claim`] of the pod's namespace, by name.
    Claim(Arc<str>),
    /// Likewise, and made for this pod alone.
    OwnClaim(Arc<str>),
    /// A disk that the pod names itself.
    Disk(Disk),
}

impl PodVolume {
    /// The claim, whoever it was made for.
    pub fn claim(&self) -> Option<&Arc<str>> {
        match self {
            Self::Claim(name) | Self::OwnClaim(name) => Some(name),
            Self::Disk(_) => None,
        }
    }
}

/// A disk on the network that only one pod of a node may write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Disk {
    /// Every name that it goes by: disks that share one are the same.
    pub ids: Vec<Arc<str>>,
    /// Several may read it at once.
    pub read_only: bool,
}

impl Disk {
    /// A disk.
    pub fn new(ids: impl IntoIterator<Item = Arc<str>>, read_only: bool) -> Self {
        Self {
            ids: ids.into_iter().collect(),
            read_only,
        }
    }

    /// Whether pods with these disks cannot be on one node.
    pub fn conflicts(&self, other: &Self) -> bool {
        !(self.read_only && other.read_only) && self.ids.iter().any(|id| other.ids.contains(id))
    }
}

/// Who may use a volume at once, and how.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AccessMode {
    /// One node writes.
    OneNode,
    /// One pod writes.
    OnePod,
    /// Many nodes read.
    ManyRead,
    /// Many nodes write.
    ManyWrite,
}

/// A wish for storage that outlives the pods which use it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    /// Of the pods that may use it.
    pub namespace: Arc<str>,
    /// Unique in its namespace.
    pub name: Arc<str>,
    /// Tells it from another that had its name before.
    pub uid: Arc<str>,
    /// Its [`StorageClass`]. Empty: none.
    pub class: Arc<str>,
    /// Bytes, if it says how many.
    pub size: Option<i64>,
    /// Everything that it wants to be possible.
    pub access: Vec<AccessMode>,
    /// It wants a device, not a file system.
    pub block: bool,
    /// What else it wants of the volume, by the name of such a list. Empty: nothing.
    pub attributes: Arc<str>,
    /// Volumes that will do, by their labels.
    pub volumes: Option<PodSelector>,
    /// The volume that it has, or is to have.
    pub volume: Option<Arc<str>>,
    /// It has its volume, and the volume knows.
    pub bound: bool,
    /// Its volume is gone.
    pub lost: bool,
    /// It is being deleted.
    pub ending: bool,
    /// The one pod that it was made for.
    pub owner: Option<PodUid>,
    /// A volume is being made for it that this node can reach.
    pub node: Option<Arc<str>>,
}

impl Claim {
    /// A claim that asks for nothing yet.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            ..Self::default()
        }
    }

    /// Sets its identity.
    pub fn with_uid(mut self, uid: impl Into<Arc<str>>) -> Self {
        self.uid = uid.into();
        self
    }

    /// Sets its class.
    pub fn with_class(mut self, class: impl Into<Arc<str>>) -> Self {
        self.class = class.into();
        self
    }

    /// Sets how many bytes it wants.
    pub fn with_size(mut self, bytes: i64) -> Self {
        self.size = Some(bytes);
        self
    }

    /// Adds something that must be possible.
    pub fn with_access(mut self, access: AccessMode) -> Self {
        self.access.push(access);
        self
    }

    /// Gives it its volume.
    pub fn with_volume(mut self, volume: impl Into<Arc<str>>, bound: bool) -> Self {
        self.volume = Some(volume.into());
        self.bound = bound;
        self
    }
}

/// A piece of storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Volume {
    /// Unique in the cluster.
    pub name: Arc<str>,
    /// Its [`StorageClass`]. Empty: none.
    pub class: Arc<str>,
    /// Bytes.
    pub size: i64,
    /// What is possible.
    pub access: Vec<AccessMode>,
    /// It is a device, not a file system.
    pub block: bool,
    /// See [`Claim::attributes`].
    pub attributes: Arc<str>,
    /// What claims choose by, and in which zones it is.
    pub labels: LabelMap,
    /// Whose it is.
    pub claim: Option<ClaimRef>,
    /// It can be given to a claim.
    pub available: bool,
    /// It is being deleted.
    pub ending: bool,
    /// The nodes that reach it. `None`: all.
    pub nodes: Option<NodeSelector>,
    /// The driver that attaches it, and what that calls it.
    pub handle: Option<(Arc<str>, Arc<str>)>,
}

impl Volume {
    /// A free volume of so many bytes.
    pub fn new(name: impl Into<Arc<str>>, bytes: i64) -> Self {
        Self {
            name: name.into(),
            size: bytes,
            available: true,
            ..Self::default()
        }
    }

    /// Sets its class.
    pub fn with_class(mut self, class: impl Into<Arc<str>>) -> Self {
        self.class = class.into();
        self
    }

    /// Adds something that is possible.
    pub fn with_access(mut self, access: AccessMode) -> Self {
        self.access.push(access);
        self
    }

    /// Gives it to a claim.
    pub fn with_claim(mut self, claim: ClaimRef) -> Self {
        self.claim = Some(claim);
        self.available = false;
        self
    }

    /// Sets which nodes reach it.
    pub fn with_nodes(mut self, nodes: NodeSelector) -> Self {
        self.nodes = Some(nodes);
        self
    }

    /// Sets who attaches it, and under which name.
    pub fn with_handle(mut self, driver: impl Into<Arc<str>>, id: impl Into<Arc<str>>) -> Self {
        self.handle = Some((driver.into(), id.into()));
        self
    }
}

/// A claim as its volume names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ClaimRef {
    /// Of the claim.
    pub namespace: Arc<str>,
    /// Of the claim.
    pub name: Arc<str>,
    /// Empty: any claim of that name.
    pub uid: Arc<str>,
}

impl ClaimRef {
    /// That claim and no later one of its name.
    pub fn to(claim: &Claim) -> Self {
        Self::new(&claim.namespace, &claim.name, &claim.uid)
    }

    /// By name, and by identity if there is one.
    pub fn new(namespace: &Arc<str>, name: &Arc<str>, uid: &Arc<str>) -> Self {
        Self {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: uid.clone(),
        }
    }

    /// Whether `claim` is meant.
    pub fn refers_to(&self, claim: &Claim) -> bool {
        self.namespace == claim.namespace
            && self.name == claim.name
            && (self.uid.is_empty() || self.uid == claim.uid)
    }
}

/// How volumes come to be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageClass {
    /// Unique in the cluster.
    pub name: Arc<str>,
    /// Who makes volumes when there is none. `None`: nobody.
    pub maker: Option<Arc<str>>,
    /// A claim waits for its first pod before it gets a volume, so that both end up in the same place.
    pub waits: bool,
    /// The nodes for which volumes can be made. `None`: all.
    pub nodes: Option<NodeSelector>,
}

impl StorageClass {
    /// A class; its claims wait for their pods.
    pub fn new(name: impl Into<Arc<str>>, maker: Option<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            maker,
            waits: true,
            nodes: None,
        }
    }

    /// Says whether claims wait for their first pod.
    pub fn with_waiting(mut self, waits: bool) -> Self {
        self.waits = waits;
        self
    }

    /// Sets for which nodes volumes can be made.
    pub fn with_nodes(mut self, nodes: NodeSelector) -> Self {
        self.nodes = Some(nodes);
        self
    }
}

/// Room for new volumes of a class, near some nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageCapacity {
    /// Of this class.
    pub class: Arc<str>,
    /// Bytes of the largest volume that still fits. `None`: not known, so none does.
    pub largest: Option<i64>,
    /// The nodes that reach it. `None`: none.
    pub nodes: Option<NodeSelector>,
}

impl StorageCapacity {
    /// Room for a volume of up to so many bytes, for these nodes.
    pub fn new(class: impl Into<Arc<str>>, largest: i64, nodes: NodeSelector) -> Self {
        Self {
            class: class.into(),
            largest: Some(largest),
            nodes: Some(nodes),
        }
    }
}

/// A volume that a driver has attached to a node, or is about to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attachment {
    /// Who attaches it.
    pub driver: Arc<str>,
    /// To which node.
    pub node: Arc<str>,
    /// The volume's name.
    pub volume: Arc<str>,
}

impl Attachment {
    /// An attachment.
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
