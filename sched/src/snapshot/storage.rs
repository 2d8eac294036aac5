//! The storage state of a snapshot: claims, volumes and assumed bindings.

use super::{Change, Snapshot};
use crate::{
    Attachment, Claim, ClaimRef, NodeId, PodInfo, PodUid, PodVolume, StorageCapacity, StorageClass,
    Volume,
};
use luthier_env::HashMap;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A claim's namespace and name.
type Key = (Arc<str>, Arc<str>);

/// The cluster's claims, volumes and storage classes. Modify them through the [`Snapshot`].
#[derive(Clone, Debug, Default)]
pub struct Storage {
    claims: HashMap<Key, Arc<Claim>>,
    volumes: HashMap<Arc<str>, Arc<Volume>>,
    /// The volumes without a `claimRef`, by class and then by size, so that the smallest match is
    /// found first.
    free: BTreeMap<Arc<str>, BTreeSet<(i64, Arc<str>)>>,
    /// The volumes with a `claimRef`, by claim.
    prebound: BTreeMap<Key, BTreeSet<Arc<str>>>,
    classes: BTreeMap<Arc<str>, Arc<StorageClass>>,
    capacities: BTreeMap<Arc<str>, Arc<StorageCapacity>>,
    /// The provisioners that publish their storage capacity.
    tracks_capacity: BTreeSet<Arc<str>>,
    /// The attachments, keyed by node and then by attachment name.
    attachments: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Attachment>>,
    /// The node of each pod that uses a claim. A node appears once per pod.
    users: HashMap<Key, Vec<NodeId>>,
    /// The assumed bindings that have not been observed yet, each with the number of pods that need
    /// it.
    assumed: BTreeMap<Key, (ClaimBinding, usize)>,
    assumed_by_pod: BTreeMap<PodUid, Vec<ClaimBinding>>,
    /// The volumes that assumed bindings use.
    assumed_volumes: BTreeSet<Arc<str>>,
}

/// The binding chosen for a claim of a reserved pod.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClaimBinding {
    /// Bind the claim to an existing volume.
    Bind {
        /// The claim to bind.
        claim: ClaimRef,
        /// The volume's name.
        volume: Arc<str>,
    },
    /// Provision a new volume that the node can access.
    #[doc(alias = "Provision")]
    Make {
        /// The claim to provision a volume for.
        claim: ClaimRef,
        /// The name of the selected node.
        node: Arc<str>,
    },
}

impl ClaimBinding {
    fn key(&self) -> Key {
        let (Self::Bind { claim, .. } | Self::Make { claim, .. }) = self;
        (claim.namespace.clone(), claim.name.clone())
    }
}

impl Storage {
    /// Returns a claim by namespace and name.
    pub fn claim(&self, namespace: &Arc<str>, name: &Arc<str>) -> Option<&Arc<Claim>> {
        self.claims.get(&(namespace.clone(), name.clone()))
    }

    /// Returns a volume by name.
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(name)
    }

    /// Returns a storage class by name.
    pub fn class(&self, name: &str) -> Option<&Arc<StorageClass>> {
        self.classes.get(name)
    }

    /// Returns the storage capacities of a class, or `None` if its provisioner publishes none and
    /// capacity is assumed to be unlimited.
    pub fn capacities(
        &self,
        class: &StorageClass,
    ) -> Option<impl Iterator<Item = &Arc<StorageCapacity>>> {
        let provisioner = class.maker.as_ref();
        let of_class = self.capacities.values().filter(|p| p.class == class.name);
        provisioner
            .is_some_and(|m| self.tracks_capacity.contains(m))
            .then_some(of_class)
    }

    /// Returns the node of each pod that uses a claim.
    pub fn users(&self, namespace: &Arc<str>, name: &Arc<str>) -> &[NodeId] {
        let key = (namespace.clone(), name.clone());
        self.users.get(&key).map_or(&[], |nodes| &nodes[..])
    }

    /// Returns the bindings chosen for the claims of a reserved pod.
    pub fn provisions(&self, pod: &PodUid) -> impl Iterator<Item = &ClaimBinding> {
        self.assumed_by_pod.get(pod).into_iter().flatten()
    }

    /// Returns the volumes that are bound, pre-bound or assumed to be bound to `claim`. They
    /// determine the nodes on which it can be used.
    pub fn prebound_volumes<'a>(
        &'a self,
        claim: &'a Claim,
    ) -> impl Iterator<Item = &'a Arc<Volume>> {
        let key = (claim.namespace.clone(), claim.name.clone());
        let assumed = match self.assumed.get(&key) {
            Some((
                ClaimBinding::Bind {
                    claim: claim_ref,
                    volume,
                },
                _,
            )) if claim_ref.refers_to(claim) => Some(volume),
            _ => None,
        };
        let prebound = self.prebound.get(&key).into_iter().flatten();
        let volumes = prebound.chain(assumed).filter_map(|v| self.volumes.get(v));
        volumes.filter(|v| {
            v.claim
                .as_ref()
                .is_none_or(|claim_ref| claim_ref.refers_to(claim))
        })
    }

    /// Returns the unclaimed volumes of a class, smallest first.
    pub fn free(&self, class: &str) -> impl Iterator<Item = &Arc<Volume>> {
        let names = self.free.get(class).into_iter().flatten();
        let names = names.filter(|(_, name)| !self.assumed_volumes.contains(name));
        names.filter_map(|(_, name)| self.volumes.get(name))
    }

    /// Returns the node for which a volume is being provisioned for `claim`.
    pub fn selected_node<'a>(&'a self, claim: &'a Claim) -> Option<&'a Arc<str>> {
        let key = (claim.namespace.clone(), claim.name.clone());
        let assumed = match self.assumed.get(&key) {
            Some((
                ClaimBinding::Make {
                    claim: claim_ref,
                    node,
                },
                _,
            )) if claim_ref.refers_to(claim) => Some(node),
            _ => None,
        };
        claim.node.as_ref().or(assumed)
    }

    /// Returns the driver and the handle of each volume that is attached to a node.
    pub fn attached_to(&self, node: &str) -> impl Iterator<Item = (&Arc<str>, &Arc<str>)> {
        let on_node = self.attachments.get(node).into_iter().flatten();
        on_node.filter_map(|(_, a)| {
            Some((&a.driver, &self.volumes.get(&a.volume)?.handle.as_ref()?.1))
        })
    }

    /// Adds a volume to the `prebound` or the `free` index.
    fn index_volume(&mut self, volume: &Volume) {
        match &volume.claim {
            Some(claim_ref) => {
                let key = (claim_ref.namespace.clone(), claim_ref.name.clone());
                let prebound = self.prebound.entry(key).or_default();
                prebound.insert(volume.name.clone());
            }
            None => {
                let free = self.free.entry(volume.class.clone()).or_default();
                free.insert((volume.size, volume.name.clone()));
            }
        }
    }

    fn unindex_volume(&mut self, volume: &Volume) {
        match &volume.claim {
            Some(claim_ref) => {
                let key = (claim_ref.namespace.clone(), claim_ref.name.clone());
                if let Some(prebound) = self.prebound.get_mut(&key) {
                    prebound.remove(&volume.name);
                    if prebound.is_empty() {
                        self.prebound.remove(&key);
                    }
                }
            }
            None => {
                if let Some(free) = self.free.get_mut(&volume.class) {
                    free.remove(&(volume.size, volume.name.clone()));
                    if free.is_empty() {
                        self.free.remove(&volume.class);
                    }
                }
            }
        }
    }

    fn forget_assumed(&mut self, claim: &Key) {
        if let Some((ClaimBinding::Bind { volume, .. }, _)) = self.assumed.remove(claim) {
            self.assumed_volumes.remove(&volume);
        }
    }

    pub(super) fn add_claim_users(&mut self, pod: &PodInfo, node: NodeId) {
        for name in pod.volumes.iter().filter_map(PodVolume::claim) {
            let key = (pod.namespace.clone(), name.clone());
            self.users.entry(key).or_default().push(node);
        }
    }

    pub(super) fn remove_claim_users(&mut self, pod: &PodInfo, node: NodeId) {
        for name in pod.volumes.iter().filter_map(PodVolume::claim) {
            let key = (pod.namespace.clone(), name.clone());
            if let Some(users) = self.users.get_mut(&key) {
                if let Some(at) = users.iter().position(|n| *n == node) {
                    users.swap_remove(at);
                }
                if users.is_empty() {
                    self.users.remove(&key);
                }
            }
        }
    }
}

impl Snapshot {
    /// Returns the cluster's storage state.
    pub fn storage(&self) -> &Storage {
        &self.state.storage
    }

    fn storage_mut(&mut self) -> &mut Storage {
        self.record_change(Change::Others);
        Arc::make_mut(&mut self.state.storage)
    }

    /// Invalidates cached results for the nodes whose pods use `claim`.
    fn invalidate_users(&mut self, claim: &Key) {
        let users = self.state.storage.users.get(claim);
        for node in users.cloned().unwrap_or_default() {
            let number = self.history.version();
            Arc::make_mut(&mut self.state.pods_versions)[node.index()] = number;
        }
    }

    /// Adds or updates a PersistentVolumeClaim, or removes it if `claim` is `None`.
    pub fn set_claim(
        &mut self,
        namespace: impl Into<Arc<str>>,
        name: impl Into<Arc<str>>,
        claim: Option<Claim>,
    ) {
        let key = (namespace.into(), name.into());
        let storage = self.storage_mut();
        // A bound or deleted claim no longer needs its assumed binding.
        if claim.as_ref().is_none_or(|c| c.bound) {
            storage.forget_assumed(&key);
        }
        match claim {
            Some(claim) => storage.claims.insert(key.clone(), Arc::new(claim)),
            None => storage.claims.remove(&key),
        };
        self.invalidate_users(&key);
    }

    /// Adds or updates a PersistentVolume, or removes it if `volume` is `None`.
    pub fn set_volume(&mut self, name: impl Into<Arc<str>>, volume: Option<Volume>) {
        let name = name.into();
        let storage = self.storage_mut();
        let old = storage.volumes.remove(&name);
        if let Some(old) = &old {
            storage.unindex_volume(old);
        }
        if let Some(volume) = &volume {
            storage.index_volume(volume);
            storage.volumes.insert(name, Arc::new(volume.clone()));
        }
        let old = old.and_then(|v| v.claim.clone());
        for claim_ref in old.into_iter().chain(volume.and_then(|v| v.claim)) {
            self.invalidate_users(&(claim_ref.namespace, claim_ref.name));
        }
    }

    /// Adds or updates a storage class, or removes it if `class` is `None`.
    pub fn set_storage_class(&mut self, name: impl Into<Arc<str>>, class: Option<StorageClass>) {
        let all = &mut self.storage_mut().classes;
        match class {
            Some(class) => all.insert(name.into(), Arc::new(class)),
            None => all.remove(&name.into()),
        };
        // Unbound claims count against the attach limit of their class's provisioner.
        let users = self.state.storage.users.keys().cloned();
        for claim in users.collect::<Vec<_>>() {
            self.invalidate_users(&claim);
        }
    }

    /// Sets or removes a CSIStorageCapacity, under a name that the caller chooses.
    pub fn set_storage_capacity(
        &mut self,
        name: impl Into<Arc<str>>,
        capacity: Option<StorageCapacity>,
    ) {
        let all = &mut self.storage_mut().capacities;
        match capacity {
            Some(capacity) => all.insert(name.into(), Arc::new(capacity)),
            None => all.remove(&name.into()),
        };
    }

    /// Sets whether a provisioner publishes [`StorageCapacity`] objects (a CSIDriver's
    /// `storageCapacity`).
    pub fn set_capacity_tracking(
        &mut self,
        provisioner: impl Into<Arc<str>>,
        tracks_capacity: bool,
    ) {
        let all = &mut self.storage_mut().tracks_capacity;
        if tracks_capacity {
            all.insert(provisioner.into());
        } else {
            all.remove(&provisioner.into());
        }
    }

    /// Records a VolumeAttachment, under a name that the caller chooses.
    pub fn attach(&mut self, name: impl Into<Arc<str>>, attachment: Attachment) {
        let node = attachment.node.clone();
        let all = &mut self.storage_mut().attachments;
        let on_node = all.entry(node.clone()).or_default();
        on_node.insert(name.into(), attachment);
        self.invalidate_node(&node);
    }

    /// Reverts [`attach`](Self::attach).
    pub fn detach(&mut self, name: &str, node: &str) {
        let all = &mut self.storage_mut().attachments;
        if let Some(on_node) = all.get_mut(node) {
            on_node.remove(name);
            if on_node.is_empty() {
                all.remove(node);
            }
        }
        self.invalidate_node(node);
    }

    fn invalidate_node(&mut self, name: &str) {
        if let Some(node) = self.state.by_name.get(name).copied() {
            let number = self.history.version();
            Arc::make_mut(&mut self.state.pods_versions)[node.index()] = number;
        }
    }

    /// Assumes the bindings of a pod's claims, until the claims are bound or
    /// [`unprovision`](Self::unprovision) is called.
    #[doc(alias = "AssumePodVolumes")]
    pub fn provision(&mut self, pod: &PodUid, provisions: Vec<ClaimBinding>) {
        if provisions.is_empty() {
            return;
        }
        let storage = self.storage_mut();
        for provision in &provisions {
            let key = provision.key();
            match storage.assumed.get_mut(&key) {
                // Several pods may share a claim. The binding stays while any of them needs it.
                Some((existing, pods)) if existing == provision => *pods += 1,
                _ => {
                    storage.forget_assumed(&key);
                    if let ClaimBinding::Bind { volume, .. } = provision {
                        storage.assumed_volumes.insert(volume.clone());
                    }
                    storage.assumed.insert(key, (provision.clone(), 1));
                }
            }
        }
        storage.assumed_by_pod.insert(pod.clone(), provisions);
    }

    /// Reverts [`provision`](Self::provision).
    #[doc(alias = "RevertAssumedPodVolumes")]
    pub fn unprovision(&mut self, pod: &PodUid) {
        if self.state.storage.assumed_by_pod.contains_key(pod) {
            let storage = self.storage_mut();
            for provision in storage.assumed_by_pod.remove(pod).into_iter().flatten() {
                let key = provision.key();
                match storage.assumed.get_mut(&key) {
                    Some((existing, pods)) if *existing == provision && *pods > 1 => *pods -= 1,
                    Some((existing, _)) if *existing == provision => storage.forget_assumed(&key),
                    _ => {}
                }
            }
        }
    }
}
