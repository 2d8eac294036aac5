//! Turns the results of a scheduling cycle into bindings, preemptions or requeues.
//!
//! Source: `pkg/scheduler/schedule_one.go`.

use super::{
    Placed, SchedulerCache,
    cycle::{Cycle, PodResult},
    node_deleted_message,
};
use crate::{
    action::{Action, BindRequest, Preemption, SchedulingFailure},
    metrics::AttemptResult,
};
use luthier_env::{Cancel, MonotonicTime};
use luthier_sched::{Attempt, PodInfo, Rejection, Scheduler, Snapshot, plugins::DynamicResources};
use std::sync::Arc;

impl SchedulerCache {
    pub(super) fn conclude(&mut self, now: MonotonicTime, mut cycle: Cycle) {
        self.profiles.metrics().decided(now - cycle.started);
        self.charge_selectors(now, &cycle.pods[0].pod);
        self.invalidate_stale_results(&mut cycle);
        let preempting = |v: &PodResult| matches!(v, PodResult::Preempts { .. });
        let unaided = cycle.results.iter().take_while(|v| !preempting(v));
        let fitting = unaided.filter(|v| matches!(v, PodResult::Fits(_))).count();
        let binds = fitting >= cycle.needed && !cycle.evicted;
        let preempts =
            cycle.results.iter().any(preempting) && cycle.placed() + cycle.awaiting >= cycle.needed;
        // While one gang member waits for its victims, all members keep their nominations.
        let keep_nomination = cycle.awaiting > 0;
        // A member that fits but is blocked by another is requeued by the same events as that one.
        let blocker = cycle
            .results
            .iter()
            .find_map(|pod_result| match pod_result {
                PodResult::Rejected(why, _) | PodResult::Preempts { why, .. } => Some(why.clone()),
                _ => None,
            });
        let blocker = blocker.unwrap_or_default();
        let mut gang_message = String::new();
        if let Some(group) = cycle.gang {
            let name = &group.name;
            let needed = cycle.needed;
            gang_message = format!(
                "PodGroup \"{name}\" needs room for {needed} pods, and there is room for {fitting}"
            );
            let (ended, result) = if binds {
                (AttemptResult::Scheduled, Ok(()))
            } else {
                (AttemptResult::Unschedulable, Err(gang_message.clone()))
            };
            let profile = self.scheduler.profile_name(&cycle.pods[0].pod.uid);
            self.profiles.metrics().gang_attempted(profile, ended);
            self.actions
                .push_back(Action::ReportGangResult(group, result));
        }
        let mut preemptions = vec![];
        for (attempt, pod_result) in cycle.pods.into_iter().zip(cycle.results) {
            let pod = attempt.pod.clone();
            let mut ended = AttemptResult::Unschedulable;
            match pod_result {
                PodResult::Fits(node) if binds => {
                    self.assume(now, attempt, &node, cycle.started);
                    continue;
                }
                PodResult::Fits(node) if preempts => {
                    preemptions.push(Preemption {
                        pod,
                        node,
                        victims: vec![],
                        why: blocker.clone(),
                    });
                }
                PodResult::Preempts { node, victims, why } if preempts => {
                    self.profiles.metrics().preempted(victims.len());
                    preemptions.push(Preemption {
                        pod,
                        node,
                        victims,
                        why,
                    });
                }
                PodResult::Fits(_) => {
                    self.reject(
                        now,
                        pod,
                        blocker.clone(),
                        gang_message.clone(),
                        keep_nomination,
                    );
                }
                PodResult::Preempts { why, .. } => {
                    let text = why.to_string();
                    self.reject(now, pod, why, text, keep_nomination);
                }
                PodResult::Rejected(why, text) => {
                    self.unblock(&pod, &why);
                    self.reject(now, pod, why, text, keep_nomination);
                }
                PodResult::Failed(why) => {
                    ended = AttemptResult::Error;
                    self.fail(now, pod, why);
                }
            }
            let profile = self.scheduler.profile_name(&attempt.pod.uid);
            self.profiles
                .metrics()
                .attempted(profile, ended, now - cycle.started);
        }
        for Preemption { pod, node, .. } in &preemptions {
            let node = self.cluster.slot(node);
            self.clear_nomination_for(now, pod, node);
            self.cluster.nominate(pod, Some(node));
        }
        if !preemptions.is_empty() {
            self.actions.push_back(Action::Preempt(preemptions));
        }
    }

    /// Fails the results whose pod or node was deleted or changed during extender calls.
    fn invalidate_stale_results(&self, cycle: &mut Cycle) {
        for (attempt, pod_result) in cycle.pods.iter().zip(&mut cycle.results) {
            if self.queue.state(&attempt.pod.uid).is_none() {
                *pod_result = PodResult::Failed("the pod is no longer pending".into());
            } else if let PodResult::Fits(node) | PodResult::Preempts { node, .. } = pod_result
                && let Some(why) = self.stale_reason(node, cycle.base.as_ref())
            {
                *pod_result = PodResult::Failed(why);
            }
        }
    }

    /// Returns the reason why a decision for a node is no longer valid, if any. `base` is the
    /// snapshot that the decision was made on, if that is not the current one.
    fn stale_reason(&self, name: &str, base: Option<&Snapshot>) -> Option<String> {
        let Some(node) = self.cluster.node(name) else {
            return Some(node_deleted_message(name));
        };
        let base = base?;
        let counted = |pod: &Arc<PodInfo>| {
            base.pods(node)
                .iter()
                .any(|p| p.uid == pod.uid && p.requests == pod.requests)
        };
        let same = base.info(node) == self.cluster.info(node)
            && self.cluster.pods(node).iter().all(counted);
        (!same).then(|| format!("node \"{name}\" changed during an extender call"))
    }

    /// Assumes a pod on its node, and emits the action that binds it.
    fn assume(&mut self, now: MonotonicTime, attempt: Attempt, name: &str, started: MonotonicTime) {
        let pod = &attempt.pod;
        let node = self.cluster.slot(name);
        let aborted = Cancel::new();
        self.clear_nomination_for(now, pod, node);
        self.scheduler.reserve(pod, node, &mut self.cluster);
        let placed = Placed {
            pod: pod.clone(),
            node,
            assumed: Some(aborted.clone()),
        };
        self.placed.insert(pod.uid.clone(), placed);
        if let Some(fault) = self.scheduler.take_fault() {
            return self.binding_failed(now, pod, fault);
        }
        let reservations = self.reservations(pod, node);
        self.actions.push_back(Action::Bind(BindRequest {
            reservations,
            provisions: self
                .cluster
                .storage()
                .provisions(&pod.uid)
                .cloned()
                .collect(),
            node: name.to_owned(),
            attempt,
            started,
            aborted,
        }));
    }

    fn reject(
        &mut self,
        now: MonotonicTime,
        pod: Arc<PodInfo>,
        why: Rejection,
        text: String,
        keep_nomination: bool,
    ) {
        // More nodes would not help, and a write would conflict with the one that names the claim.
        // Only a nomination has to be removed from the status.
        let is_event_only =
            pod.nominated.is_none() && DynamicResources::awaits_claim(&pod, &why, &self.cluster);
        self.queue.refused(now, &pod.uid, why, &self.scheduler);

        let mut failure = SchedulingFailure::unschedulable(pod, text);
        failure.is_event_only = is_event_only;
        if keep_nomination {
            self.actions.push_back(Action::ReportFailure(failure));
        } else {
            self.report_and_clear_nomination(now, failure);
        }
    }

    /// Reports why a pod is unschedulable, and clears its nomination.
    pub(super) fn report_and_clear_nomination(
        &mut self,
        now: MonotonicTime,
        mut failure: SchedulingFailure,
    ) {
        self.clear_nomination(now, &failure.pod);
        failure.nominated = None;
        self.actions.push_back(Action::ReportFailure(failure));
    }

    fn fail(&mut self, now: MonotonicTime, pod: Arc<PodInfo>, why: String) {
        self.queue.failed(now, &pod.uid);
        self.actions
            .push_back(Action::ReportFailure(SchedulingFailure::error(pod, why)));
    }

    /// Handles a failed binding: forgets the assumed pod, reports the error and requeues the pod.
    pub(crate) fn binding_failed(&mut self, now: MonotonicTime, pod: &Arc<PodInfo>, why: String) {
        if self
            .placed
            .get(&pod.uid)
            .is_some_and(|p| p.assumed.is_some())
        {
            self.release_pod(now, &pod.uid);
            self.fail(now, pod.clone(), why);
        }
    }

    /// Handles the end of the calls that delete victims. The preemptors are requeued only now,
    /// because an earlier attempt would select more victims.
    pub(crate) fn preemption_finished(
        &mut self,
        now: MonotonicTime,
        all: Vec<Preemption>,
        result: Result<(), String>,
    ) {
        for Preemption {
            pod, why, victims, ..
        } in all
        {
            match &result {
                Ok(()) => {
                    self.queue.refused(now, &pod.uid, why, &self.scheduler);
                    let ended = !victims.is_empty()
                        && victims.iter().all(|v| !self.placed.contains_key(&v.uid));
                    if let Some(node) = self.cluster.nomination(&pod.uid).filter(|_| ended) {
                        self.activate_nominees(node);
                    }
                }
                Err(why) => self.fail(now, pod, why.clone()),
            }
        }
    }
}
