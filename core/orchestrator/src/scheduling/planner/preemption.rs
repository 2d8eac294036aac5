//! Keeps room for a preemptor while its victims stop, as a nomination does in kube-scheduler.
//!
//! A claim is a pod in the snapshot, which only workloads of its own and lower priorities see. When
//! room is freed on its host, a firm claim stays, and a loose one competes again with all waiting
//! work. The firm claims of one host count room that their victims still take, so a preemptor with
//! one sees only the older ones there.

use super::{
    Planner, Write,
    claims::{Basis, Claim},
    decisions::{Choice, with_reason},
    restraints::closed,
    with_host,
};
use crate::{
    Workload,
    scheduling::{Fault, rooms::Use},
};
use luthier_sched::{Event, PodInfo, PodUid, Rejection, Snapshot};
use std::sync::Arc;

/// The victims of one write, which must fit a transaction of etcd: 128 operations and 1.5 MiB.
const MAX_VICTIMS: usize = 120;
const MAX_VICTIM_BYTES: usize = 1 << 20;

impl<W: Workload> Planner<W> {
    /// Takes over the firm claims of the last leader. All its changes must have been applied.
    pub(super) fn resume_claims(&mut self) {
        for (uid, note) in self.claims.noted().clone() {
            if self.hosts.contains_key(&note.host)
                && let Some(pod) = self.admitted_seeker(&uid)
            {
                self.rooms
                    .take(&pod, Use::Claimed, &note.host, self.rooms.latest);
                let claim = Claim {
                    host: note.host,
                    priority: pod.priority,
                    basis: Basis::Firm,
                    is_contested: true,
                    yields_to: note.yields_to,
                };
                self.claims.insert(uid, claim);
            }
        }
    }

    /// Wakes the preemptors of `host`, and frees the room of their loose claims.
    pub(super) fn reopen_claims(&mut self, host: &str) {
        for uid in self.claims.on(host) {
            self.backlog.wake(uid);
        }
        for uid in self.claims.contest(host, |it| !it.is_firm()) {
            if let Some(room) = self.rooms.free(&Use::Claimed.uid(&uid)) {
                self.backlog
                    .event(&Event::PodRemoved(room.pod), host, &*self.rooms.scheduler);
            }
        }
    }

    /// Wakes the preemptors whose room on `host` may have gone to `pod`, which did not see them.
    pub(super) fn wake_lower_claims(&mut self, pod: &PodInfo, host: &str) {
        for uid in self.claims.contest(host, |it| it.priority < pod.priority) {
            self.backlog.wake(&uid);
        }
    }

    /// Ends the claims on a host that is about to leave the snapshot.
    pub(super) fn end_claims(&mut self, host: &str) {
        for uid in Vec::from_iter(self.claims.on(host).cloned()) {
            self.claims.remove(&uid);
            self.rooms.free(&Use::Claimed.uid(&uid));
            self.backlog.reconsider(&uid);
        }
    }

    /// Prepares the snapshot for an attempt of `pod`.
    pub(super) fn show_claims_to(&mut self, pod: &PodInfo) {
        for (uid, is_shown) in self.claims.show_from(pod.priority) {
            self.rooms.set_shown(&Use::Claimed.uid(uid), is_shown);
        }
    }

    /// Returns whether `pod` keeps its `claim` and gets no further victims, although it was refused
    /// for `why`. The rule is that of kube-scheduler's `PodEligibleToPreemptOthers`.
    pub(super) fn is_worth_waiting(&self, pod: &PodInfo, claim: &Claim, why: &Rejection) -> bool {
        let Some(node) = self.rooms.cluster.node(&claim.host) else {
            return false;
        };
        let is_leaving = |uid| {
            self.rooms.get(uid).is_some_and(|room| {
                matches!(room.usage, Use::Stopping(_)) && room.pod.priority < pod.priority
            })
        };
        let has_leaving_runs = match &claim.basis {
            // The preemptors of a host may start in the room of each other's victims.
            Basis::Firm => {
                let pods = self.rooms.cluster.pods(node).iter();
                pods.filter(|it| it.ending).any(|it| is_leaving(&it.uid))
            }
            Basis::Loose(awaited) => awaited.iter().any(is_leaving),
        };
        let has_lost_room = claim.is_contested && !self.rooms.holds_without_lower(pod, node);
        has_leaving_runs && !has_lost_room && self.hosts_that_may_clear(why).contains(node)
    }

    /// Asks the scheduler about a workload that has had `claim` until this attempt.
    pub(super) fn choose_with_claim(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: &Claim,
    ) -> Result<Choice, Fault> {
        if let Some(choice) = self.repeat_wait(pod, claim) {
            return Ok(choice);
        }
        let view = self.view_of_preemptor(pod, claim);
        match self.choose_with_care(pod, view.as_ref())? {
            // Its claim is hopeless, so it is ordinary work again.
            Choice::Wait(_) if view.is_some() => self.choose_with_care(pod, None),
            choice => Ok(choice),
        }
    }

    /// Returns the cluster as a preemptor sees it, if that differs. Room is on its way for the
    /// preemptor, so it does not risk a run as the trial of another host.
    fn view_of_preemptor(&self, pod: &PodInfo, claim: &Claim) -> Option<Snapshot> {
        let mut view = None;
        let rivals = self.claims.on(&claim.host);
        let behind = rivals.filter(|rival| self.is_behind(rival, pod, claim));
        for room in behind.filter_map(|uid| self.rooms.get(&Use::Claimed.uid(uid))) {
            let view = view.get_or_insert_with(|| self.rooms.cluster.fork());
            view.remove_pod(&room.pod.uid, room.node);
        }

        let on_trial = self.restraints.open_to_trials();
        for info in on_trial.filter_map(|host| self.info(host)) {
            if *info.name != *claim.host {
                let view = view.get_or_insert_with(|| self.rooms.cluster.fork());
                view.set_node(closed(&info));
            }
        }
        view
    }

    /// Returns whether the claim of `rival` gives way to the `claim` of `pod` on their host.
    fn is_behind(&self, rival: &PodUid, pod: &PodInfo, claim: &Claim) -> bool {
        let age = |uid| (self.known[uid].record.kv.created, uid);
        self.claims.get(rival).is_some_and(|other| {
            claim.is_firm()
                && other.priority == pod.priority
                && (!other.is_firm() || age(rival) > age(&pod.uid))
        })
    }

    /// Lets `pod` keep its `claim` without asking the scheduler, if a like preemptor ahead of it has
    /// just had to. Each victim that stops wakes all preemptors of its host, and few can win.
    fn repeat_wait(&self, pod: &PodInfo, claim: &Claim) -> Option<Choice> {
        let (earlier, why) = self.claims.last_waits.get(&claim.host)?;
        let must_wait = !self.is_behind(earlier, pod, claim)
            && self.backlog.is_no_easier(&pod.uid, earlier)
            && self.is_worth_waiting(pod, claim, why);
        must_wait.then(|| Choice::Preempt(claim.host.clone(), vec![], why.clone()))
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
                    // This is the room to which a workload moves, since it saw no lower claim.
                    self.rooms.free(victim);
                    self.claims.last_waits.clear();
                    self.backlog.wake(&owner);
                    may_fit_now = true;
                }
            }
        }

        let basis = if is_promised || !unbound.is_empty() {
            Basis::Firm
        } else {
            Basis::Loose(awaited)
        };
        let claim = Claim {
            host: host.clone(),
            priority: pod.priority,
            basis,
            is_contested: false,
            yields_to: self.shown_reservation(),
        };
        self.hold(pod, claim)?;
        self.wake_lower_claims(pod, &host);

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
