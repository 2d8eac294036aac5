//! A work as the leader's loops and the clients see it.

use super::{Entry, Event, Fate, Place, Run, Stray};
use crate::{
    Workload,
    fleet::{
        policy::Policy,
        spec::{self, Json},
        work::{Spec, Work, bounded_message},
    },
};
use luthier_sched::PodInfo;

const HELD_MESSAGE: &str = "the fleet was restored, and may have lost a run of this \
    exclusive work; call Client::confirm_restore once every agent that may be running is live";
const OVERDUE_MESSAGE: &str =
    "the deadline has passed; waiting for the agent to report whether the run has exited";

/// The progress of a run, as far as it bears on the health of its agent.
#[derive(Copy, Clone)]
pub(in crate::fleet) enum Attempt {
    Starting,
    FailingToStart,
    Running,
    Exited(i32),
    /// Its exit was blamed on the agent.
    Excused,
    /// The work was ended at its deadline.
    Overdue,
}

impl<W: Spec> Entry<W> {
    /// Returns the agent and the progress of the latest run, unless the fleet holds it or took it away.
    pub(in crate::fleet) fn attempt(&self) -> Option<(&str, Attempt)> {
        let status = &self.status;
        match &status.place {
            Place::Queued => self.last_attempt(),
            Place::Reserved(_) if self.is_held() => None,
            Place::Reserved(agent) | Place::Occupied(agent, Run::Starting(0), _) => {
                Some((agent, Attempt::Starting))
            }
            Place::Occupied(agent, Run::Starting(_), _) => Some((agent, Attempt::FailingToStart)),
            Place::Occupied(agent, Run::Running(..), _) => Some((agent, Attempt::Running)),
            Place::Ended { code, agent, .. } if *code == Policy::DEADLINE_EXIT_CODE => {
                Some((agent.as_deref()?, Attempt::Overdue))
            }
            Place::Ended { code, agent, .. } => Some((agent.as_deref()?, Attempt::Exited(*code))),
        }
    }

    /// Returns the latest run of queued work, if it has exited or has failed to start.
    fn last_attempt(&self) -> Option<(&str, Attempt)> {
        let status = &self.status;
        match status.last_exit().filter(|exit| exit.run == status.runs) {
            Some(exit) if status.excused_exit.as_deref() == Some(exit) => {
                Some((&exit.agent, Attempt::Excused))
            }
            Some(exit) => Some((&exit.agent, Attempt::Exited(exit.code))),
            None => {
                let stray = status.latest_stray()?;
                (stray.fate == Fate::CannotStart).then_some((&stray.agent, Attempt::FailingToStart))
            }
        }
    }

    pub(in crate::fleet) fn into_work(self, name: String, uid: u64, revision: u64) -> Work<Json> {
        let status = &self.status;
        let is_unheard = status.unheard_agent().is_some();
        let mut unconfirmed = Vec::from_iter(status.strays().map(|(agent, _)| agent.to_owned()));
        let releasing = status.left_places().map(|(agent, _)| agent.to_owned());
        unconfirmed.extend(releasing.filter(|agent| status.has_release_for(agent)));

        let mut work = Work {
            name,
            uid,
            revision,
            agent: status.agent().map(str::to_owned),
            state: status.state(),
            message: self.message(),
            runs: status.run_count(),
            run_number: status.restored.gap.is_some().then_some(status.runs),
            fence: status.fence(),
            place: status.kept_place().map(|(_, number)| number),
            unconfirmed,
            is_deleting: status.is_deleting,
            is_outdated: status.is_outdated() || (status.is_resizing() && status.run().is_some()),
            restarts: status.course.as_ref().map_or(0, |it| it.restarts),
            last_exit: status.last_exit().cloned(),
            spec: self.spec,
            detail: self.status.place.into_detail(),
        };
        // Clients of every release take the readiness from the detail.
        if is_unheard {
            work.detail["ready"] = false.into();
        }
        work
    }

    /// Returns the most specific reason why the work waits, or else the stored message.
    fn message(&self) -> String {
        let status = &self.status;
        if status.has_exited() {
            let release = status.place_message().filter(|_| status.is_deleting);
            return release.unwrap_or_else(|| self.final_message());
        }
        let is_silent = |stray: &Stray| matches!(stray.fate, Fate::Silent(_));
        let has_own_reason = self.is_finished()
            || status.is_in_restart_delay()
            || (status.waits_at_home() && status.latest_stray().is_some_and(is_silent));
        let is_held = status.latest_stray().is_some() && status.is_held_by_policy();
        let is_waiting = !has_own_reason && (self.awaits_stray() || is_held);
        let stuck = status
            .strays
            .iter()
            .find_map(|s| Some((&s.agent, s.failure.as_ref()?)));

        if let Some((agent, cause)) = stuck.filter(|_| status.is_pending()) {
            bounded_message(&format!("cannot stop the run on {agent}: {cause}"))
        } else if status.is_held_by_restore() {
            HELD_MESSAGE.to_owned()
        } else if status.is_marked_overdue() && !self.is_finished() {
            OVERDUE_MESSAGE.to_owned()
        } else if let Some(message) = status.place_message() {
            message
        } else if let Some(Stray { agent, .. }) = status.strays.iter().find(|s| s.is_slow)
            && (is_waiting || status.is_deleting || status.is_in_restart_delay())
        {
            slow_stop_message(agent)
        } else if is_waiting {
            let agents = Vec::from_iter(status.strays().map(|(agent, _)| agent)).join(", ");
            format!("waiting for the end of an earlier run on {agents}")
        } else if let Some(agent) = status.unheard_agent() {
            format!("not ready, because its agent {agent} is silent")
        } else if let Some(cause) = status.outdated().and_then(|it| it.failure.as_ref()) {
            bounded_message(&format!("cannot update the run: {cause}"))
        } else {
            status.message.clone()
        }
    }

    /// Returns the reason why the work has ended, after that why a run is not stopped yet.
    fn final_message(&self) -> String {
        let status = &self.status;
        let obstacle = status.strays.iter().find_map(|stray| {
            let agent = &stray.agent;
            match &stray.failure {
                Some(cause) => Some(format!("cannot stop the run on {agent}: {cause}")),
                None => stray.is_slow.then(|| slow_stop_message(agent)),
            }
        });
        match obstacle {
            None => status.message.clone(),
            Some(obstacle) if status.message.is_empty() => bounded_message(&obstacle),
            Some(obstacle) => bounded_message(&format!("{obstacle}; {}", status.message)),
        }
    }
}

fn slow_stop_message(agent: &str) -> String {
    let why = "the driver's stop has not returned yet";
    format!("waiting for the end of an earlier run on {agent}: {why}")
}

impl<W: Spec> Workload for Entry<W> {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        spec::read(&self.spec, |spec: W| spec.describe(pod.clone())).unwrap_or(pod)
    }

    fn host(&self) -> Option<&str> {
        self.status.agent()
    }

    fn set_host(&mut self, host: Option<String>) {
        self.apply(host.as_deref().map_or(Event::Displaced, Event::Placed));
    }

    fn is_finished(&self) -> bool {
        self.status.is_deleting || self.status.has_exited()
    }

    fn set_unschedulable(&mut self, reason: &str) {
        self.apply(Event::Unschedulable(reason));
    }
}
