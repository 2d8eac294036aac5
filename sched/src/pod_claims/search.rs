//! A backtracking search over requests, their alternatives and combinations of devices, each in
//! order. It returns the first solution.

use crate::device::{
    Attribute, Device, DeviceClaim, DeviceCount, DeviceId, DeviceRequest, DeviceSlice, Subrequest,
};
use std::{collections::BTreeSet, ptr, sync::Arc};

/// The maximum number of devices per claim in resource.k8s.io/v1.
pub(crate) const MAX_DEVICES_PER_CLAIM: usize = 32;
/// The maximum number of devices per pod, which bounds the recursion depth.
const MAX_DEVICES_PER_POD: usize = 512;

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
    /// The constraints that apply: the index of each in the claim, and its attribute.
    constraints: Vec<(usize, &'a str)>,
}

#[derive(Copy, Clone)]
pub(crate) struct Candidate<'a> {
    pub(crate) slice: &'a DeviceSlice,
    pub(crate) device: &'a Device,
}

/// A device chosen for a claim.
#[derive(Copy, Clone)]
pub(crate) struct Pick<'a> {
    pub(crate) claim: usize,
    pub(crate) subrequest: &'a Subrequest,
    pub(crate) candidate: Candidate<'a>,
}

/// The search exceeded its limits. A solution may still exist.
pub(crate) struct OutOfSteps;

impl Candidate<'_> {
    pub(crate) fn id(&self) -> DeviceId {
        DeviceId {
            driver: self.slice.driver.clone(),
            pool: self.slice.pool.clone(),
            name: self.device.name.clone(),
        }
    }
}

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
            constraints: own.map(|(i, c)| (i, &*c.attribute)).collect(),
        })
    }
}

/// Returns devices that satisfy all `requests`, if any exist. Each device tried consumes one of
/// `steps`.
pub(crate) fn search<'a>(
    requests: &[Request<'a>],
    steps: &mut usize,
) -> Result<Option<Vec<Pick<'a>>>, OutOfSteps> {
    let mut search = Search {
        steps,
        picks: vec![],
        values: vec![],
    };
    Ok((has_enough(requests) && search.satisfy(requests)?).then_some(search.picks))
}

/// Returns whether there are enough distinct devices. Without this check, nine requests for one of
/// eight devices would try every permutation.
fn has_enough(requests: &[Request<'_>]) -> bool {
    let exclusive = |a: &Alternative<'_>| {
        if a.subrequest.admin_access {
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
    /// The attribute value fixed by the first device, keyed by claim and constraint index.
    values: Vec<((usize, usize), &'a Attribute)>,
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
        for i in from..=alternative.candidates.len() - missing {
            if *self.steps == 0 || picks == MAX_DEVICES_PER_POD {
                return Err(OutOfSteps);
            }
            *self.steps -= 1;
            if self.take(requests[0].claim, alternative, alternative.candidates[i])
                && self.pick(requests, alternative, i + 1, missing - 1)?
            {
                return Ok(true);
            }
            self.picks.truncate(picks);
            self.values.truncate(values);
        }
        Ok(false)
    }

    /// Picks a device, unless it is already picked or violates a constraint.
    fn take(
        &mut self,
        claim: usize,
        alternative: &Alternative<'a>,
        candidate: Candidate<'a>,
    ) -> bool {
        let (subrequest, device) = (alternative.subrequest, candidate.device);
        let mut same = self
            .picks
            .iter()
            .filter(|p| ptr::eq(p.candidate.device, device));
        if same.any(|p| p.claim == claim || !subrequest.admin_access) {
            return false;
        }
        for &(constraint, attribute) in &alternative.constraints {
            let key = (claim, constraint);
            let fixed = self.values.iter().find(|(k, _)| *k == key);
            match (device.attributes.get(attribute), fixed) {
                (Some(value), None) => self.values.push((key, value)),
                (Some(value), Some((_, fixed))) if value == *fixed => {}
                _ => return false,
            }
        }
        self.picks.push(Pick {
            claim,
            subrequest,
            candidate,
        });
        true
    }
}
