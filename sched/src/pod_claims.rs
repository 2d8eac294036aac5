//! The device claims of one pod, and the nodes that they allow.
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/dynamicresources.go`.

pub(crate) mod allocator;
mod charges;
mod extended;
pub(crate) mod search;

use crate::{
    ClaimRef, NodeSet, PodInfo, Reason, Rejection, Resolution, Snapshot,
    device_types::{Allocation, DeviceClaim, PodClaim},
    snapshot::devices::Devices,
};

pub(crate) const NAME: &str = "DynamicResources";

pub(crate) const NOT_AVAILABLE_ON_NODE: Reason =
    Reason::fixed("resourceclaim not available on the node", Resolution::None);

const EARLIER_CLAIM: &str =
    "the ResourceClaim for extended resources from an earlier attempt is being deleted";

/// The maximum lengths of `reservedFor` and `firstAvailable` in resource.k8s.io/v1.
pub(crate) const MAX_CONSUMERS: usize = 256;

pub(crate) const MAX_ALTERNATIVES: usize = 8;

/// The claims of one pod, without duplicates.
#[derive(Default)]
pub(crate) struct Claims<'a> {
    pub(crate) allocated: Vec<(&'a DeviceClaim, &'a Allocation)>,
    pub(crate) pending: Vec<&'a DeviceClaim>,
    /// Whether the pod is bound and has its claim for extended resources.
    has_extended: bool,
}

impl<'a> Claims<'a> {
    pub(crate) fn of(pod: &PodInfo, devices: &'a Devices) -> Result<Self, String> {
        let mut all = Self::default();
        for claim in devices.extended_claims(pod) {
            // Its allocation was made for one node and an earlier state, so it is not used again.
            if pod.node_name.is_none() {
                return Err(EARLIER_CLAIM.into());
            }
            let allocation = devices.allocation(&claim.id);
            all.allocated.extend(allocation.map(|a| (claim, &**a)));
            all.has_extended = true;
        }

        let mut seen = std::collections::BTreeSet::new();
        for reference in &pod.device_claims {
            let claim = usable_claim(pod, reference, devices)?;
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

/// Returns whether the pod has claims, or may get one for its extended resources.
pub(crate) fn uses_devices(pod: &PodInfo, devices: &Devices) -> bool {
    !pod.device_claims.is_empty()
        || devices.provides_for(pod)
        || !devices.extended_claims(pod).is_empty()
}

/// Returns the `nodes` that cannot access the allocated devices.
pub(crate) fn nodes_without_access(
    allocation: &Allocation,
    cluster: &Snapshot,
    nodes: &NodeSet,
) -> NodeSet {
    let Some(selector) = &allocation.nodes else {
        return NodeSet::default();
    };
    let mut others = nodes.clone();
    others.subtract(&cluster.select(selector));
    others
}

/// Returns the claim for extended resources from an earlier attempt, or else an allocated claim
/// that keeps `pod` off a node and that no other pod alone reserves.
pub(crate) fn blocking_claim(
    pod: &PodInfo,
    why: &Rejection,
    cluster: &Snapshot,
) -> Option<ClaimRef> {
    let mut earlier = cluster.devices().extended_claims(pod).into_iter();
    if let Some(claim) = earlier.find(|claim| pod.node_name.is_none() && !claim.is_placeholder()) {
        return Some(claim.id.clone());
    }

    let claims = Claims::of(pod, cluster.devices()).ok()?;
    let blocking = claims.allocated.iter().find(|(claim, allocation)| {
        let consumers = cluster.devices().consumers(&claim.id);
        let blocks = |nodes| !nodes_without_access(allocation, cluster, nodes).is_empty();
        claim.allocation.is_some()
            && (consumers.is_empty() || consumers.contains(&pod.uid))
            && why.refused_for(&NOT_AVAILABLE_ON_NODE).is_some_and(blocks)
    });
    blocking.map(|(claim, _)| claim.id.clone())
}

/// Returns whether a claim of the pod is missing, is being deleted, or belongs to another pod.
pub(crate) fn awaits_claim(pod: &PodInfo, devices: &Devices) -> bool {
    let mut references = pod.device_claims.iter();
    references.any(|reference| referenced_claim(pod, reference, devices).is_err())
}

/// Returns the claim that the pod references, or the reason that the pod cannot use it.
fn usable_claim<'a>(
    pod: &PodInfo,
    reference: &PodClaim,
    devices: &'a Devices,
) -> Result<&'a DeviceClaim, String> {
    let claim = referenced_claim(pod, reference, devices)?;
    let consumers = devices.consumers(&claim.id);
    if consumers.len() >= MAX_CONSUMERS && !consumers.contains(&pod.uid) {
        return Err("resourceclaim in use".into());
    }
    Ok(claim)
}

/// Returns the claim that the pod references, or the reason that the pod has to wait for it.
fn referenced_claim<'a>(
    pod: &PodInfo,
    reference: &PodClaim,
    devices: &'a Devices,
) -> Result<&'a DeviceClaim, String> {
    let (namespace, pod_name) = (&pod.namespace, &pod.name);
    let Some(name) = reference.name() else {
        return Err(format!(
            "pod \"{namespace}/{pod_name}\": ResourceClaim not created yet"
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
    if matches!(reference, PodClaim::Own(_)) && claim.owner.as_ref() != Some(&pod.uid) {
        return Err(format!(
            "ResourceClaim {namespace}/{name} was not created for Pod {namespace}/{pod_name} (Pod is not owner)"
        ));
    }
    Ok(claim)
}
