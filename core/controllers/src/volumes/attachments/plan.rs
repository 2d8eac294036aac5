//! The next step for one volume on one node.
//!
//! Source: `pkg/controller/volume/attachdetach/reconciler/reconciler.go`.

use super::VolumeId;
use crate::nodes::taints::{OUT_OF_SERVICE, readiness, taints_of};
use k8s_openapi::api::{core::v1::Node, storage::v1::VolumeAttachment};
use kube::ResourceExt;
use luthier_kube::TrimmedPod;
use std::{sync::Arc, time::Duration};

/// The time after which a volume that no pod needs is detached from an unready node that still
/// reports it in use.
pub(super) const MAX_UNMOUNT_WAIT: Duration = Duration::from_secs(6 * 60);
/// The annotation with which a kubelet leaves attaching to this controller. Until a Node has it,
/// its `volumesInUse` may be incomplete.
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// The state of one volume on one node.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) node_name: String,
    pub(super) node: Option<Arc<Node>>,
    /// The pods on the node that need the volume.
    pub(super) pods: Vec<Arc<TrimmedPod>>,
    /// The PersistentVolume through which they use it. Empty without pods.
    pub(super) volume_name: String,
    pub(super) attachment: Option<Arc<VolumeAttachment>>,
    /// Whether the Node was deleted while it is known not to have used the volume.
    pub(super) was_unused_at_deletion: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Settled,
    /// Create the VolumeAttachment.
    Attach,
    /// Add the volume to `status.volumesAttached`, which lets the kubelet mount it.
    List,
    /// Remove it from there.
    Unlist,
    /// Remove it from there, and then delete the VolumeAttachment.
    Detach(Option<Force>),
    /// The node does not exist, or does not leave attaching to this controller.
    AwaitNode,
    /// The volume may be on one node only, and is on another.
    AwaitOtherNode,
    /// A pod needs the volume, which the caches do not show yet.
    AwaitCaches,
    AwaitAttacher,
    AwaitUnmount,
    AwaitDetacher,
}

/// The reason to detach a volume that may still be mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Force {
    OutOfService,
    Timeout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Ready,
    Unready,
    /// An administrator has declared that the machine is off.
    OutOfService,
}

impl Step {
    pub(super) fn is_action(self) -> bool {
        matches!(
            self,
            Self::Attach | Self::List | Self::Unlist | Self::Detach(_)
        )
    }
}

impl Placement {
    pub(super) fn is_wanted(&self) -> bool {
        !self.pods.is_empty()
    }

    fn is_attached(&self) -> bool {
        let status = self.attachment.as_ref().and_then(|a| a.status.as_ref());
        status.is_some_and(|status| status.attached)
    }

    /// Returns the next step. `is_blocked` is set if the volume may be on one node only and is on
    /// another. `waited` is the time since pods began or ceased to need it here.
    pub(super) fn next_step(&self, id: &VolumeId, is_blocked: bool, waited: Duration) -> Step {
        let name = id.to_string();
        let node = self.node.as_deref();
        let is_listed = node.is_some_and(|node| listed(node).any(|other| other == name));

        match &self.attachment {
            None if is_listed => Step::Unlist,
            None if !self.is_wanted() => Step::Settled,
            None if !node.is_some_and(is_managed) => Step::AwaitNode,
            None if is_blocked => Step::AwaitOtherNode,
            None => Step::Attach,
            // A deletion cannot be undone. Pods that need the volume get a new attachment after it.
            Some(attachment) if attachment.metadata.deletion_timestamp.is_some() => {
                if is_listed {
                    Step::Unlist
                } else {
                    Step::AwaitDetacher
                }
            }
            Some(_) if !self.is_wanted() => self.step_to_detach(&name, waited),
            Some(_) if node.is_none() => Step::AwaitNode,
            Some(_) => match (self.is_attached(), is_listed) {
                (true, true) => Step::Settled,
                (true, false) => Step::List,
                (false, true) => Step::Unlist,
                (false, false) => Step::AwaitAttacher,
            },
        }
    }

    fn step_to_detach(&self, name: &str, waited: Duration) -> Step {
        let reports_use = |node: &Node| in_use(node).any(|other| other == name);

        // A Node that has registered again counts as deleted until it has reported its volumes.
        let node = self.node.as_deref().filter(|node| {
            is_managed(node) || reports_use(node) || health(node) == Health::OutOfService
        });
        let may_be_mounted = match node {
            Some(node) => reports_use(node),
            // The machine of a deleted Node may still be running, with the volume mounted.
            None => self.is_attached() && !self.was_unused_at_deletion,
        };

        match node.map_or(Health::Unready, health) {
            _ if !may_be_mounted => Step::Detach(None),
            Health::OutOfService => Step::Detach(Some(Force::OutOfService)),
            Health::Unready if waited >= MAX_UNMOUNT_WAIT => Step::Detach(Some(Force::Timeout)),
            Health::Unready | Health::Ready => Step::AwaitUnmount,
        }
    }
}

pub(super) fn is_managed(node: &Node) -> bool {
    node.annotations().contains_key(MANAGED)
}

pub(super) fn health(node: &Node) -> Health {
    if taints_of(node).iter().any(|t| t.key == OUT_OF_SERVICE) {
        Health::OutOfService
    } else if readiness(node) == Some("True") {
        Health::Ready
    } else {
        Health::Unready
    }
}

/// Returns the unique names in a node's `status.volumesAttached`.
pub(super) fn listed(node: &Node) -> impl Iterator<Item = &str> {
    let lists = node.status.iter().flat_map(|s| &s.volumes_attached);
    lists.flatten().map(|volume| volume.name.as_str())
}

/// Returns the unique names in a node's `status.volumesInUse`.
pub(super) fn in_use(node: &Node) -> impl Iterator<Item = &str> {
    let lists = node.status.iter().flat_map(|s| &s.volumes_in_use);
    lists.flatten().map(String::as_str)
}
