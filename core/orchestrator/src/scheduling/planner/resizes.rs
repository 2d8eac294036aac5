//! Finds other room for a workload on the host that it must keep. It preempts nothing.

use super::{Plan, Planner, decisions::Choice};
use crate::{
    Workload,
    scheduling::{Fault, affinity::PLUGIN, rooms::Use},
};
use luthier_env::MonotonicTime;
use luthier_sched::{PodInfo, Rejection};
use std::sync::Arc;

impl<W: Workload> Planner<W> {
    /// Gives a workload the room of `pod` if that fits in place of its own.
    pub(super) fn decide_resize(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        plan: &mut Plan<W>,
    ) -> Result<(), Fault> {
        let host = self.rooms.host(&pod.uid).unwrap_or_default().to_owned();
        let obstacle = match self.info(&host) {
            None => "is silent",
            Some(info) if info.allocatable.pods == 0 => "takes no further work now",
            // Checking this first spares most attempts a copy of the snapshot.
            Some(_) if !self.rooms.holds_instead(pod, &pod.uid) => "lacks room for its requests",
            Some(_) => match self.choose_only(pod, &host)? {
                Choice::Bind(chosen) if chosen == host => {
                    plan.writes.push(self.bind(pod, Use::Claimed, host, &[])?);
                    return Ok(());
                }
                _ => "does not meet its constraints",
            },
        };

        let reason = format!("the agent {host} {obstacle}");
        let mut why = Rejection::default();
        why.refuse_pod(PLUGIN, reason.as_str());
        self.backlog
            .refused(now, &pod.uid, &why, false, &self.rooms.cluster);
        plan.refused.push(pod.uid.0.to_string());
        plan.writes.extend(self.explain(&pod.uid, &[reason]));
        Ok(())
    }
}
