//! Keeps room on one host for the first overdue workload that could get it there.
//!
//! A gang reserves on as many hosts as it needs. The reservation is a pod in the snapshot for each,
//! which only the workloads behind its holder see. They can still use whatever the holder does not
//! need. The module `overtaking` has the timers.

use super::{Planner, decisions::Choice};
use crate::{
    Workload,
    panics::guarded,
    scheduling::{affinity::selects, notes::ReservedFor, rooms::Use},
};
use luthier_env::MonotonicTime;
use luthier_sched::{Event, LabelMap, NodeId, NodeSet, PodInfo, PodUid, Rejection, Snapshot};
use std::{sync::Arc, time::Duration};

/// The time between two searches of all hosts for one workload. Each takes a step for every run.
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct Reserved {
    pub(super) holder: PodUid,
    /// The host of the holder and of each other member of its gang, with the pod as the workloads
    /// behind it see it.
    rooms: Vec<(String, Arc<PodInfo>)>,
}

impl Reserved {
    pub(super) fn is_on(&self, host: &str) -> bool {
        self.rooms.iter().any(|(own, _)| own == host)
    }

    fn identity(&self) -> ReservedFor {
        ReservedFor {
            holder: self.holder.0.to_string(),
            hosts: self.rooms.iter().map(|(host, _)| host.clone()).collect(),
        }
    }

    fn priority(&self) -> i32 {
        self.rooms[0].1.priority
    }

    /// Returns its hosts for a message.
    fn hosts(&self) -> String {
        let first = &self.rooms[0].0;
        if self.rooms.iter().all(|(host, _)| host == first) {
            first.clone()
        } else {
            format!("{first} and other agents")
        }
    }
}

impl<W: Workload> Planner<W> {
    /// Advances the timers. No write may be unsettled.
    pub(in crate::scheduling) fn tick(&mut self, now: MonotonicTime) {
        let tick = self.overtaking.tick(now, self.backlog.is_empty());
        if tick.has_lapsed {
            self.rooms.set_lasting(self.overtaking.lasting());
            self.end_reservation();
        }
        if tick.has_new_candidates {
            self.backlog.wake_fronts();
        }
    }

    /// Returns the workload that has the reservation.
    pub(super) fn holder(&self) -> Option<&PodUid> {
        self.reserved.as_ref().map(|reserved| &reserved.holder)
    }

    pub(super) fn has_reserved(&self, uid: &PodUid, host: &str) -> bool {
        let reserved = self.reserved.as_ref();
        reserved.is_some_and(|it| it.holder == *uid && it.is_on(host))
    }

    /// Returns the reservation, if the snapshot now shows one.
    pub(super) fn shown_reservation(&self) -> Option<ReservedFor> {
        let reserved = self.reserved.as_ref()?;
        let room = self.rooms.get(&Use::Reserved.uid(&reserved.holder));
        room.map(|_| reserved.identity())
    }

    /// Prepares the snapshot for an attempt of `pod`.
    ///
    /// Of a claim and a reservation of one priority, the earlier holds. A workload sees all rooms
    /// of the reservation or none, since two that each saw a gap for the other would wake each other.
    pub(super) fn show_reservation_to(&mut self, pod: &PodInfo) {
        let Some(reserved) = &self.reserved else {
            return;
        };
        let has_earlier_claim = self.claims.get(&pod.uid).is_some_and(|claim| {
            pod.priority == reserved.priority() && claim.yields_to != Some(reserved.identity())
        });
        let is_ahead = has_earlier_claim || self.backlog.precedes(&pod.uid, &reserved.holder);
        for (host, held) in &reserved.rooms {
            if is_ahead {
                self.rooms.free(&Use::Reserved.uid(&held.uid));
                continue;
            }
            // The holder may never run there, so it must not attract others.
            let mut shown = held.clone();
            if pod.near.iter().any(|term| selects(term, &shown)) {
                Arc::make_mut(&mut shown).labels = LabelMap::default();
            }
            self.rooms
                .take(&shown, Use::Reserved, host, self.rooms.latest);
        }
    }

    /// Gives the reservation to `pod`, which was refused, if it is its turn. Returns the hosts if it
    /// then has it.
    pub(super) fn try_to_reserve(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        why: &Rejection,
    ) -> Option<String> {
        let created = self.known[&pod.uid].record.kv.created;
        if !self.overtaking.refused(created) {
            return None;
        }
        let may_get_room = |uid: &PodUid| self.known.get(uid).is_some_and(|it| !it.has_no_prospect);
        match &self.reserved {
            Some(reserved) if reserved.holder == pod.uid => return Some(reserved.hosts()),
            Some(reserved) if !self.backlog.precedes(&pod.uid, &reserved.holder) => return None,
            _ if !self.backlog.has_turn(&pod.uid, may_get_room) => return None,
            _ => {}
        }
        self.reserve(now, pod, why)
    }

    /// Reserves room again for the workload whose timer is running, perhaps since an earlier term.
    pub(super) fn renew_reservation(&mut self, now: MonotonicTime) {
        let Some((name, created)) = self.overtaking.holder() else {
            return;
        };
        let uid = PodUid(name.into());
        if self.reserved.is_none()
            && let Some(pod) = self.admitted_seeker(&uid)
            && self.known[&uid].record.kv.created == created
        {
            // The holder is due for an attempt, which reports a panic.
            let why = Rejection::default();
            let _ = guarded("the scheduler", || self.reserve(now, &pod, &why));
        }
    }

    /// Gives the reservation to `pod` if any host could hold it. Returns the hosts.
    fn reserve(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        why: &Rejection,
    ) -> Option<String> {
        let created = self.known[&pod.uid].record.kv.created;
        let mut members = self.backlog.gang(&pod.uid).to_vec();
        let hosts = self.find_hosts(now, pod, &members, why);
        self.known.get_mut(&pod.uid)?.has_no_prospect = hosts.is_none();
        let hosts = hosts?;
        if members.is_empty() {
            members.push(pod.clone());
        }
        self.end_reservation();
        let is_waiting = |name: &str| self.backlog.get(&PodUid(name.into())).is_some();
        self.overtaking.reserve(
            (&pod.uid.0, created),
            &hosts[0],
            self.rooms.latest,
            is_waiting,
        );

        // Spread constraints do not count a terminating pod. With the holder's priority, it is no
        // victim for any workload that sees it.
        let shown = members.iter().map(|member| {
            let shown = PodInfo::clone(member).with_priority(pod.priority);
            Arc::new(shown.with_terminating(true))
        });
        let reserved = self.reserved.insert(Reserved {
            holder: pod.uid.clone(),
            rooms: hosts.into_iter().zip(shown).collect(),
        });
        Some(reserved.hosts())
    }

    /// Records that a workload has found room.
    pub(super) fn placed(&mut self, uid: &PodUid) {
        self.overtaking.placed(&uid.0);
        self.end_reservation_of(uid);
    }

    pub(super) fn end_reservation_of(&mut self, uid: &PodUid) {
        if self.holder() == Some(uid) {
            self.end_reservation();
        }
    }

    /// Frees the reserved room. Its timer keeps running, for the holder or the next.
    pub(super) fn end_reservation(&mut self) {
        let Some(Reserved { holder, rooms }) = self.reserved.take() else {
            return;
        };
        self.is_renewal_due = true;
        self.backlog.reconsider(&holder);
        for (host, pod) in rooms {
            self.rooms.free(&Use::Reserved.uid(&pod.uid));
            self.notify(&Event::PodRemoved(pod), &host);
        }
    }

    /// Returns the hosts whose refusal may end with their runs.
    pub(super) fn hosts_that_may_clear(&self, why: &Rejection) -> NodeSet {
        match why.reasons().next() {
            Some(_) => why.resolvable_nodes(),
            None => self.rooms.cluster.nodes().clone(),
        }
    }

    /// Returns a host that would take `pod`, or one for each member of its `gang`, once the runs that
    /// are not lasting have ended.
    fn find_hosts(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        gang: &[Arc<PodInfo>],
        why: &Rejection,
    ) -> Option<Vec<String>> {
        if now < self.known[&pod.uid].next_search {
            return None;
        }
        let rooms = &self.rooms;
        let nodes = self.hosts_that_may_clear(why);
        let nodes = nodes.iter().filter(|node| rooms.could_hold(pod, *node));
        let nodes = Vec::from_iter(nodes);

        // The host that has been emptying comes first, and then the one that lacks least.
        let former = self.overtaking.reserved_host();
        let best = nodes.iter().copied().min_by_key(|node| {
            let is_other = Some(rooms.cluster.name(*node)) != former;
            let runs = rooms.cluster.pods(*node).len();
            (is_other, rooms.shortfall(pod, *node), runs)
        })?;
        let hosts = if gang.is_empty() {
            let host = self.choose_after_runs_end(pod, &[best]);
            let host = host.or_else(|| self.choose_after_runs_end(pod, &nodes));
            host.map(|host| vec![host])
        } else {
            let all = Vec::from_iter(rooms.cluster.nodes().iter());
            let emptied = self.after_runs_end(gang, &all);
            self.choose_gang(gang, Some(&emptied))
                .ok()
                .and_then(Result::ok)
        };
        if hosts.is_none() {
            self.known.get_mut(&pod.uid)?.next_search = now + SEARCH_INTERVAL;
        }
        hosts
    }

    fn choose_after_runs_end(&mut self, pod: &Arc<PodInfo>, nodes: &[NodeId]) -> Option<String> {
        let emptied = self.after_runs_end(std::slice::from_ref(pod), nodes);
        match self.choose(pod, Some(&emptied)) {
            Ok(Choice::Bind(host)) => Some(host),
            _ => None,
        }
    }

    /// Returns the cluster as if `nodes` had only their lasting runs, and those that `pods` must be
    /// near.
    fn after_runs_end(&self, pods: &[Arc<PodInfo>], nodes: &[NodeId]) -> Snapshot {
        let terms = Vec::from_iter(pods.iter().flat_map(|pod| &pod.near));
        let mut emptied = self.rooms.cluster.fork();
        for node in nodes {
            for run in self.rooms.cluster.pods(*node) {
                let is_needed = terms.iter().any(|term| selects(term, run));
                if !is_needed && !self.rooms.is_lasting(&run.uid) {
                    emptied.remove_pod(&run.uid, *node);
                }
            }
        }
        emptied
    }
}
