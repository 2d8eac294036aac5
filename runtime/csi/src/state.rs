//! The volumes of the node and their users, in memory.

use crate::{api::Map, spec::Spec};
use k8s_openapi::api::authentication::v1::TokenRequestStatus;
use luthier_env::{MonotonicTime, WallTime, lock};
use luthier_kube::rules::VolumeId;
use luthier_kubelet::VolumeStats;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Mutex,
};

/// The volumes that a pod uses or waits for, or that may still be staged.
#[derive(Default)]
pub(crate) struct Volumes(Mutex<BTreeMap<VolumeId, Volume>>);

#[derive(Default)]
pub(crate) struct Volume {
    /// By target path.
    pub(crate) users: BTreeMap<PathBuf, User>,
    /// Set from before the first call to stage the volume until it is unstaged.
    pub(crate) staging: Option<Staging>,
    /// Whether the controller attaches it. That is unknown for a volume found at the start.
    pub(crate) needs_attachment: Option<bool>,
    pub(crate) expansion: Expansion,
}

#[derive(Clone)]
pub(crate) struct Staging {
    /// For a block volume, the name of the PersistentVolume that it was staged as.
    pub(crate) block_name: Option<String>,
    /// Whether this agent's last call has staged it.
    pub(crate) is_confirmed: bool,
}

#[derive(Copy, Clone, Default)]
pub(crate) struct Expansion {
    /// The size that the volume is known to have on this node.
    pub(crate) size_bytes: Option<i64>,
    /// Whether the last attempt has failed for good.
    pub(crate) has_failed: bool,
    /// Whether the driver has refused to expand the volume while it is in use.
    pub(crate) needs_remount: bool,
}

/// One pod's use of a volume.
#[derive(Default)]
pub(crate) struct User {
    pub(crate) pod_uid: String,
    pub(crate) publication: Publication,
    pub(crate) has_fs_group: bool,
    /// Whether this agent has completed the setup.
    pub(crate) is_set_up: bool,
    /// The tokens and their times of renewal, by audience and requested lifetime.
    pub(crate) tokens: BTreeMap<(String, Option<i64>), (TokenRequestStatus, WallTime)>,
    pub(crate) stats: Option<VolumeStats>,
    /// The start of the last measurement.
    pub(crate) measured: Option<MonotonicTime>,
}

#[derive(Clone, Default, PartialEq)]
pub(crate) enum Publication {
    /// The driver has not been called, or has failed for good.
    #[default]
    Absent,
    /// The outcome of a call is unknown, or an earlier agent has made it.
    Uncertain,
    /// Holds the publish context.
    Confirmed(Map),
}

impl Volume {
    /// Returns whether the driver may have mounted something.
    pub(crate) fn is_on_node(&self) -> bool {
        let mut users = self.users.values();
        self.staging.is_some() || users.any(|user| user.publication != Publication::Absent)
    }
}

impl Volumes {
    pub(crate) fn new(volumes: BTreeMap<VolumeId, Volume>) -> Self {
        Self(Mutex::new(volumes))
    }

    pub(crate) fn add_user(&self, spec: &Spec) {
        let mut all = lock(&self.0);
        let volume = all.entry(spec.id.clone()).or_default();
        let user = volume.users.entry(spec.target()).or_default();
        user.pod_uid.clone_from(&spec.pod_uid);
    }

    pub(crate) fn with<T>(&self, id: &VolumeId, work: impl FnOnce(&mut Volume) -> T) -> Option<T> {
        lock(&self.0).get_mut(id).map(work)
    }

    pub(crate) fn with_user<T>(&self, spec: &Spec, work: impl FnOnce(&mut User) -> T) -> Option<T> {
        let target = spec.target();
        self.with(&spec.id, |volume| volume.users.get_mut(&target).map(work))?
    }

    /// Makes the next pod stage each volume again that was among `before` and is not among `after`.
    pub(crate) fn note_detached(&self, before: &BTreeSet<String>, after: &BTreeSet<String>) {
        for (id, volume) in lock(&self.0).iter_mut() {
            let name = id.to_string();
            let is_detached = before.contains(&name) && !after.contains(&name);
            if let Some(staging) = volume.staging.as_mut().filter(|_| is_detached) {
                staging.is_confirmed = false;
            }
        }
    }

    /// Returns the volumes without users.
    pub(crate) fn idle(&self) -> Vec<VolumeId> {
        let all = lock(&self.0);
        let idle = all.iter().filter(|(_, volume)| volume.users.is_empty());
        idle.map(|(id, _)| id.clone()).collect()
    }

    /// Forgets a volume that is not staged, unless it has got a new user.
    pub(crate) fn remove_if_unused(&self, id: &VolumeId) {
        let mut all = lock(&self.0);
        if all.get(id).is_some_and(|volume| volume.users.is_empty()) {
            all.remove(id);
        }
    }

    /// Returns the drivers of the volumes of which it is unknown whether they need an attachment.
    pub(crate) fn drivers_in_doubt(&self) -> BTreeSet<String> {
        let all = lock(&self.0);
        let unknown = all
            .iter()
            .filter(|(_, volume)| volume.needs_attachment.is_none() && volume.is_on_node());
        unknown.map(|(id, _)| id.driver.clone()).collect()
    }

    /// Returns the Node's `volumesInUse`. Where it is unknown whether a volume needs an attachment,
    /// it does if it is `listed` in the Node's status or its driver is among the `attaching`.
    pub(crate) fn in_use(
        &self,
        listed: &BTreeSet<&String>,
        attaching: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let all = lock(&self.0);
        let attached = all.iter().filter_map(|(id, volume)| {
            let name = id.to_string();
            let may_be_attached = listed.contains(&name) || attaching.contains(&id.driver);
            let is_attached = volume.needs_attachment.unwrap_or(may_be_attached);
            is_attached.then_some(name)
        });
        attached.collect()
    }
}
