//! The rules for a place that outlasts runs.
//!
//! A work gets its *home* with its first run, and keeps it until it is deleted or relocated. The
//! place is then *left*, and only that record makes its agent release it. Nomad's sticky host
//! volumes likewise tie a task group to its first volume, and so to that node.
//!
//! An update that needs other room waits until the scheduler has found it at home. Meanwhile runs
//! have the last spec that fitted, and afterwards the place holds the larger room until the run has
//! followed. Source: Kubernetes' in-place resize (`pkg/kubelet/allocation`).

use super::{Entry, Received, Status, Trouble, earlier::LACKS_TERMS};
use crate::fleet::{
    protocol::{Observation, Verdict, placement},
    spec::{self, Json, Needs},
    unknown::Unknown,
    work::{Spec, bounded_message, is_default},
};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The places of a work that has had one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Kept {
    #[serde(skip_serializing_if = "is_default")]
    home: Option<KeptPlace>,
    /// Those that have yet to be released. The work gets no run on their agents.
    #[serde(skip_serializing_if = "is_default")]
    left: Vec<KeptPlace>,
    /// The agent from which it was relocated, until it has another home.
    #[serde(skip_serializing_if = "is_default")]
    relocated_from: Option<String>,
    /// Whether no run may begin, because the agent of its home is draining.
    #[serde(skip_serializing_if = "is_default")]
    is_drained: bool,
    #[serde(skip_serializing_if = "is_default")]
    resize: Option<Resize>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KeptPlace {
    pub(super) agent: String,
    /// The number of its first run, which no restore lets a later run have.
    pub(super) number: u64,
    /// It covers each spec that a run there may have.
    pub(super) room: Needs,
    /// The cause of the last failure to release it.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

/// The wait of an update for room at home.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Resize {
    /// The last spec that has fitted.
    placed: String,
    /// The scheduler's reason why the latest does not.
    refusal: String,
}

impl<W: Spec> Entry<W> {
    /// Makes `agent`, on which a run has just begun, the home of work that is to keep its place.
    pub(super) fn keep_place(&mut self, agent: &str) {
        let status = &mut self.status;
        if !status.policy().is_some_and(|it| it.has_kept_place) {
            return;
        }
        if status.is_starting() {
            status.message.clear();
        }

        let kept = status.kept.get_or_insert_default();
        if kept.home.is_none() {
            kept.relocated_from = None;
            kept.home = Some(KeptPlace {
                agent: agent.to_owned(),
                number: status.runs,
                room: self.needs.clone().unwrap_or_default(),
                failure: None,
            });
        }
    }

    /// Returns the spec that runs get, which is the latest unless that waits for room.
    pub(in crate::fleet) fn placed_spec(&self) -> &RawValue {
        let placed = self.status.resize().map(|it| it.placed.as_str());
        let placed = placed.and_then(|text| serde_json::from_str(text).ok());
        placed.unwrap_or(&self.spec)
    }

    /// Makes the spec `next` wait for the scheduler, unless it needs the same as the placed one.
    pub(super) fn request_room(&mut self, name: &str, next: &RawValue) {
        let placed = self.placed_spec().to_owned();
        let placement_of = |json| spec::read(json, |spec: W| placement(name, &spec)).ok();
        // Only the client's version of the type may see a difference. That needs no room here.
        let is_same = placement_of(next).is_some_and(|it| placement_of(&placed) == Some(it));
        if let Some(kept) = &mut self.status.kept {
            kept.resize = (!is_same).then(|| Resize {
                placed: placed.get().to_owned(),
                refusal: String::new(),
            });
        }
    }

    /// Takes the room that the latest spec needs, and lets the run follow it.
    pub(super) fn grant_update(&mut self) {
        let service = self.valid_service();
        if let Some(kept) = &mut self.status.kept
            && let Some(home) = &mut kept.home
            && kept.resize.take().is_some()
        {
            home.room.cover(&self.needs.clone().unwrap_or_default());
            self.status.outdate(service);
        }
    }

    /// Frees the room that no run needs any more.
    pub(super) fn trim_room(&mut self) {
        let status = &mut self.status;
        let Some(home) = status.home() else {
            return;
        };
        let has_stray = status.strays().any(|(agent, _)| agent == home.agent);
        if has_stray || status.is_outdated() || status.is_resizing() || status.has_exited() {
            return;
        }
        let home = status.kept.as_mut().and_then(|kept| kept.home.as_mut());
        if let Some((home, needs)) = home.zip(self.needs.as_ref()) {
            home.room.clone_from(needs);
        }
    }
}

impl Status {
    pub(super) fn home(&self) -> Option<&KeptPlace> {
        self.kept.as_ref()?.home.as_ref()
    }

    /// Returns the agent and the number of its home.
    pub(in crate::fleet) fn kept_place(&self) -> Option<(&str, u64)> {
        self.home().map(|home| (home.agent.as_str(), home.number))
    }

    /// Returns the agent and the number of each place that has yet to be released.
    pub(in crate::fleet) fn left_places(&self) -> impl Iterator<Item = (&str, u64)> {
        self.left().iter().map(|it| (it.agent.as_str(), it.number))
    }

    /// Returns the places that take room although no run will begin there.
    pub(super) fn idle_places(&self) -> impl Iterator<Item = &KeptPlace> {
        let home = self.home().filter(|_| self.has_exited());
        self.left().iter().chain(home)
    }

    /// Returns whether `agent` has a place to release, whose last run has stopped.
    pub(in crate::fleet) fn has_release_for(&self, agent: &str) -> bool {
        self.left_places().any(|(on, _)| on == agent) && self.strays().all(|(on, _)| on != agent)
    }

    /// Returns whether the work has a home and no current run, so that no eviction would move it.
    pub(in crate::fleet) fn waits_at_home(&self) -> bool {
        self.is_pending() && self.home().is_some()
    }

    pub(in crate::fleet) fn drained_agent(&self) -> Option<&str> {
        let kept = self.kept.as_ref().filter(|kept| kept.is_drained)?;
        Some(&kept.home.as_ref()?.agent)
    }

    pub(super) fn relocated_from(&self) -> Option<&String> {
        self.kept.as_ref()?.relocated_from.as_ref()
    }

    pub(in crate::fleet) fn is_resizing(&self) -> bool {
        self.resize().is_some()
    }

    /// Records the scheduler's reason, which for work with a home concerns its update.
    pub(super) fn explain(&mut self, reason: String) {
        match self.kept.as_mut().and_then(|kept| kept.resize.as_mut()) {
            Some(resize) => resize.refusal = reason,
            None => self.message = reason,
        }
    }

    /// Notes why work with a home has given up its run, or cannot begin one.
    pub(super) fn await_home(&mut self, trouble: Trouble) {
        let Some(kept) = &mut self.kept else {
            return;
        };
        let Some(home) = &kept.home else {
            return;
        };
        if trouble == Trouble::Draining {
            kept.is_drained = true;
        } else {
            let agent = &home.agent;
            self.message = format!("waiting for the agent {agent}, which has its kept place");
        }
    }

    pub(super) fn undrain(&mut self, agent: &str) {
        if self.drained_agent() == Some(agent) {
            self.kept.get_or_insert_default().is_drained = false;
        }
    }

    pub(super) fn relocate(&mut self, number: u64) {
        let Some(home) = self.home().filter(|home| home.number == number) else {
            return;
        };
        let agent = home.agent.clone();
        self.give_up_home();
        self.requeue();
        self.condemn_strays();
        self.kept.get_or_insert_default().relocated_from = Some(agent);
    }

    /// Stores the decision that the home is to be released.
    pub(super) fn give_up_home(&mut self) {
        if let Some(kept) = &mut self.kept {
            let home = kept.take_home();
            kept.left.extend(home);
        }
    }

    /// Drops the places of an agent that was removed.
    pub(super) fn forget_places_on(&mut self, agent: &str) {
        let Some(kept) = &mut self.kept else {
            return;
        };
        kept.left.retain(|place| place.agent != agent);
        if kept.home.as_ref().is_some_and(|home| home.agent == agent) {
            kept.take_home();
        }
    }

    /// Applies a report that concerns the release of a place.
    pub(super) fn answer_for_place(&mut self, report: &Received) -> Verdict<Json> {
        let agent = report.agent;
        let at = self.left_places().position(|(on, _)| on == agent);
        let Some(at) = at.filter(|_| self.has_release_for(agent)) else {
            return Verdict::Stop;
        };
        let left = &mut self.kept.get_or_insert_default().left;
        let number = left[at].number;

        match report.observation.clone().bounded() {
            _ if !report.takes_terms => left[at].failure = Some(format!("the agent {LACKS_TERMS}")),
            Observation::Listed(_) => return Verdict::Release(number),
            Observation::Released(done, Ok(())) if done == number => drop(left.remove(at)),
            Observation::Released(tried, Err(cause)) if tried == number => {
                left[at].failure = Some(cause);
            }
            _ => {}
        }
        Verdict::Stop
    }

    /// Returns the reason why a place holds up the work or its update, if it does.
    pub(super) fn place_message(&self) -> Option<String> {
        let mut left = self.left().iter();
        let stuck = left.find_map(|it| Some((&it.agent, it.failure.as_ref()?)));
        let awaited = self
            .left()
            .first()
            .filter(|it| self.is_deleting || self.has_release_for(&it.agent));
        let refusal = self.resize().map(|it| it.refusal.as_str());

        let message = if let Some(agent) = self.drained_agent().filter(|_| !self.has_exited()) {
            format!("waiting for the end of the drain of {agent}, which has its kept place")
        } else if let Some(refusal) = refusal.filter(|it| !it.is_empty() && self.message.is_empty())
        {
            format!("the update waits at its kept place: {refusal}")
        } else if let Some((agent, cause)) = stuck.filter(|_| self.run().is_none()) {
            format!("cannot release the place on {agent}: {cause}")
        } else if let Some(place) = awaited.filter(|_| self.is_deleting || self.is_unbound()) {
            let wait = format!("waiting for the release of the place on {}", place.agent);
            match self.message.as_str() {
                "" => wait,
                other => format!("{wait}; {other}"),
            }
        } else {
            return None;
        };
        Some(bounded_message(&message))
    }

    fn left(&self) -> &[KeptPlace] {
        self.kept.as_ref().map_or(&[], |kept| &kept.left)
    }

    fn resize(&self) -> Option<&Resize> {
        self.kept.as_ref()?.resize.as_ref()
    }
}

impl Kept {
    fn take_home(&mut self) -> Option<KeptPlace> {
        self.is_drained = false;
        self.resize = None;
        self.home.take()
    }
}
