//! From claims and a node to devices: which are candidates, and what the search's result means.

use super::search::{Alternative, Candidate, MOST_DEVICES, Need, OutOfSteps, Pick, search};
use crate::{
    NodeId, NodeSelector, NodeTerm, Operator, Requirement, Snapshot,
    devices::{
        AllocatedDevice, Allocation, DeviceClaim, DeviceCount, Devices, NodeSelection, Subrequest,
    },
    snapshot::inventory::{PoolState, Published},
};
use std::{borrow::Cow, collections::BTreeMap};

/// Steps of the search that every node may take.
const OWN_STEPS: usize = 2_000;
/// Further steps for all nodes together, of which one may take a tenth.
const SPARE_STEPS: usize = 1_000_000;

#[derive(Clone)]
pub(super) enum Failure {
    /// This node will not do.
    Node(Cow<'static, str>),
    /// A selector has no answer. That ends the attempt on all nodes, so that the mistake is seen.
    Selector(String),
}

type Outcome<'a> = Result<Vec<Pick<'a>>, Failure>;

/// Finds devices for the claims of one pod, node after node.
pub(super) struct Allocator<'a> {
    claims: &'a [&'a DeviceClaim],
    cluster: &'a Snapshot,
    spare_steps: usize,
    /// For nodes without devices of their own, by the slices that they reach.
    known: BTreeMap<Vec<*const Published>, Outcome<'a>>,
}

fn named(claim: &DeviceClaim) -> String {
    format!("claim {}/{}", claim.id.namespace, claim.id.name)
}

/// Refuses a claim that no node can meet, whatever devices it has.
pub(super) fn check(claim: &DeviceClaim, devices: &Devices) -> Result<(), String> {
    if let Some(why) = &claim.unsupported {
        return Err(format!("{}: {why}", named(claim)));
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
        ..=MOST_DEVICES => Ok(()),
        n => Err(format!(
            "{}: number of requested devices {n} exceeds the claim limit of {MOST_DEVICES}",
            named(claim)
        )),
    }
}

impl<'a> Allocator<'a> {
    /// For claims that have passed [`check`].
    pub(super) fn new(claims: &'a [&'a DeviceClaim], cluster: &'a Snapshot) -> Self {
        Self {
            claims,
            cluster,
            spare_steps: SPARE_STEPS,
            known: BTreeMap::new(),
        }
    }

    pub(super) fn allocate(&mut self, node: NodeId) -> Outcome<'a> {
        let inventory = &self.cluster.devices().inventory;
        let info = self.cluster.info(node);
        let slices = info.map_or(vec![], |info| inventory.reached_by(info));
        if slices
            .iter()
            .any(|(s, _)| matches!(s.slice.reach, NodeSelection::Node(_)))
        {
            return self.among(&slices);
        }
        let key: Vec<_> = slices.iter().map(|(s, _)| std::ptr::from_ref(*s)).collect();
        if let Some(known) = self.known.get(&key) {
            return known.clone();
        }
        let outcome = self.among(&slices);
        self.known.insert(key, outcome.clone());
        outcome
    }

    fn among(&mut self, slices: &[(&'a Published, PoolState)]) -> Outcome<'a> {
        let mut needs = vec![];
        for (i, claim) in self.claims.iter().enumerate() {
            for request in &claim.requests {
                let mut alternatives = vec![];
                for subrequest in &request.alternatives {
                    let candidates = self.candidates(claim, subrequest, slices)?;
                    alternatives.extend(Alternative::new(claim, request, subrequest, candidates));
                }
                needs.push(Need {
                    claim: i,
                    alternatives,
                });
            }
        }
        let lent = self.spare_steps.min(SPARE_STEPS / 10);
        let mut steps = OWN_STEPS + lent;
        let found = search(&needs, &mut steps);
        self.spare_steps -= lent.saturating_sub(steps);
        let invalid = slices.iter().any(|(_, pool)| *pool == PoolState::Invalid);
        let why = match found {
            Ok(Some(picks)) => return Ok(picks),
            Ok(None) if invalid => "invalid resource pools were encountered",
            Ok(None) => "cannot allocate all claims",
            Err(OutOfSteps) => "timed out trying to allocate devices",
        };
        Err(Failure::Node(why.into()))
    }

    /// The devices that `asked` may have. None if it asks for all and may not have one of them.
    fn candidates(
        &self,
        claim: &DeviceClaim,
        asked: &Subrequest,
        slices: &[(&'a Published, PoolState)],
    ) -> Result<Vec<Candidate<'a>>, Failure> {
        let devices = self.cluster.devices();
        let all = asked.count == DeviceCount::All;
        let free = |c: &Candidate<'_>| {
            !c.device.withheld && (asked.admin_access || !devices.is_in_use(&c.id()))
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
                let who = format!("{}, request {}", named(claim), asked.name);
                let pool = format!("resource pool {}/{}", slice.driver, slice.pool);
                let why = format!("{who}: asks for all devices, but {pool} is currently {state}");
                return Err(Failure::Node(why.into()));
            }
            let at = |i: usize| Candidate {
                slice,
                device: &slice.devices[i],
            };
            let left = (0..slice.devices.len()).filter(|i| all || free(&at(*i)));
            let mut left: Vec<_> = left.collect();
            let failed =
                |whose, i, why| Failure::Selector(format!("{whose}: selector #{i}: {why}"));
            let of_class = devices.class(&asked.class).into_iter().flatten();
            for (i, selector) in of_class.enumerate() {
                let chosen = published.select(&**selector, &left);
                left = chosen.map_err(|e| failed(format!("class {}", asked.class), i, e))?;
            }
            for (i, selector) in asked.selectors.iter().enumerate() {
                let chosen = published.select(&**selector, &left);
                left = chosen.map_err(|e| failed(named(claim), i, e))?;
            }
            candidates.extend(left.into_iter().map(at));
        }
        if all && !candidates.iter().all(free) {
            candidates.clear();
        }
        Ok(candidates)
    }
}

/// What `picks` give to the claim with this index.
pub(super) fn allocation(picks: &[Pick<'_>], claim: usize) -> Allocation {
    let own = picks.iter().filter(|p| p.claim == claim);
    let term = common_reach(own.clone().map(|p| &p.candidate.slice.reach));
    let devices = own.map(|p| {
        AllocatedDevice::new(
            p.subrequest.name.clone(),
            p.candidate.id(),
            p.subrequest.admin_access,
        )
    });
    Allocation::new(devices.collect(), term.map(|t| NodeSelector::any([t])))
}

/// The nodes within every one of `reaches`, which have a node in common. `None`: all nodes.
fn common_reach<'a>(reaches: impl Iterator<Item = &'a NodeSelection>) -> Option<NodeTerm> {
    let mut common = None::<NodeTerm>;
    for reach in reaches {
        match reach {
            NodeSelection::Node(name) => {
                let only = Requirement::new("metadata.name", Operator::In, [name.clone()]);
                return Some(NodeTerm::default().with_name(only));
            }
            NodeSelection::Nodes(term) => {
                let NodeTerm { labels, names } = common.get_or_insert_default();
                for (all, more) in [(labels, &term.labels), (names, &term.names)] {
                    all.retain(|known| !more.contains(known));
                    all.extend_from_slice(more);
                }
            }
            NodeSelection::All => {}
        }
    }
    common
}
