//! The life of a work, as a state machine without I/O.
//!
//! The state is an [`Entry`], and only [`Entry::apply`] changes its status. A work has one
//! [`Place`], and a [`Stray`] for each run that has exited or was given up, until its agent has
//! stopped it. The manual draws the states in `docs/reference/fleet-work.md`.
//!
//! An agent starts or stops a run only on a verdict, which a server derives from the current status
//! and stores first. Caches and late messages can therefore delay a run, but not repeat it.
//!
//! | Module | Job |
//! |---|---|
//! | `events` | lists the events and their effects, and moves a work between places |
//! | `reports`, `course`, `excuses`, `updates`, `restore` | hold the rules for reports, policies, failures of the agent, new specs and backups |
//! | `kept`, `terms`, `gang` | hold those for kept places, for fences and leases, and for gangs |
//! | `demand`, `views` | show a work to the scheduler, and to other loops and clients |
//! | `format`, `earlier` | convert the stored formats, and adapt to peers of an earlier release |

mod course;
mod demand;
mod earlier;
mod events;
mod excuses;
mod format;
mod gang;
mod kept;
mod reports;
mod restore;
mod terms;
mod updates;
mod views;

pub(super) use events::{Event, Trouble};
pub(super) use gang::{Breakup, seat_all};
pub(super) use reports::Received;
pub(super) use terms::LeasedRun;
pub(super) use views::Attempt;

use super::{
    policy::Policy,
    spec::{self, Json, Needs},
    unknown::Unknown,
    work::{Exit, Phase, Spec, State},
};
use course::Course;
use format::{Format, StoredFate, StoredStatus};
use gang::Seat;
use kept::Kept;
use luthier_sched::Resources;
use restore::Restored;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{marker::PhantomData, net::IpAddr};
use terms::Begun;
use updates::{Former, Updates};

/// A work as it is stored. The module `format` has its encoding.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Entry<W> {
    #[serde(default)]
    format: Format,
    pub(super) spec: Json,
    #[serde(alias = "status_v2")]
    pub(super) status: Status,
    needs: Option<Needs>,
    /// The difference between its UID and the revision that created it.
    #[serde(default)]
    pub(super) uid_offset: u64,
    #[serde(flatten)]
    unknown: Unknown,
    #[serde(skip)]
    spec_type: PhantomData<fn() -> W>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredStatus", into = "StoredStatus")]
pub(super) struct Status {
    place: Place,
    /// The number of the latest run that has begun.
    runs: u64,
    /// At most one for each agent, because an agent with a stray gets no new run of this work.
    strays: Vec<Stray>,
    message: String,
    /// The agents that the work has left because they could not start it, since it last ran.
    failed_on: Vec<String>,
    /// The exit that the driver has blamed on its machine. The next one counts.
    excused_exit: Option<Box<Exit>>,
    /// If it is set, the work is queued or has ended, and stays so.
    is_deleting: bool,
    course: Option<Box<Course>>,
    updates: Option<Box<Updates>>,
    begun: Option<Begun>,
    kept: Option<Box<Kept>>,
    seat: Option<Box<Seat>>,
    restored: Restored,
    /// A run whose stop a server of an earlier release may order, which leaves no record.
    exposed_run: Option<u64>,
    /// A run that was ready when its agent fell silent.
    unheard_run: Option<u64>,
    unknown: Unknown,
}

/// The relation of a work to an agent. A stamp is that of the last report that changed the run.
#[derive(Clone, Debug, Default, PartialEq)]
enum Place {
    /// The work has no agent.
    #[default]
    Queued,
    /// It has room on an agent, where its next run has yet to begin. Work with a kept place or a
    /// seat is here whenever other work would be queued.
    Reserved(String),
    /// Its latest run has begun on the agent, and is wanted.
    Occupied(String, Run, Stamp),
    /// It has its final exit, and only strays and a kept place take room. The agent is that of its
    /// latest run, if known.
    Ended {
        code: i32,
        agent: Option<String>,
        detail: Value,
        stamp: Stamp,
    },
}

/// The progress of a wanted run.
#[derive(Clone, Debug, PartialEq)]
enum Run {
    /// It has had this many failed starts.
    Starting(u32),
    /// It has these addresses, and this detail from its driver.
    Running(Vec<IpAddr>, Value),
}

/// A run that is no longer wanted, and whose stop has not returned. It keeps its room, the name of
/// its work, and its exclusivity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Stray {
    agent: String,
    run: u64,
    stamp: Stamp,
    #[serde(flatten)]
    fate: Fate,
    /// Whether its exit is recorded, so that only the driver's clean-up is left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_exited: bool,
    /// The cause of the last failure to stop it.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// Whether its agent has reported a stop that takes long.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_slow: bool,
    /// The verdicts to stop it that an agent of an earlier release has had.
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_orders: Option<u8>,
    /// It is set if the spec's demands have changed since the run was placed.
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<Box<Former>>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// The reason why a stray was given up. Its agent may refute that, until the next run has begun.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredFate", into = "StoredFate")]
enum Fate {
    /// Its agent fell silent while it had this state. It is taken back however it is listed.
    Silent(State),
    /// It did not start. It is taken back if it is listed as running or exited.
    CannotStart,
    /// Its agent is drained, and has not been told to stop it. So a listed exit is its own.
    Drained,
    /// It must stop, and no further exit of it is recorded.
    #[default]
    Condemned,
}

/// The position of a report among all reports under one agent's name.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The revision at which the agent's process registered.
    pub(super) epoch: u64,
    pub(super) sequence: u64,
}

impl<W: Spec> Entry<W> {
    pub(super) fn new(name: &str, spec: Json) -> Self {
        // The scheduler meets the same error, and makes it the message.
        let read = spec::read(&spec, |spec: W| (Needs::of(name, &spec), spec.policy()));
        let (needs, policy) = read.ok().unzip();
        let mut status = Status::default();
        status.set_policy(policy.unwrap_or_default());
        Self {
            format: Format::V1,
            needs,
            spec,
            status,
            uid_offset: 0,
            unknown: Unknown::default(),
            spec_type: PhantomData,
        }
    }

    /// Adds to a new work the settings that only its client's version of the type knows.
    pub(super) fn with_settings(mut self, policy: Policy) -> Self {
        self.status.add_settings(policy);
        self
    }

    /// Returns whether this version of the spec's type, or the one that stored it, forbids overlaps.
    pub(super) fn is_exclusive(&self) -> bool {
        let stored = self.needs.as_ref().map(|needs| needs.is_exclusive);
        stored == Some(true)
            || self.status.policy().is_some_and(|it| it.lease.is_some())
            || spec::read(&self.spec, |spec: W| spec.is_exclusive()).unwrap_or(stored.is_none())
    }

    /// Returns the requests that the spec had when it was stored, if they could be read.
    pub(super) fn requests(&self) -> Option<Resources> {
        self.needs.as_ref().map(Needs::requests)
    }

    /// Returns the number of the run that `agent` should have.
    pub(super) fn wanted_run(&self, agent: &str) -> Option<u64> {
        let status = &self.status;
        if !status.is_bound_to(agent) || status.is_deleting {
            return None;
        }
        if !status.is_pending() {
            return Some(status.runs);
        }
        (!self.is_held()).then_some(status.next_run())
    }

    /// Returns whether the next run may not begin yet.
    fn is_held(&self) -> bool {
        let status = &self.status;
        status.is_held_by_policy()
            || self.awaits_stray()
            || status.is_held_by_restore()
            || status.drained_agent().is_some()
            || status.has_broken_seat()
    }

    /// Returns whether the next run must wait for the end of an earlier one.
    fn awaits_stray(&self) -> bool {
        let status = &self.status;
        let is_in_the_way = |it: &Stray| status.is_bound_to(&it.agent) || self.excludes_others(it);
        status.is_pending() && status.strays.iter().any(is_in_the_way)
    }

    /// Returns whether no other run may overlap with `stray`.
    fn excludes_others(&self, stray: &Stray) -> bool {
        let former = stray.former.as_ref();
        former.is_some_and(|it| it.needs.is_exclusive) || self.is_exclusive()
    }

    /// Returns the agents that may have an unwanted run with which no other may overlap.
    pub(super) fn agents_of_exclusive_strays(&self) -> impl Iterator<Item = &str> {
        let strays = self.status.strays.iter();
        strays
            .filter(|it| self.excludes_others(it))
            .map(|it| it.agent.as_str())
    }
}

impl Status {
    pub(super) fn state(&self) -> State {
        match &self.place {
            Place::Queued | Place::Reserved(_) => State::Pending,
            Place::Occupied(_, Run::Starting(_), _) => State::Starting,
            Place::Occupied(_, Run::Running(addresses, _), _) => State::Running(addresses.clone()),
            Place::Ended { code, .. } => State::Exited(*code),
        }
    }

    pub(super) fn phase(&self) -> Phase {
        Phase::new(&self.state(), self.is_deleting)
    }

    /// Returns the agent and the number of each run whose end is unconfirmed.
    pub(super) fn strays(&self) -> impl Iterator<Item = (&str, u64)> {
        self.strays.iter().map(|s| (s.agent.as_str(), s.run))
    }

    /// Returns the number of the run on `agent` that has exited, and has yet to be stopped.
    pub(super) fn exited_run(&self, agent: &str) -> Option<u64> {
        let stray = self.strays.iter().find(|it| it.agent == agent)?;
        stray.has_exited.then_some(stray.run)
    }

    /// Returns whether the work has ended by the exit of a run that has yet to be stopped.
    pub(super) fn is_cleaning_up(&self) -> bool {
        self.has_exited() && self.latest_stray().is_some_and(|it| it.has_exited)
    }

    /// Returns the agents that have a run to start, keep or stop, or a place to keep or release.
    pub(super) fn agents(&self) -> Vec<String> {
        let bound = self.agent().filter(|_| !self.has_exited());
        let idle = self.idle_places().map(|place| place.agent.as_str());
        let all = self
            .strays()
            .map(|(agent, _)| agent)
            .chain(bound)
            .chain(idle);
        all.map(str::to_owned).collect()
    }

    /// Returns the addresses of the current run, while it is running.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        match self.run() {
            Some(Run::Running(addresses, _)) => addresses,
            _ => &[],
        }
    }

    /// Returns whether the driver has reported the current run as ready.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self.run(), Some(Run::Running(_, detail)) if detail["ready"] == true)
    }

    /// Returns the agent of a run whose readiness is withdrawn, because that agent is silent.
    pub(super) fn unheard_agent(&self) -> Option<&str> {
        self.agent()
            .filter(|_| self.unheard_run == Some(self.runs) && self.is_ready())
    }

    /// Returns the agent whose silence or drain is recorded in the work, and must end there too.
    pub(super) fn awaited_agent(&self) -> Option<&str> {
        self.unheard_agent().or(self.drained_agent())
    }

    /// Returns whether `agent` has the current run, or is to start the next.
    pub(super) fn is_bound_to(&self, agent: &str) -> bool {
        self.agent() == Some(agent) && !self.has_exited()
    }

    /// Returns the agent and the number of the latest run whose agent is known.
    pub(super) fn latest_run(&self) -> Option<(&str, u64)> {
        let agent = self.agent().filter(|_| !self.is_pending());
        let current = agent.map(|agent| (agent, self.runs));
        let exited = self.last_exit().map(|exit| (exit.agent.as_str(), exit.run));
        let known = current.into_iter().chain(self.strays()).chain(exited);
        known.max_by_key(|(_, run)| *run)
    }

    /// Returns whether the work waits for an agent.
    pub(super) fn is_unbound(&self) -> bool {
        self.place == Place::Queued && !self.is_deleting
    }

    pub(super) fn is_deleting(&self) -> bool {
        self.is_deleting
    }

    /// Returns whether the work was deleted, none of its runs can be alive, and neither an agent nor
    /// its gang has yet to follow.
    pub(super) fn is_gone(&self) -> bool {
        self.is_deleting && !self.has_leftovers() && self.seat.is_none()
    }

    pub(super) fn policy(&self) -> Option<&Policy> {
        self.course.as_ref().map(|course| &course.policy)
    }

    /// Returns whether it takes room apart from that of its current or next run.
    fn has_leftovers(&self) -> bool {
        !self.strays.is_empty() || self.idle_places().next().is_some()
    }

    fn is_pending(&self) -> bool {
        matches!(self.place, Place::Queued | Place::Reserved(_))
    }

    fn is_starting(&self) -> bool {
        matches!(self.run(), Some(Run::Starting(_)))
    }

    fn has_exited(&self) -> bool {
        matches!(self.place, Place::Ended { .. })
    }

    fn agent(&self) -> Option<&str> {
        match &self.place {
            Place::Queued => None,
            Place::Reserved(agent) | Place::Occupied(agent, ..) => Some(agent),
            Place::Ended { agent, .. } => agent.as_deref(),
        }
    }

    fn run(&self) -> Option<&Run> {
        match &self.place {
            Place::Occupied(_, run, _) => Some(run),
            _ => None,
        }
    }

    fn stamp(&self) -> Stamp {
        match self.place {
            Place::Occupied(.., stamp) | Place::Ended { stamp, .. } => stamp,
            _ => Stamp::default(),
        }
    }

    /// Returns the failed starts of the current run, until that is running.
    fn failures(&self) -> u32 {
        match self.run() {
            Some(Run::Starting(failures)) => *failures,
            _ => 0,
        }
    }

    /// Returns the latest run, if that was given up.
    fn latest_stray(&self) -> Option<&Stray> {
        self.strays.iter().find(|stray| stray.run == self.runs)
    }

    fn stray_mut(&mut self, agent: &str, run: u64) -> Option<&mut Stray> {
        self.strays
            .iter_mut()
            .find(|it| it.agent == agent && it.run == run)
    }
}

impl Place {
    fn into_detail(self) -> Value {
        match self {
            Self::Occupied(_, Run::Running(_, detail), _) | Self::Ended { detail, .. } => detail,
            _ => Value::Null,
        }
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod version_tests;
