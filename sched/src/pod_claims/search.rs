//! A backtracking search over requests, their alternatives and combinations of devices, each in
//! order. It returns the first solution.
//!
//! Source: `k8s.io/dynamic-resource-allocation/structured/internal`.

use super::charges::{Account, Charge};
use crate::device_types::{
    Attribute, Device, DeviceClaim, DeviceCount, DeviceRequest, DeviceSlice, MatchAttribute,
    Subrequest,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ptr,
    sync::Arc,
};

/// The maximum number of devices per claim in resource.k8s.io/v1.
pub(crate) const MAX_DEVICES_PER_CLAIM: usize = 32;
/// The maximum number of devices per pod, which bounds the recursion depth.
const MAX_DEVICES_PER_POD: usize = 512;
/// The number of counters and capacities that take as long to check as one step.
const CHARGES_PER_STEP: usize = 8;

/// A request, with those of its alternatives that have enough candidates.
pub(crate) struct Request<'a> {
    /// The index of the request's claim among the pod's claims.
    pub(crate) claim: usize,
    pub(crate) alternatives: Vec<Alternative<'a>>,
}

pub(crate) struct Alternative<'a> {
    subrequest: &'a Subrequest,
    count: usize,
    candidates: Vec<Candidate<'a>>,
    /// The constraints that apply, each with its index in the claim.
    constraints: Vec<(usize, &'a MatchAttribute)>,
}

pub(crate) struct Candidate<'a> {
    pub(crate) slice: &'a DeviceSlice,
    pub(crate) device: &'a Device,
    pub(crate) counters: Vec<Charge<'a>>,
    pub(crate) capacity: Vec<Charge<'a>>,
}

/// A device chosen for a claim.
#[derive(Copy, Clone)]
pub(crate) struct Pick<'a> {
    pub(crate) claim: usize,
    pub(crate) subrequest: &'a Subrequest,
    pub(crate) slice: &'a DeviceSlice,
    pub(crate) device: &'a Device,
}

/// The search exceeded its limits. A solution may still exist.
pub(crate) struct OutOfSteps;

impl<'a> Alternative<'a> {
    /// Returns `None` if there are too few candidates.
    pub(crate) fn new(
        claim: &'a DeviceClaim,
        request: &DeviceRequest,
        subrequest: &'a Subrequest,
        candidates: Vec<Candidate<'a>>,
    ) -> Option<Self> {
        let count = match subrequest.count {
            DeviceCount::Exactly(count) => count,
            DeviceCount::All => candidates.len(),
        };
        let is_named = |name: &Arc<str>| *name == request.name || *name == subrequest.name;
        let all = claim.constraints.iter().enumerate();
        let own = all.filter(|(_, c)| c.requests.is_empty() || c.requests.iter().any(is_named));
        (1..=candidates.len()).contains(&count).then(|| Self {
            subrequest,
            count,
            candidates,
            constraints: own.collect(),
        })
    }
}

/// Returns devices that satisfy all `requests`, if any exist. Each device tried consumes at
/// least one of `steps`.
pub(crate) fn search<'a>(
    requests: &[Request<'a>],
    steps: &mut usize,
) -> Result<Option<Vec<Pick<'a>>>, OutOfSteps> {
    let mut search = Search {
        steps,
        picks: vec![],
        values: vec![],
        charged: BTreeMap::new(),
        journal: vec![],
    };
    Ok((has_enough(requests) && search.satisfy(requests)?).then_some(search.picks))
}

/// Returns whether there are enough distinct devices. Without this check, nine requests for one of
/// eight devices would try every permutation.
fn has_enough(requests: &[Request<'_>]) -> bool {
    let exclusive = |a: &Alternative<'_>| {
        if a.subrequest.admin_access || a.candidates.iter().any(|c| c.device.shareable) {
            0
        } else {
            a.count
        }
    };
    let least = requests
        .iter()
        .map(|n| n.alternatives.iter().map(exclusive).min());
    let Some(least) = least.sum::<Option<usize>>() else {
        return false;
    };
    let alternatives = requests.iter().flat_map(|n| &n.alternatives);
    let devices = alternatives
        .flat_map(|a| &a.candidates)
        .map(|c| ptr::from_ref(c.device));
    requests.len() == 1 || devices.collect::<BTreeSet<_>>().len() >= least
}

struct Search<'a, 's> {
    steps: &'s mut usize,
    picks: Vec<Pick<'a>>,
    /// The attribute values that later devices must match or avoid, by claim and constraint index.
    values: Vec<((usize, usize), &'a Attribute)>,
    /// The sum of the picks' charges to each account.
    charged: BTreeMap<Account<'a>, i128>,
    /// The sum before each charge, for backtracking.
    journal: Vec<(Account<'a>, i128)>,
}

impl<'a> Search<'a, '_> {
    fn satisfy(&mut self, requests: &[Request<'a>]) -> Result<bool, OutOfSteps> {
        let Some(request) = requests.first() else {
            return Ok(true);
        };
        let has = self
            .picks
            .iter()
            .filter(|p| p.claim == request.claim)
            .count();
        for alternative in &request.alternatives {
            if has + alternative.count <= MAX_DEVICES_PER_CLAIM
                && self.pick(requests, alternative, 0, alternative.count)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks `missing` devices for the first request from the candidates at index `from` and later,
    /// then satisfies the other requests.
    fn pick(
        &mut self,
        requests: &[Request<'a>],
        alternative: &Alternative<'a>,
        from: usize,
        missing: usize,
    ) -> Result<bool, OutOfSteps> {
        if missing == 0 {
            return self.satisfy(&requests[1..]);
        }
        let (picks, values) = (self.picks.len(), self.values.len());
        let journal = self.journal.len();
        for i in from..=alternative.candidates.len() - missing {
            let candidate = &alternative.candidates[i];
            let cost = 1 + (candidate.counters.len() + candidate.capacity.len()) / CHARGES_PER_STEP;
            if *self.steps < cost || picks == MAX_DEVICES_PER_POD {
                return Err(OutOfSteps);
            }
            *self.steps -= cost;
            if self.take(requests[0].claim, alternative, candidate)
                && self.pick(requests, alternative, i + 1, missing - 1)?
            {
                return Ok(true);
            }

            self.picks.truncate(picks);
            self.values.truncate(values);
            for (account, before) in self.journal.drain(journal..).rev() {
                self.charged.insert(account, before);
            }
        }
        Ok(false)
    }

    /// Picks a device, unless it is already picked, violates a constraint or needs more of a
    /// counter or capacity than is left.
    fn take(
        &mut self,
        claim: usize,
        alternative: &Alternative<'a>,
        candidate: &Candidate<'a>,
    ) -> bool {
        let subrequest = alternative.subrequest;
        let device = candidate.device;
        let mut same = self.picks.iter().filter(|p| ptr::eq(p.device, device));
        let is_later_share = device.shareable && same.next().is_some();
        if !device.shareable && same.any(|p| p.claim == claim || !subrequest.admin_access) {
            return false;
        }

        let mut constraints = alternative.constraints.iter();
        let fits = constraints
            .all(|(i, constraint)| self.constrain((claim, *i), constraint, device))
            && (is_later_share || self.charge(&candidate.counters))
            && self.charge(&candidate.capacity);
        if fits {
            self.picks.push(Pick {
                claim,
                subrequest,
                slice: candidate.slice,
                device,
            });
        }
        fits
    }

    /// Adds a device to those of a constraint. Returns whether the constraint still holds.
    fn constrain(
        &mut self,
        key: (usize, usize),
        constraint: &MatchAttribute,
        device: &'a Device,
    ) -> bool {
        let Some(value) = device.attributes.get(&constraint.attribute) else {
            return false;
        };

        // Claims are satisfied in order, so the values of this one are the last.
        let of_claim = self.values.iter().rev().take_while(|(k, _)| k.0 == key.0);
        let mut earlier = of_claim.filter(|(k, _)| *k == key).map(|(_, v)| *v);
        if constraint.distinct {
            if earlier.any(|other| other == value) {
                return false;
            }
        } else if let Some(fixed) = earlier.next() {
            return fixed == value;
        }
        self.values.push((key, value));
        true
    }

    /// Adds charges to their accounts. Returns whether all of them have enough.
    fn charge(&mut self, charges: &[Charge<'a>]) -> bool {
        charges.iter().all(|charge| {
            let sum = self.charged.entry(charge.account).or_default();
            self.journal.push((charge.account, *sum));
            *sum = sum.saturating_add(charge.amount);
            *sum <= charge.free
        })
    }
}
