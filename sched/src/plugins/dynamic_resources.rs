//! Source: `pkg/scheduler/framework/plugins/dynamicresources/dynamicresources.go`.

use super::normalize::up_to_100;
use crate::{
    ClaimRef, Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodUid, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot,
    device_types::{Allocation, DeviceClaim, PodClaim},
    pod_claims::{
        Claims, MAX_ALTERNATIVES, NAME, NOT_AVAILABLE_ON_NODE,
        allocator::{Failure, Solution, allocate},
        awaits_claim, blocking_claim, nodes_without_access, uses_devices,
    },
};
use std::{borrow::Cow, collections::BTreeMap, ops::ControlFlow};

/// A plugin that requires a node to satisfy all of the pod's [ResourceClaims](crate::devices), and
/// allocates the devices. It also allocates the extended resources that a node has only as devices.
///
/// As a score plugin, it prefers nodes that satisfy earlier alternatives. It never preempts pods to
/// free a device.
#[derive(Debug, Default)]
pub struct DynamicResources;

impl DynamicResources {
    /// Runs PostFilter: returns a claim to deallocate for `pod`, which was rejected with `why`.
    ///
    /// The claim's allocation keeps the pod off a node, and the claim is either reserved for the
    /// pod or not reserved at all. The scheduling loop removes the pod's reservation, and also the
    /// allocation if no other reservation is left. Or the claim was made for the pod's
    /// [extended resources](DeviceClaim::extended) in an earlier attempt, and the loop deletes it.
    pub fn blocking_claim(pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> Option<ClaimRef> {
        blocking_claim(pod, why, cluster)
    }

    /// Returns whether `pod`, which was rejected with `why`, waits for a claim that is missing, is
    /// being deleted, or belongs to another pod.
    ///
    /// kube-scheduler holds such a pod back in PreEnqueue, so it does not become `Unschedulable`.
    pub fn awaits_claim(pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> bool {
        why.pod_reason().is_some_and(|(plugin, _)| plugin == NAME)
            && awaits_claim(pod, cluster.devices())
    }
}

impl FilterPlugin for DynamicResources {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        if !uses_devices(pod, cluster.devices()) {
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
        let Ok(claims) = Claims::of(pod, cluster.devices()) else {
            return nodes.clear();
        };

        let mut refused = BTreeMap::<Cow<'static, str>, NodeSet>::new();
        allocate(pod, &claims, cluster, nodes, |node, solution| {
            match solution {
                Ok(_) => {}
                Err(Failure::Node(text)) => refused.entry(text).or_default().insert(node),
                Err(Failure::Selector(text)) => {
                    refused = [(text.into(), nodes.clone())].into();
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        for (text, these) in refused {
            let cure = Resolution::None;
            why.refuse(NAME, &Reason { text, cure }, &these);
            nodes.subtract(&these);
        }

        for (_, allocation) in claims.allocated {
            let others = nodes_without_access(allocation, cluster, nodes);
            why.refuse(NAME, &NOT_AVAILABLE_ON_NODE, &others);
            nodes.subtract(&others);
        }
    }

    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        if (!pod.device_claims.is_empty() || cluster.needs_extended_claim(pod, node))
            && let Some(chosen) = allocate_claims(pod, node, cluster)
        {
            cluster.reserve_devices(&pod.uid, chosen.claims, chosen.placeholder);
        }
    }

    fn release(&mut self, pod: &PodUid, _node: NodeId, cluster: &mut Snapshot) {
        cluster.unreserve_devices(pod);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::DevicesChanged | Event::NodeAdded(_) => true,
            Event::NodeChanged { old, new } => {
                old.labels != new.labels || old.allocatable.others != new.allocatable.others
            }
            // The placeholder for extended resources has the pod's UID.
            Event::DeviceClaimChanged(claim) if claim.uid == pod.uid.0 => true,
            Event::DeviceClaimChanged(claim) => {
                let mut names = pod.device_claims.iter().filter_map(PodClaim::name);
                claim.namespace == pod.namespace && names.any(|name| *name == claim.name)
            }
            // The pod was never bound, so there may be no claim update to report that its assumed
            // devices are free.
            Event::PodRemoved(other) => {
                other.node_name.is_none()
                    && !(other.device_claims.is_empty() && other.requests.others.is_empty())
            }
            Event::Changed { old } => old.device_claims != pod.device_claims,
            _ => false,
        }
    }
}

/// The claims to reserve for a pod.
struct Chosen {
    /// All claims, with a new allocation for each unallocated one.
    claims: Vec<(ClaimRef, Option<Allocation>)>,
    placeholder: Option<DeviceClaim>,
}

/// Returns `None` if the pod's claims cannot be satisfied on `node`.
fn allocate_claims(pod: &PodInfo, node: NodeId, cluster: &Snapshot) -> Option<Chosen> {
    let claims = Claims::of(pod, cluster.devices()).ok()?;
    let info = cluster.info(node)?;
    let mut selectors = claims
        .allocated
        .iter()
        .filter_map(|(_, a)| a.nodes.as_ref());
    if !selectors.all(|s| s.matches(info)) {
        return None;
    }

    let mut chosen = None;
    let only = NodeSet::from_iter([node]);
    allocate(pod, &claims, cluster, &only, |_, solution| {
        chosen = solution.ok().map(|solution| {
            let old = claims.allocated.iter().map(|(c, _)| (c.id.clone(), None));
            let new = solution.claims.iter().enumerate();
            let new = new.map(|(i, c)| (c.id.clone(), Some(solution.allocation(i, &info.name))));
            Chosen {
                claims: old.chain(new).collect(),
                placeholder: solution.claims.get(claims.pending.len()).copied().cloned(),
            }
        });
        ControlFlow::Break(())
    });
    chosen
}

fn solution_score(solution: &Solution<'_>) -> usize {
    let each = solution.claims.iter().enumerate().map(|(i, claim)| {
        claim_score(claim, |name| {
            let mut picks = solution.picks.iter();
            picks.any(|p| p.claim == i && *p.subrequest.name == *name)
        })
    });
    each.sum()
}

/// Scores a claim: 8 for each request whose first alternative is `satisfied`, 7 for the second, and
/// so on.
fn claim_score(claim: &DeviceClaim, satisfied: impl Fn(&str) -> bool) -> usize {
    let scored = claim.requests.iter().filter(|r| r.scored);
    let ranks = scored.filter_map(|r| r.alternatives.iter().position(|s| satisfied(&s.name)));
    ranks
        .map(|rank| MAX_ALTERNATIVES.saturating_sub(rank))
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
        let claims = Claims::of(pod, cluster.devices()).unwrap_or_default();
        let old = claims.allocated.iter().map(|(claim, a)| {
            claim_score(claim, |name| a.devices.iter().any(|d| *d.request == *name))
        });
        let old: usize = old.sum();

        let mut new = vec![0; cluster.slots()];
        let all: NodeSet = nodes.iter().copied().collect();
        allocate(pod, &claims, cluster, &all, |node, solution| {
            new[node.index()] = solution.map_or(0, |solution| solution_score(&solution));
            ControlFlow::Continue(())
        });
        for (node, out) in nodes.iter().zip(out) {
            *out = (old + new[node.index()]) as i64;
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        up_to_100(out);
    }
}
