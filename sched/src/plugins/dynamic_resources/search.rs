//! Backtracking over requests, their alternatives and combinations of devices, each in its order. The first solution is taken.

use crate::devices::{
    Attribute, Device, DeviceClaim, DeviceCount, DeviceId, DeviceRequest, DeviceSlice, Subrequest,
};
use std::{collections::BTreeSet, ptr, sync::Arc};

/// Of one claim, in resource.k8s.io/v1.
pub(super) const MOST_DEVICES: usize = 32;
/// Of one pod. It bounds the depth of the recursion.
const MOST_PICKS: usize = 512;

/// A request, with those of its alternatives that have enough candidates.
pub(super) struct Need<'a> {
    /// Its index among the pod's claims.
    pub(super) claim: usize,
    pub(super) alternatives: Vec<Alternative<'a>>,
}

pub(super) struct Alternative<'a> {
    subrequest: &'a Subrequest,
    count: usize,
    candidates: Vec<Candidate<'a>>,
    /// Those that apply to it: the index in the claim, and the attribute.
    constraints: Vec<(usize, &'a str)>,
}

#[derive(Copy, Clone)]
pub(super) struct Candidate<'a> {
    pub(super) slice: &'a DeviceSlice,
    pub(super) device: &'a Device,
}

/// A device for a claim.
#[derive(Copy, Clone)]
pub(super) struct Pick<'a> {
    pub(super) claim: usize,
    pub(super) subrequest: &'a Subrequest,
    pub(super) candidate: Candidate<'a>,
}

/// The search was given up; there may be a solution.
pub(super) struct OutOfSteps;

impl Candidate<'_> {
    pub(super) fn id(&self) -> DeviceId {
        DeviceId {
            driver: self.slice.driver.clone(),
            pool: self.slice.pool.clone(),
            name: self.device.name.clone(),
        }
    }
}

impl<'a> Alternative<'a> {
    /// `None` with too few candidates.
    pub(super) fn new(
        claim: &'a DeviceClaim,
        request: &DeviceRequest,
        subrequest: &'a Subrequest,
        candidates: Vec<Candidate<'a>>,
    ) -> Option<Self> {
        let count = match subrequest.count {
            DeviceCount::Exactly(count) => count,
            DeviceCount::All => candidates.len(),
        };
        let meant = |name: &Arc<str>| *name == request.name || *name == subrequest.name;
        let all = claim.constraints.iter().enumerate();
        let own = all.filter(|(_, c)| c.requests.is_empty() || c.requests.iter().any(meant));
        (1..=candidates.len()).contains(&count).then(|| Self {
            subrequest,
            count,
            candidates,
            constraints: own.map(|(i, c)| (i, &*c.attribute)).collect(),
        })
    }
}

/// Devices for all `needs`, if there are any. Each device that is tried takes one of `steps`.
pub(super) fn search<'a>(
    needs: &[Need<'a>],
    steps: &mut usize,
) -> Result<Option<Vec<Pick<'a>>>, OutOfSteps> {
    let mut search = Search {
        steps,
        picks: vec![],
        values: vec![],
    };
    Ok((has_enough(needs) && search.meet(needs)?).then_some(search.picks))
}

/// Whether counting alone leaves hope. Without it, nine requests for one of eight devices would try every order.
fn has_enough(needs: &[Need<'_>]) -> bool {
    let exclusive = |a: &Alternative<'_>| {
        if a.subrequest.admin_access {
            0
        } else {
            a.count
        }
    };
    let least = needs
        .iter()
        .map(|n| n.alternatives.iter().map(exclusive).min());
    let Some(least) = least.sum::<Option<usize>>() else {
        return false;
    };
    let alternatives = needs.iter().flat_map(|n| &n.alternatives);
    let devices = alternatives
        .flat_map(|a| &a.candidates)
        .map(|c| ptr::from_ref(c.device));
    needs.len() == 1 || devices.collect::<BTreeSet<_>>().len() >= least
}

struct Search<'a, 's> {
    steps: &'s mut usize,
    picks: Vec<Pick<'a>>,
    /// By claim and constraint, the value that its first device has fixed.
    values: Vec<((usize, usize), &'a Attribute)>,
}

impl<'a> Search<'a, '_> {
    fn meet(&mut self, needs: &[Need<'a>]) -> Result<bool, OutOfSteps> {
        let Some(need) = needs.first() else {
            return Ok(true);
        };
        let has = self.picks.iter().filter(|p| p.claim == need.claim).count();
        for way in &need.alternatives {
            if has + way.count <= MOST_DEVICES && self.pick(needs, way, 0, way.count)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks `missing` devices for the first need, among the candidates from index `from` on, and then meets the other needs.
    fn pick(
        &mut self,
        needs: &[Need<'a>],
        way: &Alternative<'a>,
        from: usize,
        missing: usize,
    ) -> Result<bool, OutOfSteps> {
        if missing == 0 {
            return self.meet(&needs[1..]);
        }
        let (picks, values) = (self.picks.len(), self.values.len());
        for i in from..=way.candidates.len() - missing {
            if *self.steps == 0 || picks == MOST_PICKS {
                return Err(OutOfSteps);
            }
            *self.steps -= 1;
            if self.take(needs[0].claim, way, way.candidates[i])
                && self.pick(needs, way, i + 1, missing - 1)?
            {
                return Ok(true);
            }
            self.picks.truncate(picks);
            self.values.truncate(values);
        }
        Ok(false)
    }

    /// Adds a device unless it is taken or breaks a constraint.
    fn take(&mut self, claim: usize, way: &Alternative<'a>, candidate: Candidate<'a>) -> bool {
        let (subrequest, device) = (way.subrequest, candidate.device);
        let mut same = self
            .picks
            .iter()
            .filter(|p| ptr::eq(p.candidate.device, device));
        if same.any(|p| p.claim == claim || !subrequest.admin_access) {
            return false;
        }
        for &(constraint, attribute) in &way.constraints {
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
