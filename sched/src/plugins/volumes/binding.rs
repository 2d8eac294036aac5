use super::{not_found, uses};
use crate::{
    AccessMode, Claim, ClaimBinding, ClaimRef, Event, FilterPlugin, NodeId, NodeSet, PodInfo,
    PodUid, PodVolume, PreFilterResult, Reason, Rejection, Resolution, Snapshot, Storage,
    StorageClass, Volume,
};
use std::{collections::BTreeSet, sync::Arc};

/// Keeps a pod on nodes that reach its volumes, or for which volumes can be found or made, and decides which.
#[derive(Debug, Default)]
pub struct VolumeBinding;

const NAME: &str = "VolumeBinding";
const ELSEWHERE: Reason = Reason::fixed(
    "node(s) didn't match PersistentVolume's node affinity",
    Resolution::None,
);
const NONE_FREE: Reason = Reason::fixed(
    "node(s) didn't find available persistent volumes to bind",
    Resolution::None,
);
const NO_SPACE: Reason =
    Reason::fixed("node(s) did not have enough free storage", Resolution::None);
const GONE: Reason = Reason::fixed(
    "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
    Resolution::None,
);

/// The claims of one pod, by what is still to be done for them.
#[derive(Debug, Default)]
struct Claims {
    bound: Vec<Arc<Claim>>,
    /// They get a volume together with the pod's node.
    waiting: Vec<Arc<Claim>>,
    /// Somebody else should have given them one by now.
    late: bool,
}

impl Claims {
    fn of(pod: &PodInfo, storage: &Storage) -> Result<Self, String> {
        let mut all = Self::default();
        for volume in &pod.volumes {
            let Some(name) = volume.claim() else {
                continue;
            };
            let own = matches!(volume, PodVolume::OwnClaim(_));
            let Some(claim) = storage.claim(&pod.namespace, name) else {
                return Err(match own {
                    true => format!(
                        "waiting for ephemeral volume controller to create the persistentvolumeclaim \"{name}\""
                    ),
                    false => not_found("persistentvolumeclaim", name),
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
            if own && claim.owner.as_ref() != Some(&pod.uid) {
                let (namespace, pod) = (&pod.namespace, &pod.name);
                return Err(format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
                ));
            }
            let class = storage.class(&claim.class);
            match &claim.volume {
                Some(_) if claim.bound => all.bound.push(claim.clone()),
                None if class.is_some_and(|c| c.waits) => all.waiting.push(claim.clone()),
                _ => all.late = true,
            }
        }
        Ok(all)
    }
}

fn reached(cluster: &Snapshot, volume: &Volume, nodes: &NodeSet) -> NodeSet {
    let mut reached = nodes.clone();
    if let Some(selector) = &volume.nodes {
        reached.intersect(&cluster.select(selector));
    }
    reached
}

/// Whether `volume` could meet `claim`, if they were in the same place.
fn suits(volume: &Volume, claim: &Claim) -> bool {
    volume.size >= claim.size.unwrap_or(0)
        && volume.block == claim.block
        && volume.attributes == claim.attributes
        && !volume.ending
}

/// So does one that nobody has promised to it.
fn may_be_given(volume: &Volume, claim: &Claim) -> bool {
    let has = |mode: &AccessMode| volume.access.contains(mode);
    let wanted = claim.volumes.as_ref();
    suits(volume, claim)
        && volume.available
        && wanted.is_none_or(|w| w.matches(&volume.labels))
        && claim.access.iter().all(has)
}

/// For a claim and some nodes, which volume it gets on each.
type Match = (Arc<Claim>, Vec<(Arc<Volume>, NodeSet)>);

/// What is decided for the claims that wait for a node.
#[derive(Debug, Default)]
struct Plan {
    matches: Vec<Match>,
    /// These need a new volume on these nodes.
    made: Vec<(Arc<Claim>, NodeSet)>,
}

impl Plan {
    /// Finds volumes for `claims` on as many of `nodes` as it can, and takes out the others.
    fn draw(
        claims: &[Arc<Claim>],
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) -> Self {
        let storage = cluster.storage();
        let mut plan = Self::default();
        let (begun, mut open): (Vec<_>, Vec<_>) = claims
            .iter()
            .cloned()
            .partition(|c| storage.selected_node(c).is_some());
        for claim in begun {
            let there = storage.selected_node(&claim).and_then(|n| cluster.node(n));
            let mut others = nodes.clone();
            there.into_iter().for_each(|n| others.remove(n));
            why.refuse(NAME, &NONE_FREE, &others);
            nodes.subtract(&others);
            plan.made.push((claim, nodes.clone()));
        }
        // The small ones first, so that they leave the large volumes to the others
        open.sort_by_key(|c| c.size);
        for claim in open {
            let (found, unmet) = plan.find(&claim, cluster, nodes);
            plan.matches.push((claim.clone(), found));
            if !unmet.is_empty() {
                plan.made.push((claim, unmet));
            }
        }
        for (claim, unmet) in &plan.made {
            let mut left = unmet.clone();
            left.intersect(nodes);
            let (no_way, no_space) = cannot_make(claim, cluster, &left);
            why.refuse(NAME, &NONE_FREE, &no_way);
            why.refuse(NAME, &NO_SPACE, &no_space);
            nodes.subtract(&no_way);
            nodes.subtract(&no_space);
        }
        plan
    }

    /// The volumes that are there for `claim`, and the nodes that reach none of them.
    fn find(
        &self,
        claim: &Claim,
        cluster: &Snapshot,
        nodes: &NodeSet,
    ) -> (Vec<(Arc<Volume>, NodeSet)>, NodeSet) {
        let storage = cluster.storage();
        let mut unmet = nodes.clone();
        let given = storage
            .prebound_volumes(claim)
            .find(|v| v.class == claim.class && suits(v, claim));
        if let Some(volume) = given {
            // Promised to it: no other will do, wherever this one is
            let there = reached(cluster, volume, nodes);
            unmet.subtract(&there);
            return (vec![(volume.clone(), there)], unmet);
        }
        let mut found = vec![];
        let free = storage.free(&claim.class);
        for volume in free.filter(|v| may_be_given(v, claim)) {
            let mut there = reached(cluster, volume, &unmet);
            for (other, taken) in self.matches.iter().flat_map(|(_, found)| found) {
                if other.name == volume.name {
                    there.subtract(taken);
                }
            }
            if !there.is_empty() {
                unmet.subtract(&there);
                found.push((volume.clone(), there));
            }
            if unmet.is_empty() {
                break;
            }
        }
        (found, unmet)
    }
}

/// The nodes for which no volume can be made for `claim`, and those for which there is no space.
fn cannot_make(claim: &Claim, cluster: &Snapshot, nodes: &NodeSet) -> (NodeSet, NodeSet) {
    let storage = cluster.storage();
    let class = storage.class(&claim.class);
    let Some(class) = class.filter(|c: &&Arc<StorageClass>| c.maker.is_some()) else {
        return (nodes.clone(), NodeSet::default());
    };
    let mut no_way = NodeSet::default();
    if let Some(selector) = &class.nodes {
        no_way = nodes.clone();
        no_way.subtract(&cluster.select(selector));
    }
    let mut no_space = NodeSet::default();
    if let (Some(size), Some(pools)) = (claim.size, storage.capacities(class)) {
        no_space = nodes.clone();
        no_space.subtract(&no_way);
        for pool in pools.filter(|p| p.largest.is_some_and(|most| most >= size)) {
            if let Some(selector) = &pool.nodes {
                no_space.subtract(&cluster.select(selector));
            }
        }
    }
    (no_way, no_space)
}

impl FilterPlugin for VolumeBinding {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        if !pod.volumes.iter().any(|v| v.claim().is_some()) {
            return PreFilterResult::Skip;
        }
        match Claims::of(pod, cluster.storage()) {
            Err(why) => PreFilterResult::Refuse(why),
            Ok(claims) if claims.late => {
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
        // Both kinds of claims are looked at on every node, so that all reasons are told
        let mut with_bound = nodes.clone();
        for claim in &claims.bound {
            let volume = claim.volume.as_deref();
            match volume.and_then(|name| cluster.storage().volume(name)) {
                Some(volume) => {
                    let there = reached(cluster, volume, &with_bound);
                    let mut others = with_bound.clone();
                    others.subtract(&there);
                    why.refuse(NAME, &ELSEWHERE, &others);
                    with_bound = there;
                }
                None => {
                    why.refuse(NAME, &GONE, &with_bound);
                    with_bound.clear();
                }
            }
        }
        if !claims.waiting.is_empty() {
            Plan::draw(&claims.waiting, cluster, nodes, why);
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
        let plan = Plan::draw(&claims.waiting, cluster, &mut one, &mut why);
        let name: Arc<str> = cluster.name(node).into();
        let found = plan.matches.iter().filter_map(|(claim, found)| {
            let (volume, _) = found.iter().find(|(_, there)| there.contains(node))?;
            Some(ClaimBinding::Bind {
                claim: ClaimRef::to(claim),
                volume: volume.name.clone(),
            })
        });
        let made = plan.made.iter().filter(|(_, there)| there.contains(node));
        let made = made.map(|(claim, _)| ClaimBinding::Make {
            claim: ClaimRef::to(claim),
            node: name.clone(),
        });
        let provisions = found.chain(made).collect();
        cluster.provision(&pod.uid, provisions);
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

/// Names of claims that two pods share.
pub(super) fn shared(a: &PodInfo, b: &PodInfo) -> bool {
    let names = |pod: &PodInfo| -> BTreeSet<Arc<str>> {
        let claims = pod.volumes.iter().filter_map(PodVolume::claim);
        claims.cloned().collect()
    };
    a.namespace == b.namespace && !names(a).is_disjoint(&names(b))
}
