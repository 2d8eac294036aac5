//! Keeps room for a preemptor while its victims stop, as a nomination does in kube-scheduler.
//!
//! A claim is a pod in the snapshot, and is *firm* if a run was stopped for it or it continues a
//! reservation. When room is freed on its host, a firm claim gives way only to higher priorities,
//! and any other competes again. A preemptor does not see the claims behind its own on its host,
//! since those count room that their victims still take.

use super::{
    Planner, Write,
    claims::Claim,
    decisions::{Choice, with_reason},
    restraints::closed,
    with_host,
};
use crate::{
    Workload,
    scheduling::{Fault, rooms::Use},
};
use luthier_sched::{Event, PodInfo, PodUid, Snapshot};
use std::sync::Arc;

/// The victims of one write, which must fit a transaction of etcd: 128 operations and 1.5 MiB.
const MAX_VICTIMS: usize = 120;
const MAX_VICTIM_BYTES: usize = 1 << 20;

impl<W: Workload> Planner<W> {
    /// Takes over the firm claims of the last leader. All its changes must have been applied.
    pub(super) fn resume_claims(&mut self) {
        for (uid, host) in self.claims.noted().clone() {
            if let Some(pod) = self.seeker(&uid) {
                let claim = Claim {
                    host,
                    priority: pod.priority,
                    is_firm: true,
                    awaited: vec![],
                    yields_to: None,
                };
                self.claims.insert(uid.clone(), claim);
                self.claims.lift(&uid);
            }
        }
    }

    /// Takes the claims on `host` out of the snapshot, and wakes the workloads that may compete.
    pub(super) fn reopen_claims(&mut self, host: &str) {
        for uid in Vec::from_iter(self.claims.on(host).cloned()) {
            if let Some(room) = self.rooms.free(&Use::Claimed.uid(&uid)) {
                self.claims.lift(&uid);
                self.backlog.wake(&uid);
                self.backlog
                    .event(&Event::PodRemoved(room.pod), host, &*self.rooms.scheduler);
            }
        }
    }

    /// Puts the firm claims that hold against `pod` back into the snapshot.
    pub(super) fn show_claims_to(&mut self, pod: &PodInfo) {
        while let Some((uid, host)) = self.claims.pop_lifted(pod.priority) {
            if let Some(preemptor) = self.backlog.get(&uid) {
                self.rooms
                    .take(preemptor, Use::Claimed, host, self.rooms.latest);
            }
        }
        self.count_charges();
    }

    /// Returns whether `pod` gets no further victims, because earlier ones are still stopping.
    pub(super) fn awaits_victims(&self, pod: &PodInfo, claim: &Claim) -> bool {
        let mut rooms = claim.awaited.iter().filter_map(|uid| self.rooms.get(uid));
        rooms.any(|room| room.pod.priority < pod.priority)
    }

    /// Asks the scheduler about a workload that has had `claim` until this attempt.
    pub(super) fn choose_with_claim(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: Option<&Claim>,
    ) -> Result<Choice, Fault> {
        let awaiting = claim.filter(|claim| self.awaits_victims(pod, claim));
        if let Some(choice) = awaiting.and_then(|claim| self.repeat_wait(pod, claim)) {
            return Ok(choice);
        }

        let mut view = claim.and_then(|claim| self.view_of_preemptor(pod, claim));
        let mut choice = self.choose_with_care(pod, view.as_ref())?;
        if matches!(choice, Choice::Wait(_)) && view.take().is_some() {
            // Its claim is hopeless, so it is ordinary work again.
            choice = self.choose_with_care(pod, None)?;
        }
        if awaiting.is_some() {
            return Ok(choice);
        }
        self.disregard_lower_claims(pod, choice, view)
    }

    /// Returns the cluster as a preemptor sees it, if that differs. Room is on its way for the
    /// preemptor, so it does not risk a run as the trial of another host.
    fn view_of_preemptor(&self, pod: &PodInfo, claim: &Claim) -> Option<Snapshot> {
        let rivals = self.claims.on(&claim.host);
        let behind = rivals.filter(|rival| !self.is_claim_ahead(rival, pod, claim));
        let mut view = None;
        self.hide_claims(behind, &mut view);

        let on_trial = self.restraints.open_to_trials();
        for info in on_trial.filter_map(|host| self.info(host)) {
            if *info.name != *claim.host {
                let view = view.get_or_insert_with(|| self.rooms.cluster.fork());
                view.set_node(closed(&info));
            }
        }
        view
    }

    /// Returns whether the claim of `rival` goes before the `claim` of `pod` on their host.
    fn is_claim_ahead(&self, rival: &PodUid, pod: &PodInfo, claim: &Claim) -> bool {
        self.claims.get(rival).is_some_and(|other| {
            let order = (other.priority, other.is_firm).cmp(&(pod.priority, claim.is_firm));
            order.is_gt() || (order.is_eq() && self.backlog.precedes(rival, &pod.uid))
        })
    }

    /// Removes the claims of `owners` from `view`, which is `None` while it equals the cluster.
    fn hide_claims<'a>(
        &self,
        owners: impl Iterator<Item = &'a PodUid>,
        view: &mut Option<Snapshot>,
    ) -> bool {
        let mut has_changed = false;
        for room in owners.filter_map(|uid| self.rooms.get(&Use::Claimed.uid(uid))) {
            let view = view.get_or_insert_with(|| self.rooms.cluster.fork());
            has_changed |= view.remove_pod(&room.pod.uid, room.node).is_some();
        }
        has_changed
    }

    /// Lets `pod` keep its `claim` without asking the scheduler, if a like preemptor ahead of it has
    /// just had to. Each victim that stops wakes all preemptors of its host, and few can win. A claim
    /// that has become hopeless thus lasts until one of its victims has stopped.
    fn repeat_wait(&self, pod: &PodInfo, claim: &Claim) -> Option<Choice> {
        let (earlier, why) = self.claims.last_waits.get(&claim.host)?;
        let is_hopeless = self.is_claim_ahead(earlier, pod, claim)
            && self.backlog.is_no_easier(&pod.uid, earlier);
        is_hopeless.then(|| Choice::Preempt(claim.host.clone(), vec![], why.clone()))
    }

    /// Asks again without the claims of lower priorities, if `choice` would stop a run. A scheduler
    /// weighs a claim like a run, although it costs nothing to take.
    fn disregard_lower_claims(
        &mut self,
        pod: &Arc<PodInfo>,
        choice: Choice,
        mut view: Option<Snapshot>,
    ) -> Result<Choice, Fault> {
        let stops_run = matches!(&choice, Choice::Preempt(_, victims, _) if self.has_run(victims));
        if !stops_run || !self.hide_claims(self.claims.below(pod.priority), &mut view) {
            return Ok(choice);
        }

        let cheaper = self.choose_with_care(pod, view.as_ref())?;
        let (Choice::Bind(host) | Choice::Preempt(host, ..)) = &cheaper else {
            return Ok(choice);
        };
        self.claims.last_waits.clear();
        self.reopen_claims(host);
        Ok(cheaper)
    }

    /// Returns whether any of `victims` is a run that is not stopping yet.
    fn has_run(&self, victims: &[PodUid]) -> bool {
        let mut rooms = victims.iter().filter_map(|uid| self.rooms.get(uid));
        rooms.any(|room| room.usage == Use::Bound)
    }

    /// Gives `pod` a new claim, which is firm if it stops a run or its room `is_promised` already.
    /// Returns the write that unbinds its `victims`.
    pub(super) fn claim(
        &mut self,
        pod: &Arc<PodInfo>,
        host: String,
        victims: &[PodUid],
        is_promised: bool,
    ) -> Result<Option<Write<W>>, Fault> {
        // It may take the room of other claims.
        self.claims.last_waits.clear();

        let mut awaited = vec![];
        let mut unbound = vec![];
        let mut may_fit_now = false;
        let mut bytes = 0;
        for victim in victims {
            // The rest follow once these have stopped.
            if unbound.len() >= MAX_VICTIMS || bytes >= MAX_VICTIM_BYTES {
                break;
            }
            let Some(room) = self.rooms.get(victim) else {
                continue;
            };
            let owner = room.owner.clone();
            awaited.push(Use::Stopping(host.clone()).uid(&owner));
            match room.usage {
                Use::Bound => {
                    let record = &self.known[&owner].record;
                    bytes += record.kv.value.len();
                    unbound.push(with_host(record, None));
                }
                Use::Stopping(_) | Use::Reserved => {}
                Use::Claimed => {
                    self.rooms.free(victim);
                    self.claims.remove(&owner);
                    self.backlog.wake(&owner);
                    may_fit_now = true;
                }
            }
        }

        let claim = Claim {
            host: host.clone(),
            priority: pod.priority,
            is_firm: is_promised || !unbound.is_empty(),
            awaited,
            yields_to: self.shown_reservation(),
        };
        self.hold(pod, claim)?;

        if unbound.is_empty() && may_fit_now {
            self.backlog.wake(&pod.uid);
            return Ok(None);
        }
        if unbound.is_empty() {
            return Ok(self.explain(&pod.uid, &[reason(&host)]));
        }
        unbound.insert(0, with_reason(&self.known[&pod.uid].record, &reason(&host)));
        let created = self.hosts[&host];
        Ok(Some(Write {
            updates: unbound,
            host: Some((host, created)),
            reserved: vec![],
        }))
    }

    /// Lets `pod` go on waiting with its `claim`. Returns the write of its message, if one is due.
    pub(super) fn keep_claim(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: Claim,
    ) -> Result<Option<Write<W>>, Fault> {
        let reason = reason(&claim.host);
        // An update may have changed it since the victims were chosen.
        let priority = pod.priority;
        self.hold(pod, Claim { priority, ..claim })?;
        Ok(self.explain(&pod.uid, &[reason]))
    }

    fn hold(&mut self, pod: &Arc<PodInfo>, claim: Claim) -> Result<(), Fault> {
        self.rooms.reserve(pod, Use::Claimed, &claim.host)?;
        self.claims.insert(pod.uid.clone(), claim);
        Ok(())
    }
}

fn reason(host: &str) -> String {
    format!("waiting for other work to stop on {host}")
}
