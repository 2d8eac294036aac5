//! The scheduling loop's state machine. It keeps the snapshot and the backlog, and does no I/O.

mod claims;
mod decisions;
mod gangs;
mod labels;
mod preemption;
mod reservations;
mod resizes;
mod restraints;
mod trades;
mod workloads;

pub(crate) use restraints::Restraint;

use super::{
    Fault, Host, SeatGang, Supervisor, Workload,
    backlog::Backlog,
    notes::{Notes, Unsaved},
    overtaking::Overtaking,
    queues::Obstacle,
    rooms::{Room, Rooms, Use},
};
use crate::{Record, panics::guarded};
use claims::Claims;
use gangs::Gangs;
use labels::Labels;
use luthier_core::Delta;
use luthier_env::{HashMap, HashSet, MonotonicTime};
use luthier_sched::{Event, NodeInfo, PodInfo, PodUid, Resources, Scheduler};
use luthier_store::{Revision, Txn};
use reservations::Reserved;
use restraints::Restraints;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The number of writes in one plan, which are sent concurrently. Refusals are not bounded, or a
/// long backlog that is woken often would keep the workloads behind it from being tried.
const MAX_PLAN_WRITES: usize = 64;
/// The delay before a workload whose host is gone is unbound again after a failure.
const UNBIND_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct Planner<W> {
    pub(super) supervisor: Option<Supervisor<W>>,
    pub(super) seat_gang: SeatGang<W>,
    pub(super) overtaking: Overtaking,
    pub(super) unsaved: Unsaved,
    rooms: Rooms,
    backlog: Backlog,
    /// The workloads that take or need room. A pod's UID is the name of its record.
    known: HashMap<PodUid, Known<W>>,
    claims: Claims,
    gangs: Gangs,
    reserved: Option<Reserved>,
    /// Whether a reservation has ended whose timer may still be running.
    is_renewal_due: bool,
    /// Whether the claims of the last leader have yet to be taken over.
    is_resuming: bool,
    restraints: Restraints,
    labels: Labels,
    /// The workloads that are bound to a missing host, each with the time to unbind it.
    orphans: BTreeMap<PodUid, MonotonicTime>,
    /// The revision at which each host was created.
    hosts: BTreeMap<String, Revision>,
    /// The workloads that have a write in the current plan, so that another would conflict.
    written: HashSet<PodUid>,
}

struct Known<W> {
    record: Arc<Record<W>>,
    /// The reason why it has no description.
    fault: Option<Box<Fault>>,
    /// The reason why it has no queue.
    obstacle: Option<Box<Obstacle>>,
    /// The key of the gang in which it waits.
    gang: Option<Arc<str>>,
    /// Whether it waits for other room on the host that it has.
    is_resizing: bool,
    needs_current_host: bool,
    stopping_on: Box<[String]>,
    avoided: Box<[String]>,
    last_failed_on: Option<Box<str>>,
    /// The time before which no host is sought for it to reserve.
    next_search: MonotonicTime,
    /// Whether the last search has found none.
    has_no_prospect: bool,
}

/// The results of some decisions.
pub(super) struct Plan<W> {
    pub(super) writes: Vec<Write<W>>,
    /// The workloads that fit nowhere.
    pub(super) refused: Vec<String>,
    /// The workloads for which the scheduler failed, each with the cause.
    pub(super) errors: Vec<(String, Fault)>,
    /// Whether it ended only because its time was up.
    pub(super) is_interrupted: bool,
}

/// Changes of workloads that are applied together or not at all.
pub(super) struct Write<W> {
    /// The current records and their new values: first the subject, then its victims or its gang.
    pub(super) updates: Vec<(Arc<Record<W>>, W)>,
    /// A host and the revision at which it must have been created, or 0 if it must not exist.
    pub(super) host: Option<(String, Revision)>,
    /// Each pod that the write binds, with the room that was taken for it and its host.
    reserved: Vec<(Arc<PodInfo>, Use, String)>,
}

impl<W> Write<W> {
    pub(super) fn name(&self) -> &str {
        self.updates[0].0.name()
    }
}

impl<W: Workload> Planner<W> {
    pub(super) fn new(scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            supervisor: None,
            seat_gang: |_| {},
            overtaking: Overtaking::unlimited(),
            unsaved: Unsaved::default(),
            rooms: Rooms::new(scheduler),
            backlog: Backlog::default(),
            known: HashMap::default(),
            claims: Claims::new(BTreeMap::new()),
            gangs: Gangs::default(),
            reserved: None,
            is_renewal_due: false,
            is_resuming: false,
            restraints: Restraints::default(),
            labels: Labels::default(),
            orphans: BTreeMap::new(),
            hosts: BTreeMap::new(),
            written: HashSet::default(),
        }
    }

    /// Declares the queues. It must precede all changes.
    #[cfg(feature = "fleet")]
    pub(super) fn set_queues(&mut self, rules: super::QueueRules) {
        self.backlog.queues = super::queues::Queues::new(rules);
        self.rooms.charges = (!self.backlog.queues.is_empty()).then(Vec::new);
    }

    /// Continues where the last leader has ended. It must precede all changes.
    pub(super) fn resume(&mut self, now: MonotonicTime, notes: Notes) {
        self.overtaking.resume(now, notes.timers);
        self.rooms.set_lasting(self.overtaking.lasting());
        self.labels = Labels::resume(notes.labels);
        self.claims = Claims::new(notes.claims);
        self.is_renewal_due = true;
        self.is_resuming = true;
    }

    /// Does what needs all changes to be applied, and all writes to be settled.
    pub(super) fn caught_up(&mut self, now: MonotonicTime) {
        self.labels.prune(&self.rooms.cluster, &mut self.unsaved);
        self.tick(now);
        if std::mem::take(&mut self.is_resuming) {
            self.resume_claims();
        }
        self.claims.mark_given_up();
        if std::mem::take(&mut self.is_renewal_due) {
            self.renew_reservation(now);
        }
    }

    /// Returns the write of the notes that is due, with all decisions so far.
    pub(super) fn begin_save(&mut self, now: MonotonicTime) -> Option<Txn> {
        self.claims.note(&mut self.unsaved);
        if let Some(timers) = self.overtaking.take_change() {
            self.unsaved.set_timers(timers);
        }
        self.unsaved.begin_save(now)
    }

    pub(super) fn host_changed<H: Host>(&mut self, now: MonotonicTime, delta: Delta<Record<H>>) {
        let cluster = &mut self.rooms.cluster;
        let info = |name: &str| cluster.info(cluster.node(name)?).cloned();
        let (record, event) = match delta {
            Delta::Upsert { new: record, .. } => {
                let old = info(record.name());
                let new = self.restraints.view(Arc::new(describe_host(&record)));
                self.hosts
                    .insert(record.name().to_owned(), record.kv.created);
                if old.as_ref() == Some(&new) {
                    return;
                }
                if self.supervisor.is_some() {
                    self.labels.host_seen(&new, &mut self.unsaved);
                }
                let capacity = old.as_ref().map(|old| &old.allocatable);
                self.backlog
                    .queues
                    .set_capacity(capacity, Some(&new.allocatable));
                let node = cluster.set_node(new.clone());
                if !self.orphans.is_empty() {
                    for pod in cluster.pods(node) {
                        self.orphans.remove(&pod.uid);
                    }
                }
                match old {
                    Some(old) => (record, Event::NodeChanged { old, new }),
                    None => (record, Event::NodeAdded(new)),
                }
            }
            Delta::Delete(record) => {
                let Some(old) = info(record.name()) else {
                    return;
                };
                self.backlog
                    .queues
                    .set_capacity(Some(&old.allocatable), None);
                self.hosts.remove(record.name());
                self.labels.host_gone(record.name());
                self.restraints.host_gone(record.name());
                self.end_claims(record.name());
                let cluster = &mut self.rooms.cluster;
                let node = cluster.remove_node(record.name());
                if self.supervisor.is_none() {
                    let pods = node.iter().flat_map(|node| cluster.pods(*node));
                    self.orphans.extend(pods.map(|pod| (pod.uid.clone(), now)));
                }
                (record, Event::NodeRemoved(old))
            }
            _ => return,
        };
        self.review_kept_room(record.name());
        self.notify(&event, record.name());
        if self.restraints.closes_any() {
            // This may have been the last open host that could hold them.
            self.backlog.wake_fronts();
        }
    }

    /// Makes the reservation and the preemptors of a host that has changed choose again.
    fn review_kept_room(&mut self, host: &str) {
        if self.reserved.as_ref().is_some_and(|it| it.is_on(host)) {
            self.end_reservation();
        }
        self.reopen_claims(host);
    }

    /// Returns the pod of a workload that has no host, if nothing but room keeps it waiting.
    fn admitted_seeker(&mut self, uid: &PodUid) -> Option<Arc<PodInfo>> {
        self.count_charges();
        let pod = self.backlog.get(uid)?.clone();
        let known = self.known.get(uid)?;
        let lacks_members = known.gang.is_some() && self.backlog.gang(uid).is_empty();
        let is_held = lacks_members || !pod.gates.is_empty() || known.obstacle.is_some();
        let is_seeking = known.record.host().is_none() && !is_held;
        (is_seeking && self.backlog.admit(uid).is_none()).then_some(pod)
    }

    /// Returns whether the workload waits for a host, or is bound to a missing one.
    pub(super) fn needs_host(&self, name: &str) -> bool {
        let uid = PodUid(name.into());
        self.backlog.get(&uid).is_some() || self.orphans.contains_key(&uid)
    }

    /// Makes the next decisions, if any are due. Each write must end with
    /// [`applied`](Self::applied) or [`failed`](Self::failed), and the changes of the applied ones
    /// must be delivered, before the next plan. Only an interrupted plan may be continued at once,
    /// with the number of its `earlier_writes`.
    pub(super) fn plan(
        &mut self,
        now: MonotonicTime,
        earlier_writes: usize,
        is_time_up: impl Fn() -> bool,
    ) -> Option<Plan<W>> {
        let mut plan = Plan {
            writes: self.unbind_orphans(now),
            refused: vec![],
            errors: vec![],
            is_interrupted: false,
        };
        if !plan.writes.is_empty() {
            // They may have a higher priority than the workloads that are pending now.
            return Some(plan);
        }

        if earlier_writes == 0 {
            self.written.clear();
        }
        self.claims.last_waits.clear();
        let mut next = Some(self.pop(now)?);
        while let Some(pod) = next {
            if self.written.contains(&pod.uid) {
                self.backlog.defer(&pod.uid);
                break;
            }
            let former_writes = plan.writes.len();
            self.show_claims_from(pod.priority);
            // Its own claim must not stand in its way.
            let claimed = self.vacate(&Use::Claimed.uid(&pod.uid));
            let holder = self.holder().cloned();
            self.show_reservation_to(&pod);
            let result = guarded("the scheduler", || self.decide(now, &pod, &mut plan));
            if let Err(cause) = result.unwrap_or_else(|panic| Err(panic.into())) {
                self.backlog.failed(now, &pod.uid);
                let explained = guarded("the workload", || {
                    self.explain_all(&pod.uid, &[cause.to_string()])
                });
                plan.writes.extend(explained.unwrap_or_default());
                plan.errors.push((pod.uid.0.to_string(), cause));
            }
            if plan.writes.len() > former_writes {
                self.written.insert(pod.uid.clone());
            }
            if let Some((host, old)) = claimed
                && !self.is_retaken(&old)
            {
                // This may wake workloads that have a write in this plan.
                self.notify(&Event::PodRemoved(old.pod), &host);
                break;
            }

            if let Some(holder) = holder
                && (self.holder() != Some(&holder) || self.rooms.get(&holder).is_some())
            {
                // The end of its reservation has woken others, or will once it is bound.
                break;
            }

            // Victims stay in the snapshot until their changes are delivered.
            let has_victims = plan
                .writes
                .last()
                .is_some_and(|write| write.updates.len() > write.reserved.len().max(1));
            if has_victims || earlier_writes + plan.writes.len() >= MAX_PLAN_WRITES {
                break;
            }
            if is_time_up() {
                plan.is_interrupted = true;
                break;
            }
            next = self.pop(now);
        }
        Some(plan)
    }

    pub(super) fn applied(&mut self, write: &Write<W>) {
        for (pod, _, host) in &write.reserved {
            self.backlog.remove(&pod.uid);
            self.placed(&pod.uid);
            self.wake_lower_claims(pod, host);
            self.notify(&Event::PodPlaced(pod.clone()), host);
        }
    }

    pub(super) fn failed(&mut self, now: MonotonicTime, write: &Write<W>) {
        for (pod, usage, _) in &write.reserved {
            self.release(&usage.uid(&pod.uid));
        }
        self.backlog.failed(now, &PodUid(write.name().into()));
    }

    /// Returns the time until a plan is due without any change, if one ever is.
    pub(super) fn idle(&self, now: MonotonicTime) -> Option<Duration> {
        let due = self
            .orphans
            .values()
            .copied()
            .chain(self.backlog.next_due())
            .chain(self.overtaking.next_tick())
            .chain(self.unsaved.next_due())
            .min()?;
        Some(due.max(now) - now)
    }

    fn unbind_orphans(&mut self, now: MonotonicTime) -> Vec<Write<W>> {
        let mut writes = vec![];
        let due = self.orphans.iter_mut().filter(|(_, due)| **due <= now);
        for (uid, due) in due.take(MAX_PLAN_WRITES) {
            *due = now + UNBIND_RETRY_DELAY;
            if let Some(Known { record, .. }) = self.known.get(uid)
                && let Some(host) = record.host()
            {
                writes.push(Write {
                    updates: vec![with_host(record, None)],
                    host: Some((host.to_owned(), Revision(0))),
                    reserved: vec![],
                });
            }
        }
        writes
    }

    fn dequeue(&mut self, uid: &PodUid) {
        self.backlog.remove(uid);
        self.end_reservation_of(uid);
        self.claims.forget(uid);
        self.release(&Use::Claimed.uid(uid));
    }

    fn occupy(&mut self, pod: &Arc<PodInfo>, usage: Use, host: &str, since: Revision) {
        if let Some(event) = self.rooms.take(pod, usage, host, since) {
            self.notify(&event, host);
        }
    }

    /// Frees a room, and wakes the workloads that may fit as a result.
    fn release(&mut self, uid: &PodUid) {
        if let Some((host, room)) = self.vacate(uid) {
            self.reopen_claims(&host);
            self.notify(&Event::PodRemoved(room.pod), &host);
        }
    }

    /// Frees a room and returns it with its host. It wakes no workload.
    fn vacate(&mut self, uid: &PodUid) -> Option<(String, Room)> {
        let host = self.rooms.host(uid)?.to_owned();
        Some((host, self.rooms.free(uid)?))
    }

    /// Returns whether the owner of a `claim` has that room again after its attempt.
    fn is_retaken(&self, claim: &Room) -> bool {
        let had_host = self.known[&claim.owner].record.host().is_some();
        let bound = self.rooms.get(&claim.owner).filter(|_| !had_host);
        let new = self.rooms.get(&claim.pod.uid).or(bound);
        new.is_some_and(|new| new.node == claim.node && new.pod.requests == claim.pod.requests)
    }

    fn notify(&mut self, event: &Event, host: &str) {
        self.count_charges();
        self.backlog.event(event, host, &*self.rooms.scheduler);

        // Its lane may not be the next, and the others cannot use its room.
        if let Some(reserved) = self.reserved.as_ref().filter(|it| it.is_on(host))
            && !matches!(event, Event::PodPlaced(_))
        {
            self.backlog.wake(&reserved.holder);
        }
    }

    fn pop(&mut self, now: MonotonicTime) -> Option<Arc<PodInfo>> {
        self.count_charges();
        self.backlog.pop(now, &self.rooms)
    }

    /// Brings the queues up to date with the rooms.
    fn count_charges(&mut self) {
        for charge in self.rooms.charges.iter_mut().flat_map(|it| it.drain(..)) {
            self.backlog.queues.charge(charge);
        }
    }
}

fn describe_host<H: Host>(record: &Record<H>) -> NodeInfo {
    let host = record.name();
    let described = guarded("describe", || record.value().describe(NodeInfo::new(host)));
    let mut node = described.unwrap_or_else(|cause| {
        tracing::error!(host, %cause, "the host gets no new workloads");
        NodeInfo::new(host).with_allocatable(Resources::new(0, 0).with_pods(0))
    });
    node.name = host.into();
    node
}

fn with_host<W: Workload>(record: &Arc<Record<W>>, host: Option<String>) -> (Arc<Record<W>>, W) {
    let mut value = record.value().clone();
    value.set_host(host);
    (record.clone(), value)
}
