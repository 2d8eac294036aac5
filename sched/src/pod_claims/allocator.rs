//! The device allocator: collects a node's candidate devices and converts search results to
//! allocations.
//!
//! Node-local devices are tried first, and pools with binding conditions last. The search is
//! bounded by work and not by time, so that decisions are deterministic. Each node has steps of its
//! own, and may take more from a budget that all nodes share.
//!
//! Source: `k8s.io/dynamic-resource-allocation/structured`.

use super::{
    Claims,
    charges::{FreeCounters, capacity_charges, share},
    extended,
    search::{Alternative, Candidate, MAX_DEVICES_PER_CLAIM, OutOfSteps, Pick, Request, search},
};
use crate::{
    NodeId, NodeInfo, NodeSelector, NodeSet, NodeTerm, Operator, PodInfo, Requirement, Snapshot,
    device_types::{
        AllocatedDevice, Allocation, Device, DeviceClaim, DeviceCount, DeviceSlice, NodeSelection,
        Subrequest,
    },
    snapshot::{
        devices::Devices,
        inventory::{CachedSlice, DevicePool, PoolState},
    },
};
use std::{borrow::Cow, collections::BTreeMap, ops::ControlFlow, sync::Arc};

/// The number of search steps that every node may use.
const STEPS_PER_NODE: usize = 2_000;
/// The number of additional steps shared by all nodes. One node may use a tenth of them.
const SHARED_STEPS: usize = 1_000_000;

const NO_DEVICES: &str = "cannot allocate all claims";

#[derive(Clone)]
pub(crate) enum Failure {
    /// The claims cannot be satisfied on this node.
    Node(Cow<'static, str>),
    /// A selector failed to evaluate. This rejects all nodes, so that the user sees the error.
    Selector(String),
}

type Outcome<'a> = Result<Vec<Pick<'a>>, Failure>;

/// The devices for the unallocated claims of a pod on one node.
pub(crate) struct Solution<'a> {
    /// The pod's pending claims, and then the placeholder for its extended resources, if any.
    pub(crate) claims: &'a [&'a DeviceClaim],
    pub(crate) picks: Vec<Pick<'a>>,
}

/// An allocator for the claims of one pod, called for one node at a time.
struct Allocator<'a> {
    claims: &'a [&'a DeviceClaim],
    cluster: &'a Snapshot,
    shared_steps: usize,
    counters: FreeCounters<'a>,
    /// Results for nodes without local devices, keyed by the slices that they can access.
    cached: BTreeMap<Vec<*const CachedSlice>, Outcome<'a>>,
}

fn describe_claim(claim: &DeviceClaim) -> String {
    format!("claim {}/{}", claim.id.namespace, claim.id.name)
}

/// Rejects a claim that no node can satisfy, regardless of its devices.
pub(crate) fn check(claim: &DeviceClaim, devices: &Devices) -> Result<(), String> {
    if let Some(why) = &claim.unsupported {
        return Err(format!("{}: {why}", describe_claim(claim)));
    }
    for Subrequest { name, class, .. } in claim.requests.iter().flat_map(|r| &r.alternatives) {
        if devices.class(class).is_none() {
            return Err(format!(
                "request {name}: device class {class} does not exist"
            ));
        }
    }
    let count = |s: &Subrequest| match s.count {
        DeviceCount::Exactly(count) => count,
        DeviceCount::All => 1,
    };
    let least = claim
        .requests
        .iter()
        .filter_map(|r| r.alternatives.iter().map(count).min());
    match least.fold(0, usize::saturating_add) {
        ..=MAX_DEVICES_PER_CLAIM => Ok(()),
        n => Err(format!(
            "{}: number of requested devices {n} exceeds the claim limit of {MAX_DEVICES_PER_CLAIM}",
            describe_claim(claim)
        )),
    }
}

/// Allocates the pod's pending claims on each of `nodes`, and passes each result to `each`.
pub(crate) fn allocate(
    pod: &PodInfo,
    claims: &Claims<'_>,
    cluster: &Snapshot,
    nodes: &NodeSet,
    mut each: impl FnMut(NodeId, Result<Solution<'_>, Failure>) -> ControlFlow<()>,
) {
    let groups = if claims.has_extended {
        vec![(None, nodes.clone())]
    } else {
        extended::claims_on(pod, cluster, nodes)
    };

    let mut shared_steps = SHARED_STEPS;
    for (placeholder, nodes) in &groups {
        let mut pending: Vec<&DeviceClaim> = claims.pending.clone();
        pending.extend(placeholder.as_ref());
        let fault = placeholder.as_ref();
        let fault = fault.and_then(|claim| check(claim, cluster.devices()).err());
        let mut allocator = Allocator {
            claims: &pending,
            cluster,
            shared_steps,
            counters: FreeCounters::default(),
            cached: BTreeMap::new(),
        };
        for node in nodes.iter() {
            let outcome = match &fault {
                Some(why) => Err(Failure::Node(why.clone().into())),
                None => allocator.allocate(node),
            };
            let solution = outcome.map(|picks| Solution {
                claims: &pending,
                picks,
            });
            if each(node, solution).is_break() {
                return;
            }
        }
        shared_steps = allocator.shared_steps;
    }
}

impl<'a> Allocator<'a> {
    /// Allocates the claims, which must have passed [`check`].
    fn allocate(&mut self, node: NodeId) -> Outcome<'a> {
        if self.claims.is_empty() {
            return Ok(vec![]);
        }
        let cluster = self.cluster;
        let Some(node) = cluster.info(node) else {
            return Err(Failure::Node(NO_DEVICES.into()));
        };

        let slices = cluster.devices().inventory.accessible_slices(node);
        let mut selections = slices.iter().map(|(s, _)| &s.slice.reach);
        if selections.any(|s| matches!(s, NodeSelection::Node(_) | NodeSelection::PerDevice)) {
            return self.allocate_from(node, &slices);
        }
        let key: Vec<_> = slices.iter().map(|(s, _)| std::ptr::from_ref(*s)).collect();
        if let Some(cached) = self.cached.get(&key) {
            return cached.clone();
        }
        let outcome = self.allocate_from(node, &slices);
        self.cached.insert(key, outcome.clone());
        outcome
    }

    fn allocate_from(
        &mut self,
        node: &NodeInfo,
        slices: &[(&'a CachedSlice, &'a DevicePool)],
    ) -> Outcome<'a> {
        let claims = self.claims;
        let mut requests = vec![];
        for (i, claim) in claims.iter().enumerate() {
            for request in &claim.requests {
                let mut alternatives = vec![];
                for subrequest in &request.alternatives {
                    let candidates = self.candidates(claim, subrequest, node, slices)?;
                    alternatives.extend(Alternative::new(claim, request, subrequest, candidates));
                }
                requests.push(Request {
                    claim: i,
                    alternatives,
                });
            }
        }
        let lent = self.shared_steps.min(SHARED_STEPS / 10);
        let mut steps = STEPS_PER_NODE + lent;
        let found = search(&requests, &mut steps);
        self.shared_steps -= lent.saturating_sub(steps);
        let invalid = slices
            .iter()
            .any(|(_, pool)| pool.state == PoolState::Invalid);
        let why = match found {
            Ok(Some(picks)) => return Ok(picks),
            Ok(None) if invalid => "invalid resource pools were encountered",
            Ok(None) => NO_DEVICES,
            Err(OutOfSteps) => "timed out trying to allocate devices",
        };
        Err(Failure::Node(why.into()))
    }

    /// Returns the devices that `subrequest` may use. Returns none if it requests all matching
    /// devices and one of them is unavailable.
    fn candidates(
        &mut self,
        claim: &DeviceClaim,
        subrequest: &Subrequest,
        node: &NodeInfo,
        slices: &[(&'a CachedSlice, &'a DevicePool)],
    ) -> Result<Vec<Candidate<'a>>, Failure> {
        let devices = self.cluster.devices();
        let all = subrequest.count == DeviceCount::All;
        let mut candidates = vec![];
        let mut is_one_unavailable = false;
        for &(published, pool) in slices {
            let slice = &published.slice;
            if pool.state != PoolState::Usable {
                let state = match pool.state {
                    _ if !all => continue,
                    PoolState::Invalid => "invalid",
                    _ => "being updated",
                };
                let request_name =
                    format!("{}, request {}", describe_claim(claim), subrequest.name);
                let pool = format!("resource pool {}/{}", slice.driver, slice.pool);
                let why = format!(
                    "{request_name}: asks for all devices, but {pool} is currently {state}"
                );
                return Err(Failure::Node(why.into()));
            }

            let is_free = |i: usize| is_available(devices, subrequest, slice, &slice.devices[i]);
            let left = published.devices_on(node).filter(|i| all || is_free(*i));
            let mut left: Vec<_> = left.collect();
            let failed =
                |owner, i, why| Failure::Selector(format!("{owner}: selector #{i}: {why}"));
            let of_class = devices.class(&subrequest.class).into_iter().flatten();
            for (i, selector) in of_class.enumerate() {
                let chosen = published.select(&**selector, &left);
                left = chosen.map_err(|e| failed(format!("class {}", subrequest.class), i, e))?;
            }
            for (i, selector) in subrequest.selectors.iter().enumerate() {
                let chosen = published.select(&**selector, &left);
                left = chosen.map_err(|e| failed(describe_claim(claim), i, e))?;
            }

            for i in left {
                let device = &slice.devices[i];
                // A request for all devices does not include those with too little capacity.
                let Some(capacity) = capacity_charges(devices, subrequest, slice, device) else {
                    continue;
                };
                match self.counters.charges(devices, pool, slice, device) {
                    Some(counters) if !all || is_free(i) => candidates.push(Candidate {
                        slice,
                        device,
                        counters,
                        capacity,
                    }),
                    _ => is_one_unavailable = true,
                }
            }
        }
        if all && is_one_unavailable {
            candidates.clear();
        }
        Ok(candidates)
    }
}

/// Returns whether a request may have a device, regardless of its counters and capacities.
fn is_available(
    devices: &Devices,
    subrequest: &Subrequest,
    slice: &DeviceSlice,
    device: &Device,
) -> bool {
    let is_taken = || {
        let id = slice.id_of(device);
        // A driver may have made a device exclusive while it has shares.
        devices.is_in_use(&id) || (!device.shareable && devices.shares(&id).is_some())
    };
    !device.withheld && subrequest.tolerates(device) && (subrequest.admin_access || !is_taken())
}

impl Solution<'_> {
    /// Builds the allocation of the claim with index `claim` on the node called `node`.
    pub(crate) fn allocation(&self, claim: usize, node: &Arc<str>) -> Allocation {
        let own = self.picks.iter().filter(|p| p.claim == claim);
        let this_node = NodeSelection::Node(node.clone());
        let term = intersect_selections(own.clone().filter_map(|p| {
            if p.device.binds_to_node {
                Some(&this_node)
            } else {
                p.slice.reach_of(p.device)
            }
        }));

        let devices = own.map(|p| AllocatedDevice {
            request: p.subrequest.name.clone(),
            id: p.slice.id_of(p.device),
            admin_access: p.subrequest.admin_access,
            share: share(p.subrequest, p.device),
            binding: p.device.binding.clone(),
        });
        Allocation::new(devices.collect(), term.map(|t| NodeSelector::any([t])))
    }
}

/// Returns the intersection of `selections`, which must have a node in common. `None` means all
/// nodes.
fn intersect_selections<'a>(
    selections: impl Iterator<Item = &'a NodeSelection>,
) -> Option<NodeTerm> {
    let mut common = None::<NodeTerm>;
    for reach in selections {
        match reach {
            NodeSelection::Node(name) => {
                let only = Requirement::new("metadata.name", Operator::In, [name.clone()]);
                return Some(NodeTerm::default().with_name(only));
            }
            NodeSelection::Nodes(term) => {
                let NodeTerm { labels, names } = common.get_or_insert_default();
                for (all, more) in [(labels, &term.labels), (names, &term.names)] {
                    all.retain(|cached| !more.contains(cached));
                    all.extend_from_slice(more);
                }
            }
            NodeSelection::All | NodeSelection::PerDevice => {}
        }
    }
    common
}
