//! The stored status of a work, and the rules by which an agent's reports change it.
//!
//! An agent starts or stops a run only on a [`Verdict`], which a server derives from the current
//! status and stores first. Caches and late messages can therefore delay a run, but not repeat it.

use super::work::{Spec, State, Work};
use crate::Workload;
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize};
use std::{fmt, net::IpAddr};

const MAX_ADDRESSES: usize = 16;
pub(super) const MAX_MESSAGE_BYTES: usize = 1024;

/// A work as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry<W> {
    pub(super) spec: W,
    pub(super) status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Status {
    agent: Option<String>,
    state: State,
    message: String,
    /// The number of the latest run. While the state is pending, the next one has not begun.
    runs: u64,
    /// The last report that changed the current run.
    stamp: Stamp,
    /// At most one for each agent, because an agent with a stray gets no new run of this work.
    strays: Vec<Stray>,
    is_deleting: bool,
}

/// A run that is no longer wanted, and may still be alive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Stray {
    agent: String,
    run: u64,
    stamp: Stamp,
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
            Self::StartFailed(text) => *text = bounded_message(text),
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
    /// Returns the number of the run that `agent` should have.
    pub(super) fn wanted_run(&self, agent: &str) -> Option<u64> {
        let status = &self.status;
        if self.host() != Some(agent) || self.is_finished() {
            return None;
        }
        if status.state != State::Pending {
            return Some(status.runs);
        }
        let must_wait = |stray: &Stray| self.spec.is_exclusive() || stray.agent == agent;
        (!status.strays.iter().any(must_wait)).then_some(status.runs + 1)
    }

    /// Applies a report of `agent`. The verdict holds once the changed status is stored.
    pub(super) fn observe(
        &mut self,
        agent: &str,
        run: u64,
        stamp: Stamp,
        observation: Observation,
    ) -> Verdict<W> {
        let is_wanted = self.wanted_run(agent) == Some(run);
        let status = &mut self.status;
        let listed = match observation {
            Observation::Stopped => {
                let ends = |s: &Stray| s.agent == agent && s.run == run && s.stamp < stamp;
                status.strays.retain(|stray| !ends(stray));
                return Verdict::Stop;
            }
            _ if !is_wanted => return Verdict::Stop,
            // The agent has given up on this report, and sent a later one.
            _ if stamp < status.stamp => return Verdict::Keep,
            Observation::StartFailed(message) => {
                status.message = message;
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
            status.bind(None);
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
        match status.state {
            State::Exited(_) => Verdict::Stop,
            _ => Verdict::Keep,
        }
    }

    pub(super) fn into_work(self, name: String, uid: u64) -> Work<W> {
        let mut status = self.status.clone();
        let unconfirmed: Vec<_> = status.strays.drain(..).map(|s| s.agent).collect();
        if self.host().is_some_and(|a| self.wanted_run(a).is_none()) && !self.is_finished() {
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

    /// Keeps the message of a report if that has ended the run, whose status was `before`.
    pub(super) fn explain_exit(&mut self, before: &Self, message: &str) {
        if self.has_exited() && !before.has_exited() {
            self.message = bounded_message(message);
        }
    }

    /// Stops waiting for an agent that was removed.
    pub(super) fn forget(&mut self, agent: &str) {
        self.strays.retain(|stray| stray.agent != agent);
    }

    pub(super) fn delete(&mut self) {
        self.bind(None);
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

    /// Gives up the current run, and binds the next one to `agent`.
    fn bind(&mut self, agent: Option<String>) {
        let may_be_alive = matches!(self.state, State::Starting | State::Running(_));
        if let Some(agent) = self.agent.take().filter(|_| may_be_alive) {
            self.strays.push(Stray {
                agent,
                run: self.runs,
                stamp: self.stamp,
            });
        }
        self.agent = agent;
        self.state = State::Pending;
        self.stamp = Stamp::default();
        self.message.clear();
    }
}

impl<W: Spec> Workload for Entry<W> {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        self.spec.describe(pod)
    }

    fn host(&self) -> Option<&str> {
        self.status.agent.as_deref()
    }

    fn set_host(&mut self, host: Option<String>) {
        self.status.bind(host);
    }

    fn is_finished(&self) -> bool {
        self.status.is_deleting || self.status.has_exited()
    }

    fn set_unschedulable(&mut self, reason: &str) {
        self.status.message = bounded_message(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::{Observation::*, *};

    /// The spec is whether the work is exclusive.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Job(bool);

    impl Spec for Job {
        fn describe(&self, pod: PodInfo) -> PodInfo {
            pod
        }

        fn is_exclusive(&self) -> bool {
            self.0
        }
    }

    fn at(epoch: u64, sequence: u64) -> Stamp {
        Stamp { epoch, sequence }
    }

    /// Returns work whose first run the agent `a` may start.
    fn claimed(is_exclusive: bool) -> Entry<Job> {
        let mut entry = Entry {
            spec: Job(is_exclusive),
            status: Status::default(),
        };
        entry.set_host(Some("a".into()));
        let verdict = entry.observe("a", 1, at(1, 5), Listed(State::Pending));
        assert_eq!(verdict, Verdict::Start(Job(is_exclusive)));
        entry
    }

    #[test]
    fn late_report_of_absence_does_not_restart_a_run() {
        let mut entry = claimed(false);
        entry.observe("a", 1, at(1, 7), Listed(State::Running(vec![])));
        let before = entry.status.clone();
        entry.observe("a", 1, at(1, 6), Listed(State::Pending));
        assert_eq!(entry.status, before);
    }

    #[test]
    fn absent_run_is_repeated_under_its_id_only_by_the_process_that_claimed_it() {
        let mut entry = claimed(false);
        let again = entry.observe("a", 1, at(1, 6), Listed(State::Pending));
        assert_eq!(again, Verdict::Start(Job(false)));

        let rebooted = entry.observe("a", 1, at(2, 1), Listed(State::Pending));
        assert_eq!(rebooted, Verdict::Stop);
        entry.set_host(Some("a".into()));
        assert_eq!(entry.wanted_run("a"), None);
        entry.observe("a", 1, at(2, 2), Stopped);
        assert_eq!(entry.wanted_run("a"), Some(2));
    }

    #[test]
    fn exclusive_work_waits_for_a_confirmation_that_follows_the_claim() {
        let mut entry = claimed(true);
        entry.set_host(Some("b".into()));
        entry.observe("a", 1, at(1, 4), Stopped);
        entry.observe("b", 1, at(9, 9), Stopped);
        let early = entry.observe("b", 2, at(9, 10), Listed(State::Pending));
        assert_eq!(early, Verdict::Stop);

        entry.observe("a", 1, at(1, 6), Stopped);
        assert_eq!(entry.wanted_run("b"), Some(2));
    }

    #[test]
    fn entry_of_the_first_format_decodes() {
        let stored = r#"{"spec":true,"status":{"agent":"b","state":{"Running":["10.0.0.2"]},
            "message":"","runs":2,"stamp":{"epoch":4,"sequence":1},"is_deleting":false,
            "strays":[{"agent":"a","run":1,"stamp":{"epoch":3,"sequence":2}}]}}"#;
        let entry: Entry<Job> = serde_json::from_str(stored).unwrap();
        assert_eq!(entry.wanted_run("b"), Some(2));
        assert_eq!(entry.into_work("w".into(), 1).unconfirmed, ["a"]);
    }
}
