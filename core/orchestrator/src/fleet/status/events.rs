//! The events in the life of a work, and its moves between places.
//!
//! Two rules follow Nomad's job specification. An agent that returns keeps a run that nobody has
//! replaced (`disconnect`). Work whose attempts on one agent are used up goes to one that it has
//! not tried (`reschedule`).
//!
//! A drain follows SwarmKit (`manager/orchestrator/replicated/tasks.go` and `restart/restart.go`): all
//! runs leave at once, without a restart delay, and finished ones stay. Nomad's drainer lets batch
//! jobs finish (`nomad/drainer/watch_jobs.go`), which a cordon does here.

use super::{Breakup, Entry, Fate, Place, Received, Status, Stray};
use crate::fleet::{
    protocol::{Update, Verdict},
    spec::{Json, SpecError},
    work::{Spec, bounded_message},
};
use luthier_membership::AgreedTime;
use luthier_store::Revision;

const MAX_AVOIDED_AGENTS: usize = 64;

/// A cause of change in a work, with all that the rules need to know of it.
#[derive(Copy, Clone)]
pub(in crate::fleet) enum Event<'a> {
    /// The scheduler has chosen this agent. For a kept place, it has found room for an update.
    Placed(&'a str),
    /// The scheduler has taken the work's room away.
    Displaced,
    /// The scheduler finds no agent, for this reason.
    Unschedulable(&'a str),
    Reported(&'a Received<'a>),
    /// The leader has found this agent in trouble.
    Troubled(&'a str, Trouble),
    /// A server has found that this agent sends heartbeats.
    Heard(&'a str),
    /// A server has found that this agent is not draining.
    Undrained(&'a str),
    /// The agent of the latest run has renewed no lease for so long that the run must have ended.
    LeaseEnded,
    /// A client ends the kept place of this number.
    Relocated(u64),
    /// The work's gang gives up its room.
    Disbanded(&'a Breakup),
    /// The clocks have reached this time.
    Tick(AgreedTime),
    /// A client replaces the spec of the unfinished work of this name.
    Updated(&'a str, &'a Update, AgreedTime),
    Deleted,
    /// The store was restored, and has this revision. The event can be repeated.
    Restored(Revision),
    /// The last restore has yet to be confirmed, so exclusive work must not begin a run.
    Unconfirmed,
    Confirmed,
    /// A server of an earlier release may order this agent to stop the latest run.
    Exposed(&'a str),
}

/// A reason to take work from an agent.
#[derive(Copy, Clone, PartialEq)]
pub(in crate::fleet) enum Trouble {
    Draining,
    /// Its driver cannot list its runs, so it can start nothing.
    Failing,
    /// It sends no heartbeats, but keeps its runs for now. They are not ready.
    Silent,
    Lost,
    Removed,
}

/// The duties of the caller after an event. It stores the entry first.
pub(in crate::fleet) struct Effects {
    /// Whether the status has changed.
    pub(in crate::fleet) must_store: bool,
    /// The response to a report, or `Keep` after any other event.
    pub(in crate::fleet) verdict: Verdict<Json>,
    /// The reason why an update has changed nothing.
    pub(in crate::fleet) refusal: Option<SpecError>,
    /// A line for the log, if an update or the policy has brought something about.
    pub(in crate::fleet) decision: Option<String>,
}

impl<W: Spec> Entry<W> {
    /// Takes the work to its next state. The result depends only on the entry and the event.
    pub(in crate::fleet) fn apply(&mut self, event: Event) -> Effects {
        let before = self.status.clone();
        let mut verdict = Verdict::Keep;
        let mut refusal = None;
        match event {
            Event::Placed(_) if self.status.home().is_some() => self.grant_update(),
            Event::Placed(agent) => self.status.reserve(agent),
            Event::Displaced => self.status.requeue(),
            Event::Unschedulable(reason) => self.status.explain(bounded_message(reason)),
            Event::Reported(report) => verdict = self.answer(&before, report),
            Event::Troubled(agent, trouble) => self.status.leave(agent, trouble),
            Event::Heard(agent) => self.status.hear(agent),
            Event::Undrained(agent) => self.status.undrain(agent),
            Event::LeaseEnded => self.status.end_lease(),
            Event::Relocated(number) => self.status.relocate(number),
            Event::Disbanded(breakup) => self.status.disband(breakup),
            Event::Tick(time) => self.advance(time),
            Event::Updated(name, update, time) => refusal = self.update(name, update, time).err(),
            Event::Deleted => self.status.delete(),
            Event::Restored(revision) => self.restore(revision),
            Event::Unconfirmed => self.hold_if_exclusive(),
            Event::Confirmed => self.status.restored.awaits_confirmation = false,
            Event::Exposed(agent) => self.status.expose(agent),
        }
        self.trim_room();
        self.status.review_seat();

        let status = &self.status;
        let update_decision = || status.update_decision(&before).map(str::to_owned);
        Effects {
            must_store: *status != before,
            verdict,
            refusal,
            decision: status.policy_decision(&before).or_else(update_decision),
        }
    }
}

impl Status {
    fn reserve(&mut self, agent: &str) {
        // Only failed starts move work straight from one agent to another.
        self.avoid_agent();
        self.move_to(Place::Reserved(agent.to_owned()), Fate::CannotStart);
    }

    /// Notes that the work's agent, if it has one, could not start it.
    pub(super) fn avoid_agent(&mut self) {
        if let Some(agent) = self.agent().map(str::to_owned) {
            self.failed_on.insert(0, agent);
            self.failed_on.truncate(MAX_AVOIDED_AGENTS);
        }
    }

    /// Leaves an agent in trouble, unless the run there may be healthy.
    fn leave(&mut self, agent: &str, trouble: Trouble) {
        if trouble == Trouble::Removed {
            self.forget_places_on(agent);
        }
        let fate = match trouble {
            _ if !self.is_bound_to(agent) => None,
            Trouble::Draining | Trouble::Removed => Some(Fate::Drained),
            Trouble::Lost => Some(Fate::Silent(self.state())),
            // No run has begun, so none is given up.
            _ if self.is_pending() => Some(Fate::Condemned),
            // The agent cannot tell whether the run has exited, so the loss delay begins.
            Trouble::Failing if self.is_overdue_with_loss_delay() => {
                Some(Fate::Silent(self.state()))
            }
            Trouble::Failing if self.failures() > 0 => Some(Fate::CannotStart),
            Trouble::Failing | Trouble::Silent => None,
        };
        if let Some(fate) = fate {
            self.move_to(Place::Queued, fate);
            self.await_home(trouble);
        }
        if trouble == Trouble::Silent && self.is_bound_to(agent) && self.is_ready() {
            self.unheard_run = Some(self.runs);
        }
        if trouble == Trouble::Removed {
            // The machine may be alive, and a lease ends by itself.
            self.lapse(agent, self.runs);
            if self.leased_run().is_none_or(|run| run.agent != agent) {
                self.strays.retain(|stray| stray.agent != agent);
            }
        }
    }

    fn hear(&mut self, agent: &str) {
        if self.is_bound_to(agent) {
            self.unheard_run = None;
        }
    }

    pub(super) fn delete(&mut self) {
        self.give_up_home();
        if !self.has_exited() {
            self.requeue();
            self.place = Place::Queued;
        }
        self.is_deleting = true;
    }

    /// Gives up the run, and the agent unless the work has a kept place or a seat there.
    pub(super) fn requeue(&mut self) {
        self.move_to(Place::Queued, Fate::Condemned);
    }

    /// Gives up the run. The next keeps its room, and starts once it has stopped.
    pub(super) fn replace_run(&mut self) {
        if self.is_seated() {
            return self.requeue();
        }
        if let Some(agent) = self.agent().map(str::to_owned) {
            self.move_to(Place::Reserved(agent), Fate::Condemned);
        }
    }

    /// Makes sure that no stray is taken back.
    pub(super) fn condemn_strays(&mut self) {
        for stray in &mut self.strays {
            stray.fate = Fate::Condemned;
        }
    }

    /// Returns the place of a work that gives up its run. A seat breaks, and holds its room until
    /// the whole gang follows.
    pub(super) fn vacate(&mut self) -> Place {
        self.set_seat_broken(true);
        let holds_room = self.is_seated() || self.home().is_some();
        let agent = self.agent().filter(|_| holds_room);
        agent.map_or(Place::Queued, |agent| Place::Reserved(agent.to_owned()))
    }

    /// Takes another place. A run in the last one becomes a stray with this fate.
    pub(super) fn move_to(&mut self, mut next: Place, fate: Fate) {
        if next == Place::Queued {
            next = self.vacate();
        }
        if let Place::Occupied(agent, _, stamp) = std::mem::replace(&mut self.place, next) {
            self.strays.push(Stray {
                agent,
                run: self.runs,
                stamp,
                fate,
                ..Stray::default()
            });
        }
        self.unheard_run = None;
        self.message.clear();
    }
}
