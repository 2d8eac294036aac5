//! The stored status of a work, and the rules by which an agent's reports change it.
//!
//! An agent starts or stops a run only on a [`Verdict`], which a server derives from the current
//! status and stores first. Caches and late messages can therefore delay a run, but not repeat it.
//!
//! Two rules follow Nomad's job specification. An agent that returns keeps a run that nobody has
//! replaced (`disconnect`). Work whose attempts on one agent are used up goes to one that it has
//! not tried (`reschedule`).

use super::{
    detail::Detail,
    spec::{self, Json, Needs},
    work::{Spec, State, Work},
};
use crate::{
    Workload,
    scheduling::{Demand, Fault},
};
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{fmt, marker::PhantomData, net::IpAddr};

const MAX_ADDRESSES: usize = 16;
pub(super) const MAX_MESSAGE_BYTES: usize = 1024;
/// The failed starts of a run after which the work moves, if another agent has room.
const FAILURES_TO_MOVE: u32 = 3;
/// The failed starts of a run after which the agents that failed earlier get another chance.
const FAILURES_TO_RETURN: u32 = 20;
const MAX_AVOIDED_AGENTS: usize = 64;

/// A work as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry<W> {
    pub(super) spec: Json,
    pub(super) status: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    needs: Option<Needs>,
    #[serde(skip)]
    spec_type: PhantomData<fn() -> W>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Status {
    agent: Option<String>,
    state: State,
    message: String,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    detail: Value,
    /// The number of the latest run. While the state is pending, the next one has not begun.
    runs: u64,
    /// The last report that changed the current run.
    stamp: Stamp,
    /// At most one for each agent, because an agent with a stray gets no new run of this work.
    strays: Vec<Stray>,
    is_deleting: bool,
    /// The failed starts of the current run.
    #[serde(default)]
    failures: u32,
    /// The agents that the work has left because they could not start it, since it last ran.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failed_on: Vec<String>,
}

/// A run that is no longer wanted, and may still be alive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Stray {
    agent: String,
    run: u64,
    stamp: Stamp,
    /// It is set for as long as the run can be taken back, which a verdict to stop ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
    /// The cause of the last failure to stop it.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// Whether a drain gave it up, and its agent has not yet been told to stop it. An exit is then
    /// its own. It is no [`Doubt`], because earlier servers could not decode another variant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_finish: bool,
}

/// A reason to give up a run that its agent can still refute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Doubt {
    /// The agent fell silent while the run had this state.
    Silent(State),
    CannotStart,
}

/// The position of a report among all reports under one agent's name.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The revision at which the agent's process registered.
    pub(super) epoch: u64,
    pub(super) sequence: u64,
}

/// A fact about one run that its agent reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Observation {
    /// The state in the driver's list, which is pending if the run is not listed.
    Listed(State),
    StartFailed(String),
    /// A server of an earlier release rejects this.
    StopFailed(String),
    Stopped,
}

/// The action that an agent must take on a run.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Verdict<W> {
    Start(W),
    Keep,
    Stop,
}

/// The parts of a run's ID.
#[derive(Debug, PartialEq)]
pub(super) struct RunId<'a> {
    pub(super) name: &'a str,
    pub(super) uid: u64,
    pub(super) run: u64,
}

impl<'a> RunId<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (rest, run) = text.rsplit_once('-')?;
        let (name, uid) = rest.rsplit_once('-')?;
        Some(Self {
            name,
            uid: uid.parse().ok()?,
            run: run.parse().ok()?,
        })
    }
}

impl fmt::Display for RunId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.name, self.uid, self.run)
    }
}

impl Observation {
    /// Drops what exceeds the bounds.
    pub(super) fn bounded(mut self) -> Self {
        match &mut self {
            Self::Listed(State::Running(addresses)) => addresses.truncate(MAX_ADDRESSES),
            Self::StartFailed(text) | Self::StopFailed(text) => *text = bounded_message(text),
            _ => {}
        }
        self
    }
}

/// Returns as much of `text` as a work's message holds.
pub(super) fn bounded_message(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned()
}

impl<W> Work<W> {
    /// Returns the ID that its latest run has in the agent's driver, or `None` before the first.
    pub fn run_id(&self) -> Option<String> {
        let id = RunId {
            name: &self.name,
            uid: self.uid,
            run: self.runs,
        };
        (self.runs > 0).then(|| id.to_string())
    }
}

impl<W: Spec> Entry<W> {
    pub(super) fn new(name: &str, spec: Json) -> Self {
        Self {
            // The scheduler meets the same error, and makes it the message.
            needs: spec::read(&spec, |spec: W| Needs::of(name, &spec)).ok(),
            spec,
            status: Status::default(),
            spec_type: PhantomData,
        }
    }

    /// Returns the room that the work takes and needs, if any.
    pub(super) fn demand(&self, name: &str) -> Option<Demand> {
        let status = &self.status;
        if self.is_finished() && status.strays.is_empty() {
            return None;
        }
        let mut pod = spec::read(&self.spec, |spec: W| spec.describe(PodInfo::new(name)));
        if self.host().is_none() && self.awaits_stray() {
            // It could not use the room that it would take, perhaps from healthy work.
            pod = pod.map(|pod| pod.with_gate("earlier-run"));
        }

        let mut avoided = vec![];
        if status.failures >= FAILURES_TO_MOVE {
            avoided.extend(status.failed_on.iter().chain(&status.agent).cloned());
        }
        let stuck = status.strays.iter().filter(|s| s.failure.is_some());
        Some(Demand {
            pod: pod.map_err(Fault::undescribed),
            last_requests: self.needs.as_ref().map(Needs::requests),
            stopping_on: status.strays.iter().map(|s| s.agent.clone()).collect(),
            stuck_on: stuck.map(|s| s.agent.clone()).collect(),
            avoided,
        })
    }

    /// Returns whether this version of the spec's type, or the one that stored it, forbids overlaps.
    fn is_exclusive(&self) -> bool {
        let stored = self.needs.as_ref().map(|needs| needs.is_exclusive);
        stored == Some(true)
            || spec::read(&self.spec, |spec: W| spec.is_exclusive()).unwrap_or(stored.is_none())
    }

    /// Returns whether the next run must wait for the end of an earlier one.
    fn awaits_stray(&self) -> bool {
        let mut strays = self.status.strays();
        self.status.state == State::Pending
            && strays.any(|(agent, _)| self.host() == Some(agent) || self.is_exclusive())
    }

    /// Returns the number of the run that `agent` should have.
    pub(super) fn wanted_run(&self, agent: &str) -> Option<u64> {
        let status = &self.status;
        if self.host() != Some(agent) || self.is_finished() {
            return None;
        }
        if status.state != State::Pending {
            return Some(status.runs);
        }
        (!self.awaits_stray()).then_some(status.runs + 1)
    }

    /// Applies a report of `agent`. The verdict holds once the changed status is stored.
    pub(super) fn observe(
        &mut self,
        agent: &str,
        run: u64,
        stamp: Stamp,
        observation: Observation,
    ) -> Verdict<Json> {
        if let Observation::Listed(listed) = &observation {
            self.status.take_back(agent, run, listed);
        }

        let is_wanted = self.wanted_run(agent) == Some(run);
        let status = &mut self.status;
        let listed = match observation {
            Observation::Stopped => {
                let ends = |s: &Stray| s.agent == agent && s.run == run && s.stamp < stamp;
                status.strays.retain(|stray| !ends(stray));
                return Verdict::Stop;
            }
            Observation::StopFailed(cause) => {
                if let Some(at) = status.find_stray(agent, run) {
                    status.strays[at].failure = Some(cause);
                }
                return Verdict::Stop;
            }
            _ if !is_wanted => return Verdict::Stop,
            // The agent has given up on this report, and sent a later one.
            _ if stamp < status.stamp => return Verdict::Keep,
            Observation::StartFailed(message) => {
                status.message = message;
                status.count_failure(stamp);
                return Verdict::Keep;
            }
            Observation::Listed(listed) => listed,
        };

        // After a reboot, a run that was only known as starting may have run and vanished.
        let may_be_absent = match status.state {
            State::Pending => true,
            State::Starting => status.stamp.epoch == stamp.epoch,
            _ => false,
        };
        if listed == State::Pending && !may_be_absent {
            status.bind(None, None);
            return Verdict::Stop;
        }

        status.runs = run;
        if matches!(listed, State::Pending | State::Starting) {
            if status.state == State::Pending {
                status.state = State::Starting;
            }
            status.stamp = stamp;
            return Verdict::Start(self.spec.clone());
        }
        if status.state != listed {
            status.state = listed;
            status.stamp = stamp;
        }
        status.message.clear();
        status.failures = 0;
        status.failed_on.clear();
        match status.state {
            State::Exited(_) => Verdict::Stop,
            _ => Verdict::Keep,
        }
    }

    pub(super) fn into_work(self, name: String, uid: u64) -> Work<Json> {
        let is_waiting = self.awaits_stray() && !self.is_finished();
        let mut status = self.status;
        let unconfirmed = Vec::from_iter(status.strays.iter().map(|s| s.agent.clone()));
        let stuck = status
            .strays
            .iter()
            .find_map(|s| Some((&s.agent, s.failure.as_ref()?)));
        if let Some((agent, cause)) = stuck.filter(|_| status.state == State::Pending) {
            status.message = bounded_message(&format!("cannot stop the run on {agent}: {cause}"));
        } else if is_waiting {
            let agents = unconfirmed.join(", ");
            status.message = format!("waiting for the end of an earlier run on {agents}");
        }
        Work {
            name,
            uid,
            spec: self.spec,
            agent: status.agent,
            state: status.state,
            message: status.message,
            detail: status.detail,
            runs: status.runs,
            unconfirmed,
            is_deleting: status.is_deleting,
        }
    }
}

impl Status {
    /// Returns the agent and the number of each run whose end is unconfirmed.
    pub(super) fn strays(&self) -> impl Iterator<Item = (&str, u64)> {
        self.strays.iter().map(|s| (s.agent.as_str(), s.run))
    }

    /// Returns the agents that have a run to start, keep or stop.
    pub(super) fn agents(&self) -> Vec<String> {
        let bound = self.agent.as_deref().filter(|_| !self.has_exited());
        let all = self.strays().map(|(agent, _)| agent).chain(bound);
        all.map(str::to_owned).collect()
    }

    /// Returns the addresses of the current run, while it is running.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        match &self.state {
            State::Running(addresses) => addresses,
            _ => &[],
        }
    }

    /// Returns whether the driver has reported the current run as ready.
    pub(super) fn is_ready(&self) -> bool {
        self.detail["ready"] == true
    }

    /// Keeps the message of a report if that has ended the run, whose status was `before`.
    pub(super) fn explain_exit(&mut self, before: &Self, message: &str) {
        if self.has_exited() && !before.has_exited() {
            self.message = bounded_message(message);
        }
    }

    /// Keeps the detail of a report if that is the latest on the current run, whose status was `before`.
    pub(super) fn record_detail(
        &mut self,
        before: &Self,
        agent: &str,
        run: u64,
        stamp: Stamp,
        detail: Option<&Detail>,
    ) {
        let is_current = self.agent.as_deref() == Some(agent)
            && self.runs == run
            && self.state != State::Pending;
        if !is_current || before.has_exited() || stamp < self.stamp {
            return;
        }
        self.detail = Value::Null;
        match detail.cloned().map(Detail::bounded) {
            Some(Detail::Given(value)) => self.detail = value,
            Some(Detail::Refused(cause)) => {
                let message = format!("the run's detail is refused: {cause}; {}", self.message);
                self.message = bounded_message(message.trim_end_matches("; "));
            }
            None => {}
        }
        if self.detail != before.detail {
            self.stamp = stamp;
        }
    }

    /// Returns whether `agent` has the current run, or is to start the next.
    pub(super) fn is_bound_to(&self, agent: &str) -> bool {
        self.agent.as_deref() == Some(agent) && !self.has_exited()
    }

    /// Returns whether the work waits for an agent.
    pub(super) fn is_unbound(&self) -> bool {
        self.agent.is_none() && !self.is_deleting
    }

    /// Leaves a silent agent if no run has begun there, or if it counts as lost.
    pub(super) fn leave_silent(&mut self, agent: &str, is_lost: bool) {
        if self.is_bound_to(agent) && (is_lost || self.state == State::Pending) {
            self.bind(None, Some(Doubt::Silent(self.state.clone())));
        }
    }

    /// Leaves an agent that can start nothing, unless the run may be healthy.
    pub(super) fn leave_failing(&mut self, agent: &str) {
        if self.is_bound_to(agent) && (self.state == State::Pending || self.failures > 0) {
            self.bind(None, Some(Doubt::CannotStart));
        }
    }

    /// Leaves an agent, which must stop the run unless that has exited already.
    pub(super) fn leave(&mut self, agent: &str) {
        if self.is_bound_to(agent) {
            let earlier = self.strays.len();
            self.bind(None, None);
            if let Some(stray) = self.strays.get_mut(earlier) {
                stray.may_finish = true;
            }
        }
    }

    /// Leaves an agent that was removed, and stops waiting for it.
    pub(super) fn forget(&mut self, agent: &str) {
        self.leave(agent);
        self.strays.retain(|stray| stray.agent != agent);
    }

    pub(super) fn delete(&mut self) {
        if !self.has_exited() {
            self.bind(None, None);
        }
        self.is_deleting = true;
    }

    pub(super) fn is_deleting(&self) -> bool {
        self.is_deleting
    }

    /// Returns whether the work was deleted, and none of its runs can be alive.
    pub(super) fn is_gone(&self) -> bool {
        self.is_deleting && self.strays.is_empty()
    }

    fn has_exited(&self) -> bool {
        matches!(self.state, State::Exited(_))
    }

    fn find_stray(&self, agent: &str, run: u64) -> Option<usize> {
        self.strays().position(|stray| stray == (agent, run))
    }

    /// Makes a stray the current run again, if the report refutes its doubt and no other has begun.
    fn take_back(&mut self, agent: &str, run: u64, listed: &State) {
        let is_latest = run == self.runs && !self.is_deleting;
        let Some(at) = self.find_stray(agent, run).filter(|_| is_latest) else {
            return;
        };
        let may_finish = std::mem::take(&mut self.strays[at].may_finish);
        self.state = match (self.strays[at].doubt.take(), listed) {
            (Some(Doubt::Silent(state)), _) => state,
            (Some(Doubt::CannotStart), State::Running(_) | State::Exited(_)) => State::Starting,
            (None, State::Exited(_)) if may_finish => State::Starting,
            _ => return,
        };
        let stray = self.strays.remove(at);
        self.agent = Some(stray.agent);
        self.stamp = stray.stamp;
        self.message.clear();
    }

    fn count_failure(&mut self, stamp: Stamp) {
        // A report may arrive twice, and a run that is alive may only have failed to be adopted.
        if stamp == self.stamp
            || self.state != State::Starting
            || self.failures == FAILURES_TO_RETURN
        {
            return;
        }
        self.stamp = stamp;
        self.failures += 1;
        if self.failures == FAILURES_TO_RETURN {
            self.failed_on.clear();
        }
    }

    /// Gives up the current run, and binds the next one to `agent`.
    fn bind(&mut self, agent: Option<String>, doubt: Option<Doubt>) {
        let may_be_alive = matches!(self.state, State::Starting | State::Running(_));
        if let Some(agent) = self.agent.take().filter(|_| may_be_alive) {
            self.strays.push(Stray {
                agent,
                run: self.runs,
                stamp: self.stamp,
                doubt,
                failure: None,
                may_finish: false,
            });
        }
        self.agent = agent;
        self.state = State::Pending;
        self.stamp = Stamp::default();
        self.detail = Value::Null;
        self.failures = 0;
        self.message.clear();
    }
}

impl<W: Spec> Workload for Entry<W> {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        spec::read(&self.spec, |spec: W| spec.describe(pod.clone())).unwrap_or(pod)
    }

    fn host(&self) -> Option<&str> {
        self.status.agent.as_deref()
    }

    fn set_host(&mut self, host: Option<String>) {
        // Only failed starts move work straight from one agent to another.
        let status = &mut self.status;
        let Some(left) = status.agent.clone().filter(|_| host.is_some()) else {
            return status.bind(host, None);
        };
        status.failed_on.insert(0, left);
        status.failed_on.truncate(MAX_AVOIDED_AGENTS);
        status.bind(host, Some(Doubt::CannotStart));
    }

    fn is_finished(&self) -> bool {
        self.status.is_deleting || self.status.has_exited()
    }

    fn set_unschedulable(&mut self, reason: &str) {
        self.status.message = bounded_message(reason);
    }
}

#[cfg(test)]
mod tests;
