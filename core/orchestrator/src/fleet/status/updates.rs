//! The rules by which a spec is replaced, and by which its run follows.
//!
//! A run stays only if the scheduler's decision still holds for the new spec. Otherwise it becomes
//! a stray that takes the room of the earlier spec, and the work is scheduled anew. The module
//! `kept` has the rule for work with a kept place.

use super::{Entry, Fate, Status, Stray};
use crate::fleet::{
    policy::Policy,
    protocol::{Effect, Update},
    service::Service,
    spec::{self, Json, Needs, SpecError},
    unknown::Unknown,
    work::{Spec, State},
};
use luthier_membership::AgreedTime;
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const MAX_RECEIPTS: usize = 16;
/// The strays that keep their whole spec. Older ones keep only their needs.
const MAX_FORMER_SPECS: usize = 2;

/// The record of a work's updates. Only work that has had one has it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Updates {
    /// The revision that each of the last updates replaced, and its nonce. The oldest is first.
    receipts: Vec<(u64, u64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outdated: Option<Outdated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unchecked: Option<Unchecked>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// A run that has not applied the latest spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Outdated {
    run: u64,
    /// The last version that changed the spec.
    pub(super) version: u64,
    pub(super) failure: Option<String>,
    /// The service of the last spec that the run has applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<Service>,
}

/// A run from a backup, whose agent has yet to tell whether it was updated since.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unchecked {
    run: u64,
    /// The version in the backup.
    version: u64,
}

/// The spec for which a stray was placed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Former {
    pub(super) needs: Needs,
    spec: Option<String>,
}

impl<W: Spec> Entry<W> {
    /// Replaces the spec of unfinished work. After an error nothing has changed.
    pub(super) fn update(
        &mut self,
        name: &str,
        update: &Update,
        time: AgreedTime,
    ) -> Result<(), SpecError> {
        let before: W = spec::decode(&self.spec)?;
        let (own, [former, mut needs], is_gated) = spec::read(&update.spec, |after: W| {
            let needs = [&before, &after].map(|spec| Needs::of(name, spec));
            let is_gated = !after.describe(PodInfo::new(name)).gates.is_empty();
            (Effect::of(name, &before, &after), needs, is_gated)
        })?;
        let own = own.map_err(SpecError::Policy)?;
        let effects = [&own, &update.effect];
        let mut policy = self.status.policy().cloned().unwrap_or_default();
        let lease = policy.lease;
        policy.lease = lease.and(update.effect.lease.or(own.lease).or(lease));
        let checked = policy.check(update.spec.get().len());
        checked.map_err(SpecError::Policy)?;
        let changes_lease = policy.lease != lease;
        self.record(update, effects, policy.lease);

        let mut former = self.needs.clone().unwrap_or(former);
        former.is_exclusive = self.is_exclusive();
        let ends_exclusion = effects.iter().any(|it| it.is_exclusive == [true, false]);
        let is_exclusive =
            effects.iter().any(|it| it.is_exclusive[1]) || (former.is_exclusive && !ends_exclusion);
        let may_overlap = is_exclusive && !former.is_exclusive && !self.status.strays.is_empty();

        let needs_placement = effects.iter().any(|it| it.needs_placement);
        let has_home = self.status.home().is_some();
        let service = self.valid_service();
        let placed = self.placed_spec().to_owned();

        if ends_exclusion || may_overlap || changes_lease || (needs_placement && !has_home) {
            // The scheduler does not repeat its reason for a description that it has refused.
            let keeps_waiting = self.status.is_unbound() && !is_gated;
            let reason = keeps_waiting.then(|| self.status.message.clone());
            self.status.unplace(former, &placed);
            self.status.message = reason.unwrap_or_default();
        } else if !needs_placement {
            // A later version of the type may have stored them.
            needs = former;
        }
        if needs_placement && has_home {
            self.request_room(name, &update.spec);
        }
        needs.is_exclusive = is_exclusive;
        self.needs = Some(needs);

        if !self.status.is_resizing() && !spec::is_same::<W>(&placed, &update.spec) {
            self.status.outdate(service);
        }
        self.spec = update.spec.clone();
        self.advance(time);
        Ok(())
    }

    /// Returns the service of the spec that the latest run has. It may not serve a later one's ports.
    pub(in crate::fleet) fn service(&self) -> Result<Option<Service>, SpecError> {
        let updates = self.status.updates.as_ref();
        match updates.and_then(|it| it.outdated.as_ref()) {
            Some(it) if it.run == self.status.runs => Ok(it.service.clone()),
            _ => spec::read(self.placed_spec(), |spec: W| spec.service()),
        }
    }

    pub(super) fn valid_service(&self) -> Option<Service> {
        let service = self.service().ok().flatten();
        service.filter(|it| it.check().is_ok())
    }

    /// Stores the receipt and the policy of an update.
    fn record(&mut self, update: &Update, effects: [&Effect; 2], lease: Option<Duration>) {
        let receipts = &mut self.status.updates.get_or_insert_default().receipts;
        receipts.push((update.revision, update.nonce));
        receipts.drain(..receipts.len().saturating_sub(MAX_RECEIPTS));

        self.complete_policy();
        let mut policy = self.status.policy().cloned().unwrap_or_default();
        for effect in effects {
            let [before, after] = effect.policies.clone().map(Policy::without_fixed_settings);
            policy.merge(&before, &after);
        }
        policy.lease = lease;
        self.status.set_policy(policy);
        if let Some(course) = &mut self.status.course {
            course.renew_deadline();
        }
    }

    /// Returns the agent and the description of each stray that was placed for an earlier spec.
    pub(super) fn former_pods(&self, name: &str) -> Vec<(String, PodInfo)> {
        let describe = |stray: &Stray| {
            let former = stray.former.as_ref()?;
            let described = former.spec.as_ref().and_then(|text| {
                let json = serde_json::from_str(text).ok()?;
                spec::read(json, |spec: W| spec.describe(PodInfo::new(name))).ok()
            });
            let plain = || PodInfo::new(name).with_requests(former.needs.requests());
            Some((stray.agent.clone(), described.unwrap_or_else(plain)))
        };
        self.status.strays.iter().filter_map(describe).collect()
    }
}

impl Status {
    /// Returns a number that each update raises, and that is 0 before the first.
    pub(in crate::fleet) fn version(&self) -> u64 {
        self.receipts().last().map_or(0, |(revision, _)| *revision)
    }

    /// Returns whether `update` was applied, or `None` if too many others have followed to tell.
    pub(in crate::fleet) fn has_applied(&self, update: &Update) -> Option<bool> {
        let receipts = self.receipts();
        let is_known = receipts.len() < MAX_RECEIPTS || receipts[0].0 <= update.revision;
        is_known.then(|| receipts.contains(&(update.revision, update.nonce)))
    }

    pub(in crate::fleet) fn is_outdated(&self) -> bool {
        self.outdated().is_some() || self.is_unchecked()
    }

    pub(in crate::fleet) fn is_unchecked(&self) -> bool {
        self.unchecked().is_some() && !self.is_pending()
    }

    pub(super) fn outdated(&self) -> Option<&Outdated> {
        let outdated = self.updates.as_ref()?.outdated.as_ref()?;
        (outdated.run == self.runs && !self.is_pending()).then_some(outdated)
    }

    /// Describes what an update has brought about since `before`, for the log.
    pub(super) fn update_decision(&self, before: &Self) -> Option<&'static str> {
        if !before.is_outdated() || self.is_outdated() {
            None
        } else if !self.is_pending() {
            before.outdated().map(|_| "the run has applied the update")
        } else if before.is_unchecked() {
            Some("the run does not match the restored store")
        } else {
            Some("the update needs a new run")
        }
    }

    /// Applies the result of the driver's update of the current run.
    pub(super) fn conclude_update(&mut self, version: u64, result: Result<bool, String>) {
        let Some(outdated) = self.outdated().filter(|it| it.version == version) else {
            return;
        };
        let remaining = match result {
            Ok(true) => None,
            Ok(false) => return self.replace_run(),
            Err(cause) => Some(Outdated {
                failure: Some(cause),
                ..outdated.clone()
            }),
        };
        self.updates.get_or_insert_default().outdated = remaining;
    }

    /// Notes that the latest run may have had updates that a restore has lost.
    pub(super) fn require_check(&mut self) {
        // If an earlier restore's check is still due, the run has had none of the updates since.
        let unchecked = self.unchecked().unwrap_or(Unchecked {
            run: self.runs,
            version: self.version(),
        });
        self.updates.get_or_insert_default().unchecked = Some(unchecked);
    }

    /// Gives up a run that has had an update which the backup lacks.
    ///
    /// This precedes the first verdict on the run, so `updated_to` is from before the restore.
    pub(super) fn check_restored_run(&mut self, agent: &str, run: u64, updated_to: Option<u64>) {
        let Some(unchecked) = self.unchecked().filter(|it| it.run == run) else {
            return;
        };
        if self.latest_run() != Some((agent, run)) {
            return;
        }
        self.updates.get_or_insert_default().unchecked = None;
        if updated_to.is_none_or(|version| version <= unchecked.version) {
            return;
        }

        if let Some(stray) = self.stray_mut(agent, run) {
            stray.fate = Fate::Condemned;
        } else if self.run().is_some() {
            self.replace_run();
        }
    }

    fn unchecked(&self) -> Option<Unchecked> {
        let unchecked = self.updates.as_ref()?.unchecked;
        unchecked.filter(|it| it.run == self.runs)
    }

    fn receipts(&self) -> &[(u64, u64)] {
        self.updates.as_ref().map_or(&[], |it| &it.receipts)
    }

    /// Gives up the agent and all runs, which were placed for `spec`.
    fn unplace(&mut self, needs: Needs, spec: &Json) {
        self.requeue();
        // All members of a gang must fit one transaction.
        let is_alone = self.policy().is_none_or(|it| it.gang.is_none());
        let placed = Former {
            needs,
            spec: is_alone.then(|| spec.get().to_owned()),
        };
        for (age, stray) in self.strays.iter_mut().rev().enumerate() {
            stray.fate = Fate::Condemned;
            let former = stray.former.get_or_insert_with(|| Box::new(placed.clone()));
            if age >= MAX_FORMER_SPECS {
                former.spec = None;
            }
        }
    }

    pub(super) fn outdate(&mut self, service: Option<Service>) {
        // A start cannot be completed with another spec than it began with.
        if self.is_starting() {
            self.replace_run();
        }
        for stray in &mut self.strays {
            if !matches!(stray.fate, Fate::Drained | Fate::Silent(State::Running(_))) {
                stray.fate = Fate::Condemned;
            }
        }

        self.failed_on.clear();
        if let Some(course) = &mut self.course {
            course.forget_failures();
        }
        let outdated = Outdated {
            run: self.runs,
            version: self.version(),
            failure: None,
            service,
        };
        self.updates.get_or_insert_default().outdated = Some(outdated);
    }
}
