//! A work as the scheduler sees it.

use super::{Entry, kept::KeptPlace, reports::FAILURES_TO_MOVE};
use crate::{
    Workload,
    fleet::{grant::scope_of, spec, work::Spec},
    scheduling::{Demand, Fault, SUPERVISOR_GATE, cover},
};
use luthier_sched::PodInfo;
use serde_json::value::RawValue;

impl<W: Spec> Entry<W> {
    /// Returns the room that the work takes and needs, if any.
    pub(in crate::fleet) fn demand(&self, name: &str) -> Option<Demand> {
        let status = &self.status;
        if self.is_finished() && !status.has_leftovers() {
            return None;
        }
        let pod = self.pod(name, self.placed_spec());
        let priority = pod.as_ref().map_or(0, |pod| pod.priority);
        let policy = status.policy();
        let failure = status.last_exit();
        let failure = failure.filter(|it| it.run == status.runs && it.code != 0);
        let gang = status.gang_demand(name, priority);
        // A gang may need the agent that could not start a member.
        let unstartable = status.failed_on.first().filter(|_| gang.is_some());
        let last_choice = status.relocated_from().or(unstartable);
        let last_choice = last_choice.or(failure.map(|exit| &exit.agent));

        let mut demand = Demand {
            last_requests: self.requests(),
            avoided: self.avoided_agents(),
            last_failed_on: last_choice.cloned(),
            needs_current_host: policy.is_some_and(|it| it.needs_current_agent()),
            gang,
            queue: policy.and_then(|it| it.queue.clone()),
            scope: scope_of(name).map(str::to_owned),
            ..Demand::new(pod)
        };
        self.add_leftovers(name, &mut demand);

        if let Some(home) = status.home() {
            demand.last_requests = Some(home.room.requests());
            demand.pod = demand.pod.map(|pod| {
                // This version of the spec's type may request more than the one that stored it.
                let requests = pod.requests.clone();
                let mut pod = filling(home, pod);
                cover(&mut pod.requests, &requests);
                pod
            });
            let resized = status.is_resizing().then(|| self.pod(name, &self.spec));
            demand.resized = resized.and_then(Result::ok).map(Box::new);
        } else if status.has_broken_seat() {
            // Its room is about to become free, so no other work need be preempted in its place.
            demand.pod = demand.pod.map(|pod| pod.with_priority(i32::MIN));
        } else if self.host().is_none() && self.is_held() {
            // It could not use the room that it would take, perhaps from healthy work.
            demand.pod = demand.pod.map(|pod| pod.with_gate(SUPERVISOR_GATE));
        }
        Some(demand)
    }

    fn pod(&self, name: &str, spec: &RawValue) -> Result<PodInfo, Fault> {
        let pod = spec::read(spec, |spec: W| {
            if self.needs.is_none() {
                // Work whose policy panics must not run without it.
                drop(spec.policy());
            }
            spec.describe(PodInfo::new(name))
        });
        pod.map_err(Fault::undescribed)
    }

    /// Returns the agents that the work must leave, or must not get.
    fn avoided_agents(&self) -> Vec<String> {
        let status = &self.status;
        if status.home().is_some() || status.is_seated() {
            return vec![];
        }
        if status.policy().is_some_and(|it| it.gang.is_some()) {
            return status.stalled_agents().cloned().collect();
        }

        let mut avoided = vec![];
        if status.failures() >= FAILURES_TO_MOVE && !status.is_at_run_limit() {
            avoided.clone_from(&status.failed_on);
            avoided.extend(status.agent().map(str::to_owned));
        }
        // A restart need not wait behind a clean-up that may never end.
        let obstacles = status.strays.iter().filter(|it| {
            let is_stalled = it.has_exited && (it.failure.is_some() || it.is_slow);
            is_stalled && status.is_bound_to(&it.agent) && !self.excludes_others(it)
        });
        avoided.extend(obstacles.map(|it| it.agent.clone()));
        if status.is_unbound() {
            avoided.extend(status.left_places().map(|(agent, _)| agent.to_owned()));
        }
        avoided
    }

    /// Adds the room of strays and of idle places. A place covers the strays on its agent.
    fn add_leftovers(&self, name: &str, demand: &mut Demand) {
        let status = &self.status;
        for place in status.idle_places() {
            let pod = demand.pod.clone().unwrap_or_else(|_| PodInfo::new(name));
            demand.stopping_on.push(place.agent.clone());
            demand.stuck_on.push(place.agent.clone());
            demand
                .stopping_as
                .push((place.agent.clone(), filling(place, pod)));
        }

        let home = status.home().map(|home| &home.agent);
        for stray in status.strays.iter().filter(|it| Some(&it.agent) != home) {
            if !demand.stopping_on.contains(&stray.agent) {
                demand.stopping_on.push(stray.agent.clone());
                demand
                    .stuck_on
                    .extend(stray.failure.as_ref().map(|_| stray.agent.clone()));
            }
        }
        demand.stopping_as.extend(self.former_pods(name));
    }
}

/// Returns `pod` with the room of `place`, and a priority that nothing preempts.
fn filling(place: &KeptPlace, pod: PodInfo) -> PodInfo {
    pod.with_requests(place.room.requests())
        .with_priority(i32::MAX)
}
