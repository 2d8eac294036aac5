use super::normalize::up_to_100;
use crate::{
    ClaimRef, Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodUid, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot,
    devices::{Allocation, DeviceClaim, Devices, PodClaim},
};
use allocator::{Allocator, Failure};

mod allocator;
mod search;

/// Keeps a pod on nodes where all its [claims to devices](crate::devices) can be met, and decides with which devices. As a score it prefers
/// nodes that meet earlier alternatives. Nobody is preempted for a device.
#[derive(Debug, Default)]
pub struct DynamicResources;

const NAME: &str = "DynamicResources";
const ELSEWHERE: Reason =
    Reason::fixed("resourceclaim not available on the node", Resolution::None);

/// Limits of resource.k8s.io/v1: of `reservedFor` and of `firstAvailable`.
const MOST_CONSUMERS: usize = 256;
const MOST_ALTERNATIVES: usize = 8;

/// The claims of one pod, each once.
#[derive(Default)]
struct Claims<'a> {
    allocated: Vec<(&'a DeviceClaim, &'a Allocation)>,
    pending: Vec<&'a DeviceClaim>,
}

impl<'a> Claims<'a> {
    fn of(pod: &PodInfo, devices: &'a Devices) -> Result<Self, String> {
        let mut all = Self::default();
        let mut seen = std::collections::BTreeSet::new();
        for named in &pod.device_claims {
            let claim = usable(pod, named, devices)?;
            if !seen.insert(&claim.id.name) {
                continue;
            }
            match devices.allocation(&claim.id) {
                Some(allocation) => all.allocated.push((claim, allocation)),
                None => {
                    allocator::check(claim, devices)?;
                    all.pending.push(claim);
                }
            }
        }
        Ok(all)
    }
}

/// The claim that a pod names, if the pod may use it.
fn usable<'a>(
    pod: &PodInfo,
    named: &PodClaim,
    devices: &'a Devices,
) -> Result<&'a DeviceClaim, String> {
    let (namespace, who) = (&pod.namespace, &pod.name);
    let Some(name) = named.name() else {
        return Err(format!(
            "pod \"{namespace}/{who}\": ResourceClaim not created yet"
        ));
    };
    let Some(claim) = devices.claim(namespace, name) else {
        return Err(format!(
            "could not find ResourceClaim \"{namespace}/{name}\""
        ));
    };
    if claim.ending {
        return Err(format!("resourceclaim \"{name}\" is being deleted"));
    }
    if matches!(named, PodClaim::Own(_)) && claim.owner.as_ref() != Some(&pod.uid) {
        return Err(format!(
            "ResourceClaim {namespace}/{name} was not created for Pod {namespace}/{who} (Pod is not owner)"
        ));
    }
    let consumers = devices.consumers(&claim.id);
    if consumers.len() >= MOST_CONSUMERS && !consumers.contains(&pod.uid) {
        return Err("resourceclaim in use".into());
    }
    Ok(claim)
}

/// Those of `nodes` that do not reach the devices.
fn out_of_reach(allocation: &Allocation, cluster: &Snapshot, nodes: &NodeSet) -> NodeSet {
    let Some(selector) = &allocation.nodes else {
        return NodeSet::default();
    };
    let mut others = nodes.clone();
    others.subtract(&cluster.select(selector));
    others
}

impl DynamicResources {
    /// A claim that `pod`, refused with `why`, should give up (PostFilter): its devices keep the pod from a node, and it is reserved for the pod
    /// or for nobody. The loop removes the pod's reservation, and the allocation if no other is left.
    pub fn blocking_claim(pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> Option<ClaimRef> {
        let claims = Claims::of(pod, cluster.devices()).ok()?;
        let blocking = claims.allocated.iter().find(|(claim, allocation)| {
            let consumers = cluster.devices().consumers(&claim.id);
            let blocks = |nodes| !out_of_reach(allocation, cluster, nodes).is_empty();
            claim.allocation.is_some()
                && (consumers.is_empty() || consumers.contains(&pod.uid))
                && why.refused_for(&ELSEWHERE).is_some_and(blocks)
        });
        blocking.map(|(claim, _)| claim.id.clone())
    }
}

impl FilterPlugin for DynamicResources {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        if pod.device_claims.is_empty() {
            return PreFilterResult::Skip;
        }
        Claims::of(pod, cluster.devices())
            .map_or_else(PreFilterResult::Refuse, |_| PreFilterResult::Filter)
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let Ok(Claims { allocated, pending }) = Claims::of(pod, cluster.devices()) else {
            return nodes.clear();
        };
        if !pending.is_empty() {
            let mut allocator = Allocator::new(&pending, cluster);
            let mut refused = std::collections::BTreeMap::<_, NodeSet>::new();
            for node in nodes.iter() {
                match allocator.allocate(node) {
                    Ok(_) => {}
                    Err(Failure::Node(text)) => refused.entry(text).or_default().insert(node),
                    Err(Failure::Selector(text)) => {
                        refused = [(text.into(), nodes.clone())].into();
                        break;
                    }
                }
            }
            for (text, these) in refused {
                let cure = Resolution::None;
                why.refuse(NAME, &Reason { text, cure }, &these);
                nodes.subtract(&these);
            }
        }
        for (_, allocation) in allocated {
            let others = out_of_reach(allocation, cluster, nodes);
            why.refuse(NAME, &ELSEWHERE, &others);
            nodes.subtract(&others);
        }
    }

    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        if !pod.device_claims.is_empty()
            && let Some(claims) = decide(pod, node, cluster)
        {
            cluster.reserve_devices(&pod.uid, claims);
        }
    }

    fn release(&mut self, pod: &PodUid, _node: NodeId, cluster: &mut Snapshot) {
        cluster.unreserve_devices(pod);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::DevicesChanged | Event::NodeAdded(_) => true,
            Event::NodeChanged { old, new } => old.labels != new.labels,
            Event::DeviceClaimChanged(claim) => {
                let mut names = pod.device_claims.iter().filter_map(PodClaim::name);
                claim.namespace == pod.namespace && names.any(|name| *name == claim.name)
            }
            // It was never bound, so no claim may tell that what was decided for it is free
            Event::PodRemoved(other) => {
                other.node_name.is_none() && !other.device_claims.is_empty()
            }
            Event::Changed { old } => old.device_claims != pod.device_claims,
            _ => false,
        }
    }
}

/// The claims of a pod on `node`, with an allocation for each that has none. `None`: they cannot be met there.
fn decide(
    pod: &PodInfo,
    node: NodeId,
    cluster: &Snapshot,
) -> Option<Vec<(ClaimRef, Option<Allocation>)>> {
    let Claims { allocated, pending } = Claims::of(pod, cluster.devices()).ok()?;
    let info = cluster.info(node)?;
    let mut selectors = allocated.iter().filter_map(|(_, a)| a.nodes.as_ref());
    if !selectors.all(|s| s.matches(info)) {
        return None;
    }
    let picks = Allocator::new(&pending, cluster).allocate(node).ok()?;
    let new = pending.iter().enumerate();
    let new = new.map(|(i, claim)| (claim.id.clone(), Some(allocator::allocation(&picks, i))));
    let old = allocated.iter().map(|(claim, _)| (claim.id.clone(), None));
    Some(old.chain(new).collect())
}

/// 8 for each request whose first alternative is `met`, 7 for the second, and so on.
fn points(claim: &DeviceClaim, met: impl Fn(&str) -> bool) -> usize {
    let scored = claim.requests.iter().filter(|r| r.scored);
    let ranks = scored.filter_map(|r| r.alternatives.iter().position(|s| met(&s.name)));
    ranks
        .map(|rank| MOST_ALTERNATIVES.saturating_sub(rank))
        .sum()
}

impl ScorePlugin for DynamicResources {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        let scored = |c: Claims<'_>| c.pending.iter().flat_map(|c| &c.requests).any(|r| r.scored);
        !pod.device_claims.is_empty() && Claims::of(pod, cluster.devices()).is_ok_and(scored)
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let Claims { allocated, pending } = Claims::of(pod, cluster.devices()).unwrap_or_default();
        let old = allocated
            .iter()
            .map(|(claim, a)| points(claim, |name| a.devices.iter().any(|d| *d.request == *name)));
        let old: usize = old.sum();
        let mut allocator = Allocator::new(&pending, cluster);
        for (node, out) in nodes.iter().zip(out) {
            let picks = allocator.allocate(*node).unwrap_or_default();
            let new = pending.iter().enumerate().map(|(i, claim)| {
                points(claim, |name| {
                    picks
                        .iter()
                        .any(|p| p.claim == i && *p.subrequest.name == *name)
                })
            });
            *out = (old + new.sum::<usize>()) as i64;
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        up_to_100(out);
    }
}
