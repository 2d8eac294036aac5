//! The adaptation to servers and agents of the release without policies.
//!
//! Such an agent knows no updates, deadlines or failed stops. Such a server drops the fields that
//! it does not know, and orders stops without storing that. An agent of the next release still
//! knows no kept places, leases or gangs.

use super::{Entry, Fate, Received, Status};
use crate::fleet::{
    policy::Policy,
    protocol::{Observation, Verdict},
    spec::Json,
    work::{Spec, State},
};

/// The verdicts to stop a run after which an agent that reports no failed stops has had one. A single
/// repetition may be due to a lost response.
const STOP_ORDERS_TO_FAIL: u8 = 3;
pub(super) const LACKS_TERMS: &str =
    "is of a release without kept places, leases and gangs; upgrade it";

impl<W: Spec> Entry<W> {
    pub(super) fn answer_earlier_agent(
        &mut self,
        before: &Status,
        report: &Received,
    ) -> Verdict<Json> {
        // The agent knows no deadline, so only the server's clock counts.
        let report = &Received {
            is_past_deadline: true,
            ..*report
        };
        let mut verdict = self.receive(before, report);
        let is_listed = matches!(report.observation, Observation::Listed(_));

        if self.status.is_current(report.agent, report.run) && self.status.outdated().is_some() {
            self.status.replace_run();
            self.advance(report.time);
            if is_listed {
                verdict = Verdict::Stop;
            }
        }
        if is_listed && matches!(verdict, Verdict::Stop) {
            self.status.count_stop_order(report);
        }
        verdict
    }

    /// Keeps an agent that takes no terms from starting a run that has some, and from keeping a
    /// leased one. The scheduler chooses no such agent, so it must have been rolled back.
    pub(super) fn withholds_run(&mut self, report: &Received) -> bool {
        let Some(policy) = self.status.policy().filter(|it| it.needs_current_agent()) else {
            return false;
        };
        let is_withheld = match report.observation {
            Observation::Listed(State::Pending | State::Starting) => true,
            Observation::Listed(_) => policy.lease.is_some(),
            _ => false,
        };
        if !is_withheld {
            return false;
        }

        if self.wanted_run(report.agent) == Some(report.run) {
            self.status.requeue();
            self.status.message = format!("the agent {} {LACKS_TERMS}", report.agent);
        }
        if let Some(stray) = self.status.stray_mut(report.agent, report.run) {
            stray.fate = Fate::Condemned;
        }
        true
    }

    /// An earlier server drops the needs together with the course.
    pub(super) fn has_lost_policy(&self) -> bool {
        self.needs.is_none() && self.status.course.is_none() && self.own_policy() != Policy::new()
    }
}

impl Status {
    /// Returns whether it has a policy or an update, which an earlier server would drop.
    pub(in crate::fleet) fn needs_current_servers(&self) -> bool {
        self.course.is_some() || self.updates.is_some()
    }

    /// Returns whether the work has a stray that can be taken back, or gets closer to one by a report.
    pub(in crate::fleet) fn is_in_doubt(&self, observation: &Observation) -> bool {
        matches!(observation, Observation::StartFailed(_))
            || self
                .strays
                .iter()
                .any(|stray| stray.fate != Fate::Condemned)
    }

    pub(super) fn expose(&mut self, agent: &str) {
        if self.latest_run() == Some((agent, self.runs)) {
            self.exposed_run = Some(self.runs);
        }
    }

    /// An agent of this release reports no state of a run that it has begun to stop, except that it
    /// is gone. That rules out an unrecorded order only if the agent has not restarted.
    pub(super) fn condemn_if_exposed(&mut self, report: &Received) {
        let is_gone = matches!(report.observation, Observation::Listed(State::Pending));
        if self.exposed_run == Some(report.run)
            && let Some(stray) = self.stray_mut(report.agent, report.run)
            && (report.is_legacy || stray.stamp.epoch != report.stamp.epoch || is_gone)
        {
            stray.fate = Fate::Condemned;
        }
    }

    /// After a failed stop, an earlier agent only asks for the verdict again.
    fn count_stop_order(&mut self, report: &Received) {
        let Some(stray) = self.stray_mut(report.agent, report.run) else {
            return;
        };
        let orders = stray.stop_orders.get_or_insert(0);
        *orders = STOP_ORDERS_TO_FAIL.min(orders.saturating_add(1));
        if *orders == STOP_ORDERS_TO_FAIL && stray.failure.is_none() {
            stray.failure = Some("the agent's log has the cause".to_owned());
        }
    }
}
