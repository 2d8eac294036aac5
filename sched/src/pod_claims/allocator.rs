//! The device allocator: collects a node's candidate devices and converts search results to
//! allocations.

use crate::{
    NodeId, NodeSelector, NodeTerm, Operator, Requirement, Snapshot,
    device::{AllocatedDevice, Allocation, DeviceClaim, DeviceCount, NodeSelection, Subrequest},
    devices::Devices,
    pod_claims::search::{
        Alternative, Candidate, MAX_DEVICES_PER_CLAIM, OutOfSteps, Pick, Request, search,
    },
    snapshot::inventory::{CachedSlice, PoolState},
};
use std::{borrow::Cow, collections::BTreeMap};

/// The number of search steps that every node may use.
const STEPS_PER_NODE: usize = 2_000;
/// The number of additional steps shared by all nodes. One node may use a tenth of them.
const SHARED_STEPS: usize = 1_000_000;

#[derive(Clone)]
pub(crate) enum Failure {
    /// The claims cannot be satisfied on this node.
    Node(Cow<'static, str>),
    /// A selector failed to evaluate. This rejects all nodes, so that the user sees the error.
    Selector(String),
}

type Outcome<'a> = Result<Vec<Pick<'a>>, Failure>;

/// An allocator for the claims of one pod, called for one node at a time.
pub(crate) struct Allocator<'a> {
    claims: &'a [&'a DeviceClaim],
    cluster: &'a Snapshot,
    shared_steps: usize,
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

impl<'a> Allocator<'a> {
    /// Creates an allocator for claims that have passed [`check`].
    pub(crate) fn new(claims: &'a [&'a DeviceClaim], cluster: &'a Snapshot) -> Self {
        Self {
            claims,
            cluster,
            shared_steps: SHARED_STEPS,
            cached: BTreeMap::new(),
        }
    }

    pub(crate) fn allocate(&mut self, node: NodeId) -> Outcome<'a> {
        let inventory = &self.cluster.devices().inventory;
        let info = self.cluster.info(node);
        let slices = info.map_or(vec![], |info| inventory.accessible_slices(info));
        if slices
            .iter()
            .any(|(s, _)| matches!(s.slice.reach, NodeSelection::Node(_)))
        {
            return self.allocate_from(&slices);
        }
        let key: Vec<_> = slices.iter().map(|(s, _)| std::ptr::from_ref(*s)).collect();
        if let Some(cached) = self.cached.get(&key) {
            return cached.clone();
        }
        let outcome = self.allocate_from(&slices);
        self.cached.insert(key, outcome.clone());
        outcome
    }

    fn allocate_from(&mut self, slices: &[(&'a CachedSlice, PoolState)]) -> Outcome<'a> {
        let mut requests = vec![];
        for (i, claim) in self.claims.iter().enumerate() {
            for request in &claim.requests {
                let mut alternatives = vec![];
                for subrequest in &request.alternatives {
                    let candidates = self.candidates(claim, subrequest, slices)?;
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
        let invalid = slices.iter().any(|(_, pool)| *pool == PoolState::Invalid);
        let why = match found {
            Ok(Some(picks)) => return Ok(picks),
            Ok(None) if invalid => "invalid resource pools were encountered",
            Ok(None) => "cannot allocate all claims",
            Err(OutOfSteps) => "timed out trying to allocate devices",
        };
        Err(Failure::Node(why.into()))
    }

    /// Returns the devices that `subrequest` may use. Returns none if it requests all matching
    /// devices and one of them is unavailable.
    fn candidates(
        &self,
        claim: &DeviceClaim,
        subrequest: &Subrequest,
        slices: &[(&'a CachedSlice, PoolState)],
    ) -> Result<Vec<Candidate<'a>>, Failure> {
        let devices = self.cluster.devices();
        let all = subrequest.count == DeviceCount::All;
        let free = |c: &Candidate<'_>| {
            !c.device.withheld && (subrequest.admin_access || !devices.is_in_use(&c.id()))
        };
        let mut candidates = vec![];
        for (published, state) in slices {
            let slice = &published.slice;
            if *state != PoolState::Usable {
                let state = match state {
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
            let at = |i: usize| Candidate {
                slice,
                device: &slice.devices[i],
            };
            let left = (0..slice.devices.len()).filter(|i| all || free(&at(*i)));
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
            candidates.extend(left.into_iter().map(at));
        }
        if all && !candidates.iter().all(free) {
            candidates.clear();
        }
        Ok(candidates)
    }
}

/// Builds the allocation of the claim with index `claim` from `picks`.
pub(crate) fn allocation(picks: &[Pick<'_>], claim: usize) -> Allocation {
    let own = picks.iter().filter(|p| p.claim == claim);
    let term = intersect_selections(own.clone().map(|p| &p.candidate.slice.reach));
    let devices = own.map(|p| {
        AllocatedDevice::new(
            p.subrequest.name.clone(),
            p.candidate.id(),
            p.subrequest.admin_access,
        )
    });
    Allocation::new(devices.collect(), term.map(|t| NodeSelector::any([t])))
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
            NodeSelection::All => {}
        }
    }
    common
}
