//! Lets preemptors that are alike start by age, whichever victims stop first.
//!
//! Such preemptors have the same queue, priority, requests and selector. One whose room is ready
//! trades claims with the oldest on another host, if that one can start there at once and each
//! fits in the other's room. That one is offered no second trade while it keeps the claim, so
//! trades come to an end.

use super::{Planner, claims::Claim, decisions::Choice, restraints::closed};
use crate::{
    Workload,
    panics::guarded,
    scheduling::{Fault, rooms::Use},
};
use luthier_sched::{PodInfo, PodUid};
use std::sync::Arc;

impl<W: Workload> Planner<W> {
    /// Offers the room of the `claim` that `pod` has had, and that now holds it, to an older
    /// preemptor. Returns whether `pod` has the claim of that one instead.
    pub(super) fn trade_with_elder(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: &Claim,
    ) -> Result<bool, Fault> {
        let Some((elder, other)) = self.elder_elsewhere(pod, claim) else {
            return Ok(false);
        };
        // A fault here may be the elder's, which must not cost `pod` its room.
        let is_possible = guarded("the scheduler", || {
            Ok::<_, Fault>(
                self.could_start(&elder, &other, pod, claim)?
                    && self.could_move(&elder, &other.host, &claim.host, &elder.uid)?
                    && self.could_move(pod, &claim.host, &other.host, &elder.uid)?,
            )
        });
        if !matches!(is_possible, Ok(Ok(true))) {
            return Ok(false);
        }

        self.backlog.wake(&elder.uid);
        let handed_over = Claim {
            is_handed_over: true,
            ..claim.clone()
        };
        if self.hold(&elder, handed_over).is_err() {
            // If this fails too, its own attempt reports the fault.
            _ = self.hold(&elder, other);
            return Ok(false);
        }
        self.claims.last_waits.clear();
        self.hold(pod, other)?;
        Ok(true)
    }

    /// Returns the oldest like preemptor with its claim, if that and `claim` are firm and on
    /// different hosts. It skips claims that were handed over.
    fn elder_elsewhere(&self, pod: &PodInfo, claim: &Claim) -> Option<(Arc<PodInfo>, Claim)> {
        if !claim.is_firm {
            return None;
        }
        let queues = &self.backlog.queues;
        self.claims.older_than(claim).find_map(|(uid, other)| {
            let elder = self.backlog.get(uid)?;
            let is_like = elder.priority == pod.priority
                && elder.requests == pod.requests
                && elder.selector == pod.selector
                && queues.of(uid) == queues.of(&pod.uid);
            let may_trade =
                is_like && other.is_firm && !other.is_handed_over && other.host != claim.host;
            may_trade.then(|| (elder.clone(), other.clone()))
        })
    }

    /// Returns whether `elder` would start in its next attempt, if it had the `claim` of `pod` and
    /// that one had the `other`.
    fn could_start(
        &mut self,
        elder: &Arc<PodInfo>,
        other: &Claim,
        pod: &Arc<PodInfo>,
        claim: &Claim,
    ) -> Result<bool, Fault> {
        let view = self.view_of_preemptor(elder, claim);
        let mut view = view.unwrap_or_else(|| self.rooms.cluster.fork());
        if let Some(node) = view.node(&other.host) {
            view.remove_pod(&Use::Claimed.uid(&elder.uid), node);
            view.place(pod, node);
        }
        let choice = self.choose_with_care(elder, Some(&view))?;
        Ok(matches!(choice, Choice::Bind(host) if host == claim.host))
    }

    /// Returns whether `pod` could leave the host `from` for `to`, once the runs that are stopping
    /// there have gone. All claims of its priority and above count, apart from that of the `elder`.
    fn could_move(
        &mut self,
        pod: &Arc<PodInfo>,
        from: &str,
        to: &str,
        elder: &PodUid,
    ) -> Result<bool, Fault> {
        let cluster = &self.rooms.cluster;
        let mut view = cluster.fork();
        if let Some(room) = self.rooms.get(&Use::Claimed.uid(elder)) {
            view.remove_pod(&room.pod.uid, room.node);
        }
        if let Some(node) = cluster.node(to) {
            let runs = cluster.pods(node).iter();
            for run in runs.filter(|run| self.is_leaving(&run.uid, pod)) {
                view.remove_pod(&run.uid, node);
            }
        }

        let on_trial = self.restraints.open_to_trials().filter(|host| *host != to);
        for info in on_trial.chain([from]).filter_map(|host| self.info(host)) {
            view.set_node(closed(&info));
        }
        let choice = self.choose_with_care(pod, Some(&view))?;
        Ok(matches!(choice, Choice::Bind(host) if host == to))
    }
}
