//! Lets like preemptors start by age, whichever victims stop first.
//!
//! Like preemptors have the same queue, priority, requests and selector. One whose room is ready
//! trades claims with the oldest on another host, if the scheduler finds that each fits in the
//! other's room.

use super::{Planner, claims::Claim, decisions::Choice, restraints::closed};
use crate::{
    Workload,
    scheduling::{Fault, rooms::Use},
};
use luthier_sched::PodInfo;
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
        let view = self.view_of_preemptor(pod, claim);
        let choice = self.choose_with_care(&elder, view.as_ref())?;
        let is_of_use = matches!(choice, Choice::Bind(host) if host == claim.host);
        if !is_of_use || !self.fits_instead(pod, claim, &elder, &other)? {
            return Ok(false);
        }

        self.hold(&elder, claim.clone())?;
        self.hold(pod, other)?;
        self.claims.last_waits.clear();
        self.backlog.wake(&elder.uid);
        Ok(true)
    }

    /// Returns the oldest like preemptor with its claim, if that and `claim` are firm and on
    /// different hosts.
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
            let may_trade = is_like && other.is_firm && other.host != claim.host;
            may_trade.then(|| (elder.clone(), other.clone()))
        })
    }

    /// Returns whether `pod` could give up its `claim` for the `other`, which `elder` has.
    fn fits_instead(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: &Claim,
        elder: &PodInfo,
        other: &Claim,
    ) -> Result<bool, Fault> {
        let view = self.view_of_preemptor(pod, other);
        let mut view = view.unwrap_or_else(|| self.rooms.cluster.fork());
        if let Some(room) = self.rooms.get(&Use::Claimed.uid(&elder.uid)) {
            view.remove_pod(&room.pod.uid, room.node);
        }
        if let Some(info) = self.info(&claim.host) {
            view.set_node(closed(&info));
        }
        self.fits_after_stops(pod, &other.host, Some(&view))
    }
}
