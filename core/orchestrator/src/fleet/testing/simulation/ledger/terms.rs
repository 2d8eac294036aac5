//! The invariants of kept places, fences, leases and gangs.

use super::{Ledger, Recorded, Run, work_name};
use crate::{
    Workload,
    fleet::{self, Driver, Spec, State, names::RunId},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What any history of the store has had.
#[derive(Default)]
pub(super) struct Past {
    highest_fence: u64,
    /// The highest fence at the last change of each work.
    fence_floors: BTreeMap<String, u64>,
    /// The fence of each run.
    fences: BTreeMap<String, u64>,
    /// The agent of each place.
    homes: BTreeMap<String, String>,
    /// Each place that was given up, with its agent.
    given_up: BTreeSet<(String, String)>,
    /// The names of the works that have ended with code 0.
    succeeded: BTreeSet<String>,
}

impl<W> Run<W> {
    pub(super) fn is_past_its_lease(&self) -> bool {
        self.terms
            .lease()
            .is_some_and(|it| it.time_left().is_zero())
    }
}

impl<W: Spec> Ledger<W> {
    /// Checks and notes the fence and the places in a change of a work.
    pub(super) fn follow_terms(&mut self, old: Option<&Recorded<W>>, new: &Recorded<W>) {
        let work = &new.work;
        let name = &work.name;
        let status = &new.entry.status;
        let past = &mut self.past;
        if let Some(id) = work.run_id().filter(|id| !past.fences.contains_key(id)) {
            let floor = past.fence_floors.get(name).copied().unwrap_or(0);
            assert!(
                work.fence() > floor,
                "the run {id} has the fence {}, after {floor}",
                work.fence()
            );
            past.fences.insert(id, work.fence());
        }
        past.highest_fence = past.highest_fence.max(work.fence());
        past.fence_floors.insert(name.clone(), past.highest_fence);
        if work.state == State::Exited(0) {
            past.succeeded.insert(name.clone());
        }

        let place_id = |run| {
            RunId {
                name,
                uid: work.uid,
                run,
            }
            .place(run)
        };
        for (agent, number) in status.left_places() {
            past.given_up.insert((place_id(number), agent.to_owned()));
        }
        if let Some((agent, number)) = status.kept_place() {
            past.homes.insert(place_id(number), agent.to_owned());
            assert!(
                new.entry.is_finished() || work.agent.as_deref() == Some(agent),
                "{name} has its place on {agent}, but is bound to {:?}",
                work.agent
            );
        }
        if let Some(former @ (agent, _)) = old.and_then(|it| it.entry.status.kept_place()) {
            let is_asked =
                self.removed.contains(agent) || status.left_places().any(|it| it == former);
            assert!(
                is_asked || status.kept_place() == Some(former),
                "{name} has lost its place on {agent} unasked"
            );
        }
    }

    /// Checks what a driver gets against the records.
    pub(super) fn check_terms(&self, agent: &str, run: &fleet::Run) {
        let id = run.id();
        // An agent of an earlier release gets no fence.
        assert!(
            run.fence() == 0 || self.past.fences.get(id) == Some(&run.fence()),
            "the run {id} starts with the fence {}, which is not recorded for it",
            run.fence()
        );
        if let Some(home) = run.place().and_then(|place| self.past.homes.get(place)) {
            assert!(
                home == agent,
                "the run {id} starts on {agent}, but its place is on {home}"
            );
        }
    }

    pub(in crate::fleet::testing) fn begin_release(&self, agent: &str, place: &str) {
        let decision = (place.to_owned(), agent.to_owned());
        assert!(
            self.past.given_up.contains(&decision),
            "the place {place} on {agent} is released while it is wanted"
        );
        let mut runs = self.runs.iter().filter(|(_, run)| run.agent == agent);
        if let Some((id, _)) = runs.find(|(_, run)| run.terms.place() == Some(place)) {
            panic!("the place {place} is released before its run {id} has stopped");
        }
    }

    /// Returns the other runs of the work of `id` whose leases have ended, with their drivers.
    pub(in crate::fleet::testing) fn lapsed_runs(
        &self,
        id: &str,
    ) -> Vec<(String, Arc<dyn Driver<W>>)> {
        let runs = self.runs.iter().filter(|(other, run)| {
            *other != id && work_name(other) == work_name(id) && run.is_past_its_lease()
        });
        runs.map(|(id, run)| (id.clone(), run.driver.clone()))
            .collect()
    }

    pub(in crate::fleet::testing) fn end_with_lease(&mut self, id: &str) {
        if let Some(run) = self.runs.get_mut(id) {
            run.has_lapsed = true;
        }
    }

    /// Checks that each member of a gang that has room has it together with all its peers.
    pub(super) fn check_gangs(&self) {
        for (name, member) in &self.work {
            let status = &member.entry.status;
            let is_bound = !member.entry.is_finished() && member.work.agent.is_some();
            if !is_bound || status.policy().is_none_or(|it| it.gang.is_none()) {
                continue;
            }
            assert!(status.is_seated(), "{name} is bound without its gang");

            for peer in status.peers() {
                let has_room = self.work.get(&peer.name).is_some_and(|it| {
                    let is_placed =
                        it.entry.is_finished() || it.work.agent.as_ref() == Some(&peer.agent);
                    is_placed && it.entry.status.binding() == status.binding()
                });
                assert!(
                    has_room || self.past.succeeded.contains(&peer.name),
                    "{name} holds room, but {} of its gang does not",
                    peer.name
                );
            }
        }
    }
}
