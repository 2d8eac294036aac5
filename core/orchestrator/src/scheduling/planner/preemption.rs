//! Keeps room for a preemptor while its victims stop, as a nomination does in kube-scheduler.
//!
//! A claim is a pod in the snapshot, which only workloads of its own and lower priorities see. When
//! room is freed on its host, a firm claim stays, and a loose one competes again with all waiting
//! work. The firm claims of one host count room that their victims still take, so a preemptor with
//! one sees only the older ones there.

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
use luthier_sched::{Event, PodInfo, PodUid, Rejection, Snapshot};
use std::sync::Arc;

/// The victims of one write, which must fit a transaction of etcd: 128 operations and 1.5 MiB.
const MAX_VICTIMS: usize = 120;
const MAX_VICTIM_BYTES: usize = 1 << 20;

impl<W: Workload> Planner<W> {
    /// Takes over the firm claims of the last leader. All its changes must have been applied.
    pub(super) fn resume_claims(&mut self) {
        for (uid, note) in self.claims.promises().clone() {
            if note.is_given_up && self.backlog.get(&uid).is_some() {
                continue;
            }
            let Some(pod) = self.admitted_seeker(&uid) else {
                self.claims.forget(&uid);
                continue;
            };
            if self.hosts.contains_key(&note.host) {
                self.rooms
                    .take(&pod, Use::Claimed, &note.host, self.rooms.latest);
                let claim = Claim {
                    host: note.host,
                    priority: pod.priority,
                    created: self.known[&uid].record.kv.created,
                    is_firm: true,
                    is_handed_over: false,
                    yields_to: note.yields_to,
                };
                self.claims.insert(uid, claim);
            }
        }
    }

    /// Wakes the preemptors of `host`, and frees the room of their loose claims.
    pub(super) fn reopen_claims(&mut self, host: &str) {
        for (uid, claim) in self.claims.on(host) {
            self.backlog.wake(uid);
            if !claim.is_firm
                && let Some(room) = self.rooms.free(&Use::Claimed.uid(uid))
            {
                self.backlog
                    .event(&Event::PodRemoved(room.pod), host, &*self.rooms.scheduler);
            }
        }
    }

    /// Wakes the preemptors whose room on `host` may have gone to `pod`, which did not see them.
    pub(super) fn wake_lower_claims(&mut self, pod: &PodInfo, host: &str) {
        for (uid, claim) in self.claims.on(host) {
            if claim.priority < pod.priority {
                self.backlog.wake(uid);
            }
        }
    }

    /// Ends the claims on a host that is about to leave the snapshot.
    pub(super) fn end_claims(&mut self, host: &str) {
        for uid in Vec::from_iter(self.claims.on(host).map(|(uid, _)| uid.clone())) {
            self.claims.remove(&uid);
            self.backlog.reconsider(&uid);
            if let Some(room) = self.rooms.free(&Use::Claimed.uid(&uid)) {
                self.notify(&Event::PodRemoved(room.pod), host);
            }
        }
    }

    /// Leaves the claims of `priority` and above in the snapshot, and no others.
    pub(super) fn show_claims_from(&mut self, priority: i32) {
        for (uid, is_shown) in self.claims.show_from(priority) {
            self.rooms.set_shown(&Use::Claimed.uid(uid), is_shown);
        }
    }

    /// Lets `pod` `choose` again beside all claims, if it has chosen `hosts` with a firm one that it
    /// did not see. Taking that room may cost further victims, so it is the last choice.
    pub(super) fn spare_lower_claims<T>(
        &mut self,
        pod: &PodInfo,
        hosts: &[String],
        choose: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        let is_unseen = |(_, claim): (_, &Claim)| claim.is_firm && claim.priority < pod.priority;
        if !hosts.iter().any(|host| self.claims.on(host).any(is_unseen)) {
            return Ok(None);
        }

        self.show_claims_from(i32::MIN);
        let choice = choose(self);
        self.show_claims_from(pod.priority);
        choice.map(Some)
    }

    /// Asks the scheduler about a single workload, which may have had a `claim` until this attempt.
    pub(super) fn choose_beside_claims(
        &mut self,
        pod: &Arc<PodInfo>,
        claim: Option<&Claim>,
    ) -> Result<Choice, Fault> {
        let choose = |planner: &mut Self| match claim {
            Some(claim) => planner.choose_with_claim(pod, claim),
            None => planner.choose_with_care(pod, None),
        };
        let choice = choose(self)?;
        let Choice::Bind(host) = &choice else {
            return Ok(choice);
        };
        match self.spare_lower_claims(pod, std::slice::from_ref(host), choose)? {
            Some(other @ Choice::Bind(_)) => Ok(other),
            _ => Ok(choice),
        }
    }

    /// Asks the scheduler about a workload that has had `claim` until this attempt.
    ///
    /// It gets no further victims as long as its host would hold it once the runs that are stopping
    /// there have gone. With a firm claim it seeks any that it then needs there first. If that fails
    /// too, it is ordinary work again.
    fn choose_with_claim(&mut self, pod: &Arc<PodInfo>, claim: &Claim) -> Result<Choice, Fault> {
        if let Some(choice) = self.repeat_wait(pod, claim) {
            return Ok(choice);
        }
        let view = self.view_of_preemptor(pod, claim);
        let choice = self.choose_with_care(pod, view.as_ref())?;
        match &choice {
            Choice::Bind(_) => return Ok(choice),
            Choice::Preempt(host, victims, why) => {
                // A scheduler need not look at all hosts, or choose the same one twice.
                let stops_nothing = victims.iter().all(|it| self.is_leaving(it, pod));
                let is_confirmed = stops_nothing && *host == claim.host;
                if is_confirmed || self.fits_after_stops(pod, &claim.host, view.as_ref())? {
                    return Ok(Choice::KeepClaim(claim.clone(), why.clone()));
                }
                if stops_nothing {
                    return Ok(choice);
                }
                if claim.is_firm
                    && let Choice::Preempt(own, victims, _) = self.choose_only(pod, &claim.host)?
                {
                    return Ok(Choice::Preempt(own, victims, why.clone()));
                }
            }
            Choice::KeepClaim(..) | Choice::Wait(_) => {}
        }
        match view {
            Some(_) => self.choose_with_care(pod, None),
            None => Ok(choice),
        }
    }

    /// Returns whether `host` would hold `pod` without the runs that are stopping there.
    fn fits_after_stops(
        &mut self,
        pod: &Arc<PodInfo>,
        host: &str,
        view: Option<&Snapshot>,
    ) -> Result<bool, Fault> {
        let now = view.unwrap_or(&self.rooms.cluster);
        let Some(node) = now.node(host) else {
            return Ok(false);
        };
        let mut later = None;
        for run in now.pods(node) {
            if self.is_leaving(&run.uid, pod) {
                let later = later.get_or_insert_with(|| now.fork());
                later.remove_pod(&run.uid, node);
            }
        }
        if later.is_none() {
            return Ok(false);
        }
        let choice = self.choose_with_care(pod, later.as_ref())?;
        Ok(matches!(choice, Choice::Bind(_)))
    }

    /// Returns whether `room` is that of a stopping run for which `pod` may wait.
    pub(super) fn is_leaving(&self, room: &PodUid, pod: &PodInfo) -> bool {
        self.rooms.get(room).is_some_and(|room| {
            matches!(room.usage, Use::Stopping(_)) && room.pod.priority < pod.priority
        })
    }

    /// Returns the cluster as a preemptor sees it, if that differs. Room is on its way for the
    /// preemptor, so it does not risk a run as the trial of another host.
    pub(super) fn view_of_preemptor(&self, pod: &PodInfo, claim: &Claim) -> Option<Snapshot> {
        let mut view = None;
        let rivals = self.claims.on(&claim.host).map(|(uid, _)| uid);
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
            claim.is_firm
                && other.priority == pod.priority
                && (!other.is_firm || age(rival) > age(&pod.uid))
        })
    }

    /// Lets `pod` keep its `claim` without asking the scheduler, if a like preemptor ahead of it has
    /// just had to. Each victim that stops wakes all preemptors of its host, and few can win. A
    /// claim that has lost its room thus lasts until the one ahead of it has ended.
    fn repeat_wait(&self, pod: &PodInfo, claim: &Claim) -> Option<Choice> {
        let (earlier, why) = self.claims.last_waits.get(&claim.host)?;
        let must_wait = !claim.is_handed_over
            && !self.is_behind(earlier, pod, claim)
            && self.backlog.is_no_easier(&pod.uid, earlier);
        must_wait.then(|| Choice::KeepClaim(claim.clone(), why.clone()))
    }

    /// Gives `pod` a new claim. Returns the write that unbinds its `victims`.
    ///
    /// The claim is firm if it stops a run, if `pod` `has_collected_room`, or if its last firm claim
    /// was on this host.
    pub(super) fn claim(
        &mut self,
        pod: &Arc<PodInfo>,
        host: String,
        victims: &[PodUid],
        has_collected_room: bool,
    ) -> Result<Option<Write<W>>, Fault> {
        let mut unbound = vec![];
        let mut may_fit_now = false;
        let mut bytes = 0;
        for victim in victims {
            // The rest follow with its next attempt.
            if unbound.len() >= MAX_VICTIMS || bytes >= MAX_VICTIM_BYTES {
                break;
            }
            let Some(room) = self.rooms.get(victim) else {
                continue;
            };
            let owner = room.owner.clone();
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

        let promise = self.claims.promises().get(&pod.uid);
        let is_promised = promise.is_some_and(|it| it.host == host);
        let claim = Claim {
            host: host.clone(),
            priority: pod.priority,
            created: self.known[&pod.uid].record.kv.created,
            is_firm: !unbound.is_empty() || has_collected_room || is_promised,
            is_handed_over: false,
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
        why: Rejection,
    ) -> Result<Option<Write<W>>, Fault> {
        let wait = (pod.uid.clone(), why);
        self.claims.last_waits.insert(claim.host.clone(), wait);
        let reason = reason(&claim.host);
        self.hold(pod, claim)?;
        Ok(self.explain(&pod.uid, &[reason]))
    }

    /// Gives `pod` a claim, which may have been made for another workload or before an update.
    pub(super) fn hold(&mut self, pod: &Arc<PodInfo>, claim: Claim) -> Result<(), Fault> {
        self.rooms.reserve(pod, Use::Claimed, &claim.host)?;
        let claim = Claim {
            priority: pod.priority,
            created: self.known[&pod.uid].record.kv.created,
            ..claim
        };
        self.claims.insert(pod.uid.clone(), claim);
        Ok(())
    }
}

fn reason(host: &str) -> String {
    format!("waiting for other work to stop on {host}")
}
