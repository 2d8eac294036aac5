//! Sources: `pkg/scheduler/framework/plugins/volumebinding/volume_binding.go` and
//! `pkg/scheduler/framework/plugins/volumebinding/binder.go`.

use super::{not_found, uses};
use crate::{
    AccessMode, Claim, ClaimBinding, ClaimRef, Event, FilterPlugin, NodeId, NodeSet, PodInfo,
    PodUid, PodVolume, PreFilterResult, Reason, Rejection, Resolution, Snapshot, Storage,
    StorageClass, Volume,
};
use std::{collections::BTreeSet, sync::Arc};

/// A plugin that requires a node to be able to access the pod's bound volumes, and to bind or
/// provision volumes for its unbound claims. It chooses those volumes in Reserve.
#[derive(Debug, Default)]
pub struct VolumeBinding;

const NAME: &str = "VolumeBinding";
const NODE_AFFINITY_CONFLICT: Reason = Reason::fixed(
    "node(s) didn't match PersistentVolume's node affinity",
    Resolution::None,
);
const NO_MATCHING_VOLUME: Reason = Reason::fixed(
    "node(s) didn't find available persistent volumes to bind",
    Resolution::None,
);
const NOT_ENOUGH_STORAGE: Reason =
    Reason::fixed("node(s) did not have enough free storage", Resolution::None);
const VOLUME_NOT_FOUND: Reason = Reason::fixed(
    "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
    Resolution::None,
);

/// The claims of one pod, grouped by binding state.
#[derive(Debug, Default)]
struct Claims {
    bound: Vec<Arc<Claim>>,
    /// Unbound `WaitForFirstConsumer` claims, whose volumes are chosen together with the node.
    delayed: Vec<Arc<Claim>>,
    /// Whether there is an unbound claim that the PersistentVolume controller must bind first.
    has_unbound_immediate: bool,
}

impl Claims {
    fn of(pod: &PodInfo, storage: &Storage) -> Result<Self, String> {
        let mut all = Self::default();
        for volume in &pod.volumes {
            let Some(name) = volume.claim() else {
                continue;
            };
            let ephemeral = matches!(volume, PodVolume::OwnClaim(_));
            let Some(claim) = storage.claim(&pod.namespace, name) else {
                return Err(if ephemeral {
                    format!(
                        "waiting for ephemeral volume controller to create the persistentvolumeclaim \"{name}\""
                    )
                } else {
                    not_found("persistentvolumeclaim", name)
                });
            };
            if claim.lost {
                let volume = claim.volume.as_deref().unwrap_or_default();
                return Err(format!(
                    "persistentvolumeclaim \"{name}\" bound to non-existent persistentvolume \"{volume}\""
                ));
            }
            if claim.ending {
                return Err(format!("persistentvolumeclaim \"{name}\" is being deleted"));
            }
            if ephemeral && claim.owner.as_ref() != Some(&pod.uid) {
                let (namespace, pod) = (&pod.namespace, &pod.name);
                return Err(format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
                ));
            }
            let class = storage.class(&claim.class);
            match &claim.volume {
                Some(_) if claim.bound => all.bound.push(claim.clone()),
                None if class.is_some_and(|c| c.waits) => all.delayed.push(claim.clone()),
                _ => all.has_unbound_immediate = true,
            }
        }
        Ok(all)
    }
}

fn accessible_from(cluster: &Snapshot, volume: &Volume, nodes: &NodeSet) -> NodeSet {
    let mut accessible_from = nodes.clone();
    if let Some(selector) = &volume.nodes {
        accessible_from.intersect(&cluster.select(selector));
    }
    accessible_from
}

/// Returns whether `volume` can satisfy `claim`, ignoring topology.
fn is_compatible(volume: &Volume, claim: &Claim) -> bool {
    volume.size >= claim.size.unwrap_or(0)
        && volume.block == claim.block
        && volume.attributes == claim.attributes
        && !volume.ending
}

/// Returns whether a volume that is not pre-bound to `claim` can be bound to it.
fn is_bindable(volume: &Volume, claim: &Claim) -> bool {
    let has = |mode: &AccessMode| volume.access.contains(mode);
    let wanted = claim.volumes.as_ref();
    is_compatible(volume, claim)
        && volume.available
        && wanted.is_none_or(|w| w.matches(&volume.labels))
        && claim.access.iter().all(has)
}

/// A claim and its matching volumes, each with the nodes on which it would be chosen.
type Match = (Arc<Claim>, Vec<(Arc<Volume>, NodeSet)>);

/// The binding plan for a pod's `WaitForFirstConsumer` claims.
#[derive(Debug, Default)]
struct Plan {
    matches: Vec<Match>,
    /// The claims that need a provisioned volume, each with the nodes on which they do.
    to_provision: Vec<(Arc<Claim>, NodeSet)>,
}

impl Plan {
    /// Plans volumes for `claims` on each of `nodes`, and removes the nodes on which that fails.
    fn build(
        claims: &[Arc<Claim>],
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) -> Self {
        let storage = cluster.storage();
        let mut plan = Self::default();
        let (provisioning, mut unbound): (Vec<_>, Vec<_>) = claims
            .iter()
            .cloned()
            .partition(|c| storage.selected_node(c).is_some());
        for claim in provisioning {
            let usable_on = storage.selected_node(&claim).and_then(|n| cluster.node(n));
            let mut rejected = nodes.clone();
            usable_on.into_iter().for_each(|n| rejected.remove(n));
            why.refuse(NAME, &NO_MATCHING_VOLUME, &rejected);
            nodes.subtract(&rejected);
            plan.to_provision.push((claim, nodes.clone()));
        }
        // Match the smallest claims first, so that large volumes remain for large claims.
        unbound.sort_by_key(|c| c.size);
        for claim in unbound {
            let (found, unmet) = plan.find(&claim, cluster, nodes);
            plan.matches.push((claim.clone(), found));
            if !unmet.is_empty() {
                plan.to_provision.push((claim, unmet));
            }
        }
        for (claim, unmet) in &plan.to_provision {
            let mut left = unmet.clone();
            left.intersect(nodes);
            let (unsupported, no_capacity) = cannot_provision(claim, cluster, &left);
            why.refuse(NAME, &NO_MATCHING_VOLUME, &unsupported);
            why.refuse(NAME, &NOT_ENOUGH_STORAGE, &no_capacity);
            nodes.subtract(&unsupported);
            nodes.subtract(&no_capacity);
        }
        plan
    }

    /// Returns the existing volumes that match `claim`, and the nodes that can access none of them.
    fn find(
        &self,
        claim: &Claim,
        cluster: &Snapshot,
        nodes: &NodeSet,
    ) -> (Vec<(Arc<Volume>, NodeSet)>, NodeSet) {
        let storage = cluster.storage();
        let mut unmet = nodes.clone();
        let prebound = storage
            .prebound_volumes(claim)
            .find(|v| v.class == claim.class && is_compatible(v, claim));
        if let Some(volume) = prebound {
            // The volume is pre-bound to the claim, so no other volume may be used on any node.
            let usable_on = accessible_from(cluster, volume, nodes);
            unmet.subtract(&usable_on);
            return (vec![(volume.clone(), usable_on)], unmet);
        }
        let mut found = vec![];
        let free = storage.free(&claim.class);
        for volume in free.filter(|v| is_bindable(v, claim)) {
            let mut usable_on = accessible_from(cluster, volume, &unmet);
            for (other, taken) in self.matches.iter().flat_map(|(_, found)| found) {
                if other.name == volume.name {
                    usable_on.subtract(taken);
                }
            }
            if !usable_on.is_empty() {
                unmet.subtract(&usable_on);
                found.push((volume.clone(), usable_on));
            }
            if unmet.is_empty() {
                break;
            }
        }
        (found, unmet)
    }
}

/// Returns the nodes on which provisioning for `claim` is not possible, and those that lack storage
/// capacity.
fn cannot_provision(claim: &Claim, cluster: &Snapshot, nodes: &NodeSet) -> (NodeSet, NodeSet) {
    let storage = cluster.storage();
    let class = storage.class(&claim.class);
    let Some(class) = class.filter(|c: &&Arc<StorageClass>| c.maker.is_some()) else {
        return (nodes.clone(), NodeSet::default());
    };
    let mut unsupported = NodeSet::default();
    if let Some(selector) = &class.nodes {
        unsupported = nodes.clone();
        unsupported.subtract(&cluster.select(selector));
    }
    let mut no_capacity = NodeSet::default();
    if let (Some(size), Some(capacities)) = (claim.size, storage.capacities(class)) {
        no_capacity = nodes.clone();
        no_capacity.subtract(&unsupported);
        for capacity in capacities.filter(|p| p.largest.is_some_and(|most| most >= size)) {
            if let Some(selector) = &capacity.nodes {
                no_capacity.subtract(&cluster.select(selector));
            }
        }
    }
    (unsupported, no_capacity)
}

impl FilterPlugin for VolumeBinding {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        if !pod.volumes.iter().any(|v| v.claim().is_some()) {
            return PreFilterResult::Skip;
        }
        match Claims::of(pod, cluster.storage()) {
            Err(why) => PreFilterResult::Refuse(why),
            Ok(claims) if claims.has_unbound_immediate => {
                PreFilterResult::Refuse("pod has unbound immediate PersistentVolumeClaims".into())
            }
            Ok(_) => PreFilterResult::Filter,
        }
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let Ok(claims) = Claims::of(pod, cluster.storage()) else {
            return nodes.clear();
        };
        // Check both bound and unbound claims on every node, so that all reasons are reported.
        let mut with_bound = nodes.clone();
        for claim in &claims.bound {
            let volume = claim.volume.as_deref();
            match volume.and_then(|name| cluster.storage().volume(name)) {
                Some(volume) => {
                    let usable_on = accessible_from(cluster, volume, &with_bound);
                    let mut rejected = with_bound.clone();
                    rejected.subtract(&usable_on);
                    why.refuse(NAME, &NODE_AFFINITY_CONFLICT, &rejected);
                    with_bound = usable_on;
                }
                None => {
                    why.refuse(NAME, &VOLUME_NOT_FOUND, &with_bound);
                    with_bound.clear();
                }
            }
        }
        if !claims.delayed.is_empty() {
            Plan::build(&claims.delayed, cluster, nodes, why);
        }
        nodes.intersect(&with_bound);
    }

    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        if pod.volumes.is_empty() {
            return;
        }
        let Ok(claims) = Claims::of(pod, cluster.storage()) else {
            return;
        };
        let mut one = NodeSet::from_iter([node]);
        let mut why = Rejection::default();
        let plan = Plan::build(&claims.delayed, cluster, &mut one, &mut why);
        let name: Arc<str> = cluster.name(node).into();
        let found = plan.matches.iter().filter_map(|(claim, found)| {
            let (volume, _) = found
                .iter()
                .find(|(_, usable_on)| usable_on.contains(node))?;
            Some(ClaimBinding::Bind {
                claim: ClaimRef::to(claim),
                volume: volume.name.clone(),
            })
        });
        let to_provision = plan
            .to_provision
            .iter()
            .filter(|(_, usable_on)| usable_on.contains(node));
        let to_provision = to_provision.map(|(claim, _)| ClaimBinding::Make {
            claim: ClaimRef::to(claim),
            node: name.clone(),
        });
        let bindings = found.chain(to_provision).collect();
        cluster.provision(&pod.uid, bindings);
    }

    fn release(&mut self, pod: &PodUid, _node: NodeId, cluster: &mut Snapshot) {
        cluster.unprovision(pod);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(_) | Event::StorageChanged => true,
            Event::NodeChanged { old, new } => old.labels != new.labels,
            Event::ClaimChanged(claim) => uses(pod, claim),
            _ => false,
        }
    }
}

/// Returns whether the two pods use a common claim.
pub(super) fn share_a_claim(a: &PodInfo, b: &PodInfo) -> bool {
    let names = |pod: &PodInfo| -> BTreeSet<Arc<str>> {
        let claims = pod.volumes.iter().filter_map(PodVolume::claim);
        claims.cloned().collect()
    };
    a.namespace == b.namespace && !names(a).is_disjoint(&names(b))
}
