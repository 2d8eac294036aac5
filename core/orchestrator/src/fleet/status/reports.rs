//! The rules by which an agent's report changes a status, and the verdict that it gets.

use super::{Entry, Fate, Place, Run, Stamp, Status, Stray};
use crate::fleet::{
    detail::Detail,
    names::RELEASE,
    protocol::{Observation, Verdict},
    spec::Json,
    work::{Spec, State, bounded_message},
};
use luthier_membership::AgreedTime;
use serde_json::Value;

/// The failed starts of a run after which the work moves, if another agent has room.
pub(super) const FAILURES_TO_MOVE: u32 = 3;
/// The failed starts of a run after which the agents that failed earlier get another chance.
const FAILURES_TO_RETURN: u32 = 20;
const SLOW_START_MESSAGE: &str = "the driver's start has not returned yet";

/// A report with its circumstances.
pub(in crate::fleet) struct Received<'a> {
    pub(in crate::fleet) agent: &'a str,
    /// Whether the agent's release knows no updates, deadlines or failed stops.
    pub(in crate::fleet) is_legacy: bool,
    /// Whether the agent's release knows fences, kept places, leases and gangs.
    pub(in crate::fleet) takes_terms: bool,
    /// A number above the fence of every run that has begun.
    pub(in crate::fleet) fence: u64,
    /// Whether the agent has made it after the deadline that it knows.
    pub(in crate::fleet) is_past_deadline: bool,
    /// Whether it is of a failed start, on an agent that is suspect or quarantined.
    pub(in crate::fleet) is_agent_to_blame: bool,
    /// Whether the agent has a sign that its machine has caused the exit or the failed start.
    pub(in crate::fleet) blames_machine: bool,
    /// The version of the latest update that the driver may have applied to the run.
    pub(in crate::fleet) updated_to: Option<u64>,
    pub(in crate::fleet) run: u64,
    pub(in crate::fleet) stamp: Stamp,
    pub(in crate::fleet) observation: &'a Observation,
    pub(in crate::fleet) exit_message: &'a str,
    pub(in crate::fleet) detail: Option<&'a Detail>,
    pub(in crate::fleet) time: AgreedTime,
}

impl<W: Spec> Entry<W> {
    /// Applies a report, and returns a verdict that its agent knows. `before` copies the status.
    pub(super) fn answer(&mut self, before: &Status, report: &Received) -> Verdict<Json> {
        if report.run == RELEASE {
            return self.status.answer_for_place(report);
        }
        if !report.takes_terms && self.withholds_run(report) {
            return Verdict::Stop;
        }
        self.status.condemn_if_exposed(report);
        if report.is_legacy {
            return self.answer_earlier_agent(before, report);
        }
        let verdict = match self.receive(before, report) {
            Verdict::Start(spec) if report.takes_terms => {
                Verdict::StartWith(Box::new(self.status.terms()), spec)
            }
            verdict => verdict,
        };
        self.add_orders(verdict, report)
    }

    /// Applies a report and the policy. The verdict is to start, keep or stop the run.
    pub(super) fn receive(&mut self, before: &Status, report: &Received) -> Verdict<Json> {
        let Received {
            agent,
            run,
            stamp,
            time,
            ..
        } = *report;
        let AgreedTime { now, passed, .. } = time;
        if self.status.is_overdue(passed) {
            self.status.mark_overdue();
        }
        if let Observation::Listed(listed) = report.observation {
            self.status
                .check_restored_run(agent, run, report.updated_to);
            self.status.take_back(agent, run, listed);
        }
        let verdict = self.observe(report);

        if self.status.runs != before.runs {
            self.status.record_terms(report.fence);
            self.keep_place(agent);
        }
        if self.status.runs != before.runs || self.status.has_exited() != before.has_exited() {
            self.complete_policy();
        }
        let status = &mut self.status;
        status.follow_policy(before, now);
        if let Place::Ended { code, .. } = status.place
            && !before.has_exited()
            && !status.excuse_exit(code, report)
        {
            status.restart(code, now, passed);
        }
        if status.is_current(agent, run) {
            let is_overrun = report.is_past_deadline && status.is_overdue(passed);
            match report.observation {
                Observation::Listed(_) if is_overrun => status.requeue(),
                Observation::StartFailed(_) if stamp > before.stamp() => status.fail_start(report),
                _ => {}
            }
        }
        self.advance(time);

        match report.observation {
            Observation::Listed(_) if self.wanted_run(agent) != Some(run) => Verdict::Stop,
            Observation::Overdue if !self.status.awaits_exit(agent, run) => Verdict::Stop,
            _ => verdict,
        }
    }

    /// Adds the deadline and the update, if there are any, to the verdict on a wanted run.
    fn add_orders(&self, verdict: Verdict<Json>, report: &Received) -> Verdict<Json> {
        let status = &self.status;
        let time_left = status.time_left(report.time.now).filter(|it| !it.is_zero());
        let time_left = time_left.or_else(|| status.time_left(report.time.passed));
        let has_orders = time_left.is_some() || status.updates.is_some();
        let is_in_time =
            status.is_current(report.agent, report.run) && !status.is_overdue(report.time.passed);

        let action = match (report.observation, verdict) {
            (_, Verdict::Stop) => return Verdict::Stop,
            (Observation::Overdue, verdict) if is_in_time => verdict,
            (Observation::Listed(_), verdict) if has_orders => match (verdict, status.outdated()) {
                _ if status.is_marked_overdue() => Verdict::Keep,
                (Verdict::Keep, Some(it)) => {
                    Verdict::Update(it.version, self.placed_spec().to_owned())
                }
                (verdict, _) => verdict,
            },
            (_, verdict) => return verdict,
        };
        Verdict::Timed(time_left, Box::new(action))
    }

    /// Applies the observation, without regard to the policy.
    fn observe(&mut self, report: &Received) -> Verdict<Json> {
        let Received {
            agent, run, stamp, ..
        } = *report;
        let is_wanted = self.wanted_run(agent) == Some(run);
        let status = &mut self.status;
        match report.observation.clone().bounded() {
            Observation::Stopped => {
                let ends = |it: &Stray| it.agent == agent && it.run == run && it.stamp < stamp;
                status.strays.retain(|stray| !ends(stray));
                return Verdict::Stop;
            }
            Observation::StopFailed(cause) => {
                if let Some(stray) = status.stray_mut(agent, run) {
                    stray.failure = Some(cause);
                    stray.fate = Fate::Condemned;
                }
                return Verdict::Stop;
            }
            Observation::StopIsSlow => {
                if let Some(stray) = status.stray_mut(agent, run) {
                    stray.is_slow = true;
                }
                return Verdict::Stop;
            }
            Observation::Lapsed => {
                status.lapse(agent, run);
                return Verdict::Stop;
            }
            Observation::Released(..) => return Verdict::Stop,
            Observation::Overdue => {}
            _ if !is_wanted => return Verdict::Stop,
            // The agent has given up on this report, and sent a later one.
            _ if stamp < status.stamp() => {}

            Observation::StartFailed(message) => {
                status.message = message;
                status.count_failure(report);
            }
            Observation::StartIsSlow => {
                // The cause of an earlier failure is more specific.
                if status.is_starting() && status.message.is_empty() {
                    status.message = SLOW_START_MESSAGE.to_owned();
                }
            }
            Observation::Updated(version, result) => status.conclude_update(version, result),

            Observation::Listed(State::Pending) if !status.may_be_absent(stamp) => {
                status.requeue();
                return Verdict::Stop;
            }
            Observation::Listed(State::Pending | State::Starting) => {
                let current = status.run().cloned();
                status.occupy(report, current.unwrap_or(Run::Starting(0)));
                return Verdict::Start(self.placed_spec().to_owned());
            }
            Observation::Listed(State::Running(addresses)) => {
                let detail = status.confirm_start("", report.detail);
                let running = Run::Running(addresses, detail);
                if status.run() != Some(&running) {
                    status.occupy(report, running);
                }
            }
            Observation::Listed(State::Exited(code)) => {
                let detail = status.confirm_start(report.exit_message, report.detail);
                status.runs = run;
                status.place = Place::Ended {
                    code,
                    agent: Some(agent.to_owned()),
                    detail,
                    stamp,
                };
                status.strays.push(Stray {
                    agent: agent.to_owned(),
                    run,
                    stamp,
                    has_exited: true,
                    ..Stray::default()
                });
                return Verdict::Stop;
            }
        }
        Verdict::Keep
    }
}

impl Status {
    /// Returns whether this is the latest run, and the work is still bound to its agent.
    pub(super) fn is_current(&self, agent: &str, run: u64) -> bool {
        self.is_bound_to(agent) && self.runs == run
    }

    /// After a reboot, a run that was only known as starting may have run and vanished.
    fn may_be_absent(&self, stamp: Stamp) -> bool {
        self.is_pending() || (self.is_starting() && self.stamp().epoch == stamp.epoch)
    }

    /// Returns whether an exit of this run would be recorded.
    fn awaits_exit(&self, agent: &str, run: u64) -> bool {
        if run != self.runs || self.is_deleting || self.has_exited() {
            return false;
        }
        match self.latest_stray().filter(|stray| stray.agent == agent) {
            Some(stray) => stray.fate != Fate::Condemned,
            None => self.is_bound_to(agent),
        }
    }

    /// Makes the run of `report` the current one.
    fn occupy(&mut self, report: &Received, run: Run) {
        self.runs = report.run;
        self.place = Place::Occupied(report.agent.to_owned(), run, report.stamp);
    }

    /// Forgets the troubles before a run was running or had exited. Returns the detail to keep.
    fn confirm_start(&mut self, message: &str, detail: Option<&Detail>) -> Value {
        self.message = bounded_message(message);
        self.failed_on.clear();
        self.exposed_run = None;
        self.unheard_run = None;
        match detail.cloned().map(Detail::bounded) {
            Some(Detail::Given(value)) => return value,
            Some(Detail::Refused(cause)) => {
                let message = format!("the run's detail is refused: {cause}; {}", self.message);
                self.message = bounded_message(message.trim_end_matches("; "));
            }
            None => {}
        }
        Value::Null
    }

    /// Makes a stray the current run again, if its fate allows that and no other has begun.
    fn take_back(&mut self, agent: &str, run: u64, listed: &State) {
        let is_latest = run == self.runs && !self.is_deleting && !self.has_exited();
        let Some(at) = self.strays().position(|it| is_latest && it == (agent, run)) else {
            return;
        };
        // Unless it is taken back, the verdict on this list is to stop it.
        let fate = std::mem::replace(&mut self.strays[at].fate, Fate::Condemned);
        let run = match (fate, listed) {
            (Fate::Silent(State::Running(addresses)), _) => Run::Running(addresses, Value::Null),
            (Fate::Silent(_), _)
            | (Fate::CannotStart, State::Running(_) | State::Exited(_))
            | (Fate::Drained, State::Exited(_)) => Run::Starting(0),
            _ => return,
        };
        let Stray { agent, stamp, .. } = self.strays.remove(at);
        self.place = Place::Occupied(agent, run, stamp);
        self.set_seat_broken(false);
        self.message.clear();
    }

    /// Counts a failed start against the work's limit, unless the agent is to blame.
    fn fail_start(&mut self, report: &Received) {
        // Work that finds no other agent must still reach its limit.
        if !report.is_agent_to_blame || self.failures() >= FAILURES_TO_RETURN {
            self.limit_starts(report.stamp);
        }
    }

    fn count_failure(&mut self, report: &Received) {
        let mut failures = self.failures() + 1;
        if report.blames_machine || report.is_agent_to_blame {
            failures = failures.max(FAILURES_TO_MOVE);
        }
        // A report may arrive twice, and a run that is alive may only have failed to be adopted.
        if report.stamp == self.stamp() || !self.is_starting() || failures > FAILURES_TO_RETURN {
            return;
        }
        self.occupy(report, Run::Starting(failures));
        if failures == FAILURES_TO_RETURN {
            self.failed_on.clear();
        }
    }
}
