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

/// A claim by namespace and name.
type Key = (Arc<str>, Arc<str>);

/// The cluster's storage: it is read here and changed through the [`Snapshot`].
#[derive(Clone, Debug, Default)]
pub struct Storage {
    claims: HashMap<Key, Arc<Claim>>,
    volumes: HashMap<Arc<str>, Arc<Volume>>,
    /// Volumes that name no claim, by class and then by size: the smallest that will do is taken.
    free: BTreeMap<Arc<str>, BTreeSet<(i64, Arc<str>)>>,
    /// Volumes that name their claim.
    given: BTreeMap<Key, BTreeSet<Arc<str>>>,
    classes: BTreeMap<Arc<str>, Arc<StorageClass>>,
    pools: BTreeMap<Arc<str>, Arc<StorageCapacity>>,
    /// Makers of volumes that say how much room there is.
    measured: BTreeSet<Arc<str>>,
    /// By node, then by the attachment's own name.
    attachments: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Attachment>>,
    /// Where pods are that use a claim; a node is there once for each pod.
    users: HashMap<Key, Vec<NodeId>>,
    /// What was decided and is not true in the world yet, and for how many pods.
    decided: BTreeMap<Key, (ClaimBinding, usize)>,
    decided_for: BTreeMap<PodUid, Vec<ClaimBinding>>,
    /// Volumes that were decided to go to a claim.
    taken: BTreeSet<Arc<str>>,
}

/// How a claim is to be met for a pod that has been placed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClaimBinding {
    /// With a volume that is there.
    Bind {
        /// Whose.
        claim: ClaimRef,
        /// Which.
        volume: Arc<str>,
    },
    /// With a new volume that this node can reach.
    Make {
        /// Whose.
        claim: ClaimRef,
        /// The node's name.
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
    /// A claim, as far as it is known.
    pub fn claim(&self, namespace: &Arc<str>, name: &Arc<str>) -> Option<&Arc<Claim>> {
        self.claims.get(&(namespace.clone(), name.clone()))
    }

    /// A volume.
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(name)
    }

    /// A class.
    pub fn class(&self, name: &str) -> Option<&Arc<StorageClass>> {
        self.classes.get(name)
    }

    /// Where new volumes of a class have room. `None`: their maker does not say, so there is room everywhere.
    pub fn capacities(
        &self,
        class: &StorageClass,
    ) -> Option<impl Iterator<Item = &Arc<StorageCapacity>>> {
        let maker = class.maker.as_ref();
        let of_class = self.pools.values().filter(|p| p.class == class.name);
        maker
            .is_some_and(|m| self.measured.contains(m))
            .then_some(of_class)
    }

    /// The nodes of the pods that use a claim, once for each pod.
    pub fn users(&self, namespace: &Arc<str>, name: &Arc<str>) -> &[NodeId] {
        let key = (namespace.clone(), name.clone());
        self.users.get(&key).map_or(&[], |nodes| &nodes[..])
    }

    /// How the claims of a pod that was placed are to be met.
    pub fn provisions(&self, pod: &PodUid) -> impl Iterator<Item = &ClaimBinding> {
        self.decided_for.get(pod).into_iter().flatten()
    }

    /// The volumes that a claim has, or will have: their nodes are its nodes.
    pub fn prebound_volumes<'a>(
        &'a self,
        claim: &'a Claim,
    ) -> impl Iterator<Item = &'a Arc<Volume>> {
        let key = (claim.namespace.clone(), claim.name.clone());
        let decided = match self.decided.get(&key) {
            Some((ClaimBinding::Bind { claim: of, volume }, _)) if of.refers_to(claim) => {
                Some(volume)
            }
            _ => None,
        };
        let given = self.given.get(&key).into_iter().flatten();
        let volumes = given.chain(decided).filter_map(|v| self.volumes.get(v));
        volumes.filter(|v| v.claim.as_ref().is_none_or(|of| of.refers_to(claim)))
    }

    /// The volumes of a class that nobody has, smallest first.
    pub fn free(&self, class: &str) -> impl Iterator<Item = &Arc<Volume>> {
        let names = self.free.get(class).into_iter().flatten();
        let names = names.filter(|(_, name)| !self.taken.contains(name));
        names.filter_map(|(_, name)| self.volumes.get(name))
    }

    /// The node for which a volume is being made for a claim.
    pub fn selected_node<'a>(&'a self, claim: &'a Claim) -> Option<&'a Arc<str>> {
        let key = (claim.namespace.clone(), claim.name.clone());
        let decided = match self.decided.get(&key) {
            Some((ClaimBinding::Make { claim: of, node }, _)) if of.refers_to(claim) => Some(node),
            _ => None,
        };
        claim.node.as_ref().or(decided)
    }

    /// What is attached to a node: the driver, and its name for the volume.
    pub fn attached_to(&self, node: &str) -> impl Iterator<Item = (&Arc<str>, &Arc<str>)> {
        let here = self.attachments.get(node).into_iter().flatten();
        here.filter_map(|(_, a)| {
            Some((&a.driver, &self.volumes.get(&a.volume)?.handle.as_ref()?.1))
        })
    }

    /// Files a volume where it is looked for.
    fn file(&mut self, volume: &Volume) {
        match &volume.claim {
            Some(of) => {
                let key = (of.namespace.clone(), of.name.clone());
                let given = self.given.entry(key).or_default();
                given.insert(volume.name.clone());
            }
            None => {
                let free = self.free.entry(volume.class.clone()).or_default();
                free.insert((volume.size, volume.name.clone()));
            }
        }
    }

    fn unfile(&mut self, volume: &Volume) {
        match &volume.claim {
            Some(of) => {
                let key = (of.namespace.clone(), of.name.clone());
                if let Some(given) = self.given.get_mut(&key) {
                    given.remove(&volume.name);
                    if given.is_empty() {
                        self.given.remove(&key);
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

    fn forget(&mut self, claim: &Key) {
        if let Some((ClaimBinding::Bind { volume, .. }, _)) = self.decided.remove(claim) {
            self.taken.remove(&volume);
        }
    }

    pub(super) fn use_claims(&mut self, pod: &PodInfo, node: NodeId) {
        for name in pod.volumes.iter().filter_map(PodVolume::claim) {
            let key = (pod.namespace.clone(), name.clone());
            self.users.entry(key).or_default().push(node);
        }
    }

    pub(super) fn leave_claims(&mut self, pod: &PodInfo, node: NodeId) {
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
    /// The cluster's storage.
    pub fn storage(&self) -> &Storage {
        &self.state.storage
    }

    fn storage_mut(&mut self) -> &mut Storage {
        self.changed(Change::Others);
        Arc::make_mut(&mut self.state.storage)
    }

    /// What was worked out for the pods that use this claim holds no longer.
    fn recount(&mut self, claim: &Key) {
        let users = self.state.storage.users.get(claim);
        for node in users.cloned().unwrap_or_default() {
            let number = self.history.version();
            Arc::make_mut(&mut self.state.pods_versions)[node.index()] = number;
        }
    }

    /// Says what a claim is like, or that it is gone.
    pub fn set_claim(
        &mut self,
        namespace: impl Into<Arc<str>>,
        name: impl Into<Arc<str>>,
        claim: Option<Claim>,
    ) {
        let key = (namespace.into(), name.into());
        let storage = self.storage_mut();
        // Once it has its volume nothing is left to be decided
        if claim.as_ref().is_none_or(|c| c.bound) {
            storage.forget(&key);
        }
        match claim {
            Some(claim) => storage.claims.insert(key.clone(), Arc::new(claim)),
            None => storage.claims.remove(&key),
        };
        self.recount(&key);
    }

    /// Says what a volume is like, or that it is gone.
    pub fn set_volume(&mut self, name: impl Into<Arc<str>>, volume: Option<Volume>) {
        let name = name.into();
        let storage = self.storage_mut();
        let old = storage.volumes.remove(&name);
        if let Some(old) = &old {
            storage.unfile(old);
        }
        if let Some(volume) = &volume {
            storage.file(volume);
            storage.volumes.insert(name, Arc::new(volume.clone()));
        }
        let old = old.and_then(|v| v.claim.clone());
        for of in old.into_iter().chain(volume.and_then(|v| v.claim)) {
            self.recount(&(of.namespace, of.name));
        }
    }

    /// Says what a class is like, or that it is gone.
    pub fn set_storage_class(&mut self, name: impl Into<Arc<str>>, class: Option<StorageClass>) {
        let all = &mut self.storage_mut().classes;
        match class {
            Some(class) => all.insert(name.into(), Arc::new(class)),
            None => all.remove(&name.into()),
        };
        // Claims without a volume are counted by who makes the volumes of their class
        let users = self.state.storage.users.keys().cloned();
        for claim in users.collect::<Vec<_>>() {
            self.recount(&claim);
        }
    }

    /// Says where there is room for new volumes, under a name of the caller's, or that it is gone.
    pub fn set_storage_capacity(
        &mut self,
        name: impl Into<Arc<str>>,
        pool: Option<StorageCapacity>,
    ) {
        let all = &mut self.storage_mut().pools;
        match pool {
            Some(pool) => all.insert(name.into(), Arc::new(pool)),
            None => all.remove(&name.into()),
        };
    }

    /// Says whether a maker of volumes tells, by [`StorageCapacity`]s, how much room it has.
    pub fn set_capacity_tracking(&mut self, maker: impl Into<Arc<str>>, measured: bool) {
        let all = &mut self.storage_mut().measured;
        match measured {
            true => all.insert(maker.into()),
            false => all.remove(&maker.into()),
        };
    }

    /// Says that a volume is attached to a node, under a name of the caller's.
    pub fn attach(&mut self, name: impl Into<Arc<str>>, attachment: Attachment) {
        let node = attachment.node.clone();
        let all = &mut self.storage_mut().attachments;
        let here = all.entry(node.clone()).or_default();
        here.insert(name.into(), attachment);
        self.recount_node(&node);
    }

    /// Takes [`attach`](Self::attach) back.
    pub fn detach(&mut self, name: &str, node: &str) {
        let all = &mut self.storage_mut().attachments;
        if let Some(here) = all.get_mut(node) {
            here.remove(name);
            if here.is_empty() {
                all.remove(node);
            }
        }
        self.recount_node(node);
    }

    fn recount_node(&mut self, name: &str) {
        if let Some(node) = self.state.by_name.get(name).copied() {
            let number = self.history.version();
            Arc::make_mut(&mut self.state.pods_versions)[node.index()] = number;
        }
    }

    /// Remembers how the claims of a pod are to be met, until they are or [`unprovision`](Self::unprovision) takes it back.
    pub fn provision(&mut self, pod: &PodUid, provisions: Vec<ClaimBinding>) {
        if provisions.is_empty() {
            return;
        }
        let storage = self.storage_mut();
        for provision in &provisions {
            let key = provision.key();
            match storage.decided.get_mut(&key) {
                // Several pods may use one claim, which is met for as long as one of them needs it
                Some((known, pods)) if known == provision => *pods += 1,
                _ => {
                    storage.forget(&key);
                    if let ClaimBinding::Bind { volume, .. } = provision {
                        storage.taken.insert(volume.clone());
                    }
                    storage.decided.insert(key, (provision.clone(), 1));
                }
            }
        }
        storage.decided_for.insert(pod.clone(), provisions);
    }

    /// Takes [`provision`](Self::provision) back.
    pub fn unprovision(&mut self, pod: &PodUid) {
        if self.state.storage.decided_for.contains_key(pod) {
            let storage = self.storage_mut();
            for provision in storage.decided_for.remove(pod).into_iter().flatten() {
                let key = provision.key();
                match storage.decided.get_mut(&key) {
                    Some((known, pods)) if *known == provision && *pods > 1 => *pods -= 1,
                    Some((known, _)) if *known == provision => storage.forget(&key),
                    _ => {}
                }
            }
        }
    }
}
