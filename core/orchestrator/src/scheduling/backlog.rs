//! The workloads that wait for a host, by priority, then by their queue's share, and then by age.
//!
//! kube-scheduler's queue orders pods by their last attempt, so a steady supply of new ones starves
//! the old. Here a refusal costs no place. The age is a revision, which all leaders agree on.
//!
//! Refused workloads that differ only in name and requests form a line. An event wakes its front.
//! Each one that is placed wakes the next, and each one that is refused wakes the next for which a
//! host has a gap. So freed room costs the same number of attempts behind any length. A scheduler
//! may decide by name or overcommit, so sweeps try the rest too, at a bounded rate.
//!
//! A line has a lane for each queue, and its front is that of the lane whose turn it is. So an event
//! costs the same number of attempts with any number of queues. A gang waits as its first member.
//!
//! Preemptors that wait for their victims have lines of their own. Otherwise an event would have to
//! pass through all of them to reach the first workload that has yet to find any.
//!
//! Selectors may be unique to each workload. Those beyond the first few wait in the module `pool`.

mod line;
mod pool;
mod reach;
mod turns;

use super::{
    affinity,
    queues::{QueueId, Queues, Rank},
    rooms::Rooms,
};
use crate::panics::guarded;
use line::{Lane, Line, fits};
use luthier_env::{Backoff, HashMap, MonotonicTime};
use luthier_sched::{Event, LabelMap, PodInfo, PodUid, Rejection, Resources, Scheduler, Snapshot};
use luthier_store::Revision;
use pool::Pools;
use reach::Reach;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};
use turns::Ready;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The time after which a sweep tries a refused workload although no event seemed to help.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The number of workloads of one line that an event wakes.
const FRONT: usize = 8;
/// The time from an event until the workloads behind the fronts are tried, and between sweeps.
const SWEEP_DELAY: Duration = Duration::from_secs(10);
const MAX_SWEEP_WORKLOADS: usize = 1024;
/// The number of lines from which only constraints open another. A label may be unique to each
/// workload, and an event visits every line that is not pinned to other hosts.
const MAX_EXACT_LINES: usize = 32;

/// Each workload is ready, backing off, resting, or in an attempt.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) queues: Queues,
    all: HashMap<PodUid, Waiting>,
    ready: Ready,
    /// The workload of each queue that was last refused only for lack of room, and has no claim.
    crowded_out: BTreeMap<QueueId, PodUid>,
    backing_off: BTreeSet<(MonotonicTime, PodUid)>,
    /// The workloads that wait for an event or a sweep.
    resting: BTreeSet<(MonotonicTime, PodUid)>,
    /// The workloads whose last attempt was refused, by their shape. They stay while they are ready,
    /// so that a burst of events wakes the same front.
    lines: BTreeMap<u64, Line>,
    reach: Reach,
    pools: Pools,
    sweep_at: Option<MonotonicTime>,
    /// An event may have passed over the resting workloads that are due by this time.
    passed_over: MonotonicTime,
    /// Whether an event has passed over a workload since the last `pop`.
    needs_sweep: bool,
}

struct Waiting {
    pod: Arc<PodInfo>,
    created: Revision,
    queue: QueueId,
    kind: Kind,
    /// The hash of the hosts that it avoids, or of what its kind adds.
    extras: u64,
    /// The hash of its constraints, from its first refusal.
    shape: Option<u64>,
    /// Whether its last attempt has claimed the room of victims.
    has_claim: bool,
    /// Whether its last refusal has put it in the pool of its priority, instead of its own line.
    is_pooled: bool,
    /// The last refusal, if it was then at the front of its line. It has bits for every host.
    rejection: Option<Box<Rejection>>,
    backoff: Duration,
    due: MonotonicTime,
}

enum Kind {
    Single,
    /// It is the first of these members.
    Gang(Box<[Arc<PodInfo>]>),
    /// It is bound to this host.
    Resize(Box<str>),
}

impl Waiting {
    /// Returns the members of its gang, or none.
    fn gang(&self) -> &[Arc<PodInfo>] {
        match &self.kind {
            Kind::Gang(members) => members,
            Kind::Single | Kind::Resize(_) => &[],
        }
    }

    fn rank(&self) -> Rank {
        (
            Reverse(self.pod.priority),
            self.created,
            self.pod.uid.clone(),
        )
    }

    /// Returns the key of its line.
    fn line(&self) -> Option<u64> {
        if self.is_pooled {
            return Some(pool::key(self.pod.priority));
        }
        self.shape.map(|shape| shape ^ u64::from(self.has_claim))
    }

    /// Returns the pods that are placed with it, and itself.
    fn pods(&self) -> &[Arc<PodInfo>] {
        match self.gang() {
            [] => std::slice::from_ref(&self.pod),
            members => members,
        }
    }

    /// Returns the length of the front of its lane. An attempt costs more for a gang.
    fn front(&self) -> usize {
        if self.gang().is_empty() { FRONT } else { 1 }
    }

    fn may_gain_from(&self, event: &Event, scheduler: &dyn Scheduler) -> bool {
        // A rejection does not tell which member it is for.
        if !self.gang().is_empty() {
            let needs_company = self
                .gang()
                .iter()
                .any(|pod| !(pod.near.is_empty() && pod.spread.is_empty()));
            return needs_company || !matches!(event, Event::PodPlaced(_));
        }
        // The scheduler has no hints for the hosts that it did not see.
        let is_its_own = |why: &Rejection| why.plugins().all(|name| name != affinity::PLUGIN);
        let why = self.rejection.as_deref();
        let why = why.filter(|why| has_cause(why) && is_its_own(why));
        why.is_none_or(|why| {
            guarded("may_help", || scheduler.may_help(&self.pod, why, event)).unwrap_or(true)
        })
    }

    /// Hashes what placement depends on, apart from the name and the amounts. A collision only
    /// delays work until a sweep.
    fn choose_shape(&self, lines: &BTreeMap<u64, Line>) -> u64 {
        let shape = |pod: &PodInfo, extras| hash((format!("{pod:?}"), extras));
        let mut pod = PodInfo::clone(&self.pod)
            .with_uid("")
            .with_requests(Resources::default());
        pod.name = Arc::default();
        pod.requests.others.extend(
            self.pod
                .requests
                .others
                .keys()
                .map(|name| (name.clone(), 0)),
        );

        let exact = shape(&pod, self.extras);
        if lines.len() < MAX_EXACT_LINES || lines.contains_key(&exact) {
            return exact;
        }
        pod.labels = LabelMap::default();
        pod.annotations = LabelMap::default();
        pod.images.clear();
        pod.preferred.clear();
        pod.started = None;
        let extras = match self.gang() {
            [] => self.extras,
            members => hash(members.len()),
        };
        shape(&pod.with_priority(0), extras)
    }
}

impl Backlog {
    /// Adds or replaces a workload, which is then ready.
    pub(super) fn put(&mut self, pod: Arc<PodInfo>, created: Revision, avoided: &[String]) {
        self.insert(pod, created, Kind::Single, hash(avoided));
    }

    /// Adds or replaces a workload that waits for other room on its own `host`. Its refusal says
    /// nothing about others, so it gets a line of its own.
    pub(super) fn put_resize(&mut self, pod: Arc<PodInfo>, created: Revision, host: &str) {
        let extras = hash(&pod.uid.0);
        self.insert(pod, created, Kind::Resize(host.into()), extras);
    }

    /// Adds or replaces the first of `members`, which then stands for all.
    pub(super) fn put_gang(&mut self, members: Vec<Arc<PodInfo>>, created: Revision) {
        let requests = Vec::from_iter(members.iter().map(|pod| &pod.requests));
        let extras = hash(format!("{requests:?}"));
        self.insert(
            members[0].clone(),
            created,
            Kind::Gang(members.into()),
            extras,
        );
    }

    fn insert(&mut self, pod: Arc<PodInfo>, created: Revision, kind: Kind, extras: u64) {
        self.remove(&pod.uid);
        let waiting = Waiting {
            queue: self.queues.of(&pod.uid),
            pod,
            created,
            kind,
            extras,
            shape: None,
            has_claim: false,
            is_pooled: false,
            rejection: None,
            backoff: Duration::ZERO,
            due: MonotonicTime::default(),
        };
        self.ready.insert(waiting.queue, waiting.rank());
        self.all.insert(waiting.pod.uid.clone(), waiting);
    }

    pub(super) fn remove(&mut self, uid: &PodUid) {
        let Some(waiting) = self.all.get(uid) else {
            return;
        };
        self.queues.unblock(waiting.queue, uid);
        if self.ready.contains(waiting.queue, &waiting.rank()) {
            self.wake_next(uid);
        }
        self.withdraw(uid);
        self.all.remove(uid);
    }

    /// Returns the members of the gang for which `uid` stands, or none.
    pub(super) fn gang(&self, uid: &PodUid) -> &[Arc<PodInfo>] {
        self.all.get(uid).map_or(&[], Waiting::gang)
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Arc<PodInfo>> {
        self.all.get(uid).map(|waiting| &waiting.pod)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns whether `uid` has the constraints of `other`, and requests at least as much.
    pub(super) fn is_no_easier(&self, uid: &PodUid, other: &PodUid) -> bool {
        let both = self.all.get(uid).zip(self.all.get(other));
        both.is_some_and(|(own, other)| {
            own.shape.is_some()
                && own.shape == other.shape
                && own.pod.priority <= other.pod.priority
                && fits(&other.pod.requests, &own.pod.requests)
        })
    }

    /// Begins the next attempt, which ends with `remove`, `refused`, `failed`, `shelve` or `defer`.
    pub(super) fn pop(&mut self, now: MonotonicTime, rooms: &Rooms) -> Option<Arc<PodInfo>> {
        if self.next_sweep().is_some_and(|due| due <= now) {
            self.sweep(now);
        }
        if std::mem::take(&mut self.needs_sweep) {
            self.passed_over = now + RETRY_INTERVAL;
            self.sweep_at.get_or_insert(now + SWEEP_DELAY);
        }
        while let Some((_, uid)) = self.backing_off.first().filter(|(due, _)| *due <= now) {
            self.wake(&uid.clone());
        }
        self.wake_loosened();
        self.fill_openings(rooms);

        let (_, _, uid) = self.ready.first(&self.queues)?.clone();
        self.withdraw(&uid);
        self.get(&uid).cloned()
    }

    /// Parks a workload until an event may help it. Returns whether the reason may be new.
    pub(super) fn refused(
        &mut self,
        now: MonotonicTime,
        uid: &PodUid,
        why: &Rejection,
        has_claim: bool,
        cluster: &Snapshot,
    ) -> bool {
        self.withdraw(uid);
        if !has_claim && self.all.get(uid).is_some_and(|it| it.has_claim) {
            // It leaves a line whose others may gain from the event that has woken it.
            self.wake_next(uid);
        }
        let Some(waiting) = self.all.get_mut(uid) else {
            return false;
        };
        let shape = waiting
            .shape
            .unwrap_or_else(|| waiting.choose_shape(&self.lines));
        waiting.shape = Some(shape);
        waiting.has_claim = has_claim;
        waiting.is_pooled = !has_claim
            && matches!(waiting.kind, Kind::Single)
            && !self.lines.contains_key(&shape)
            && self.reach.is_crowded(&waiting.pod, why, cluster);
        let key = waiting.line().unwrap_or(shape);
        match &waiting.kind {
            _ if waiting.is_pooled => self.pools.add(waiting.pod.priority),
            Kind::Single => self.reach.refused(key, &waiting.pod, why, cluster),
            Kind::Gang(_) => self.reach.widen(key),
            Kind::Resize(host) => self.reach.confine(key, host),
        }
        if !has_claim && !self.queues.is_empty() && !why.resolvable_nodes().is_empty() {
            self.crowded_out.insert(waiting.queue, uid.clone());
        } else if self.crowded_out.get(&waiting.queue) == Some(uid) {
            self.crowded_out.remove(&waiting.queue);
        }
        let line = self
            .lines
            .entry(key)
            .or_insert_with(|| Line::new(&waiting.pod.requests));
        line.insert(waiting.queue, waiting.rank(), waiting.pod.clone());

        let is_new = waiting.rejection.as_deref() != Some(why);
        let lane = line.lane(waiting.queue).into_iter().flat_map(Lane::iter);
        let is_in_front = lane.take(FRONT).any(|(_, _, own)| own == uid);
        waiting.rejection = is_in_front.then(|| Box::new(why.clone()));

        if !has_cause(why) && (is_in_front || self.backing_off.len() < MAX_SWEEP_WORKLOADS) {
            self.back_off(now, uid);
        } else {
            waiting.backoff = Duration::ZERO;
            waiting.due = now + RETRY_INTERVAL;
            self.resting.insert((waiting.due, uid.clone()));
        }
        is_new
    }

    /// Parks a workload that no event can help, outside the lines.
    pub(super) fn shelve(&mut self, now: MonotonicTime, uid: &PodUid) {
        self.withdraw(uid);
        if let Some(waiting) = self.all.get_mut(uid) {
            waiting.due = now + RETRY_INTERVAL;
            self.resting.insert((waiting.due, uid.clone()));
        }
    }

    /// Makes a workload ready again without an attempt.
    pub(super) fn defer(&mut self, uid: &PodUid) {
        if let Some(waiting) = self.all.get(uid) {
            self.ready.insert(waiting.queue, waiting.rank());
        }
    }

    /// Parks a workload for a backoff, whatever happens.
    pub(super) fn failed(&mut self, now: MonotonicTime, uid: &PodUid) {
        self.withdraw(uid);
        if let Some(waiting) = self.all.get_mut(uid) {
            waiting.rejection = None;
        }
        self.back_off(now, uid);
        self.wake_next(uid);
    }

    pub(super) fn wake(&mut self, uid: &PodUid) {
        let Some(waiting) = self.all.get(uid) else {
            return;
        };
        let timer = (waiting.due, uid.clone());
        if self.resting.remove(&timer) || self.backing_off.remove(&timer) {
            self.ready.insert(waiting.queue, waiting.rank());
        }
    }

    /// Wakes a workload, whose next refusal then counts as new.
    pub(super) fn reconsider(&mut self, uid: &PodUid) {
        if let Some(waiting) = self.all.get_mut(uid) {
            waiting.rejection = None;
        }
        self.wake(uid);
    }

    /// Wakes the front of each lane. A sweep follows for the rest.
    pub(super) fn wake_fronts(&mut self) {
        let mut fronts = vec![];
        for (_, lane) in self.lines.values().flat_map(Line::lanes) {
            fronts.extend(lane.iter().take(FRONT).map(|(_, _, uid)| uid.clone()));
            self.needs_sweep |= lane.iter().nth(FRONT).is_some();
        }
        fronts.iter().for_each(|uid| self.wake(uid));
    }

    /// Wakes the workload behind `uid` in its lane, and the first of the next other lane.
    pub(super) fn wake_next(&mut self, uid: &PodUid) {
        let waiting = self.all.get(uid);
        let next = waiting.and_then(|it| {
            self.lines
                .get(&it.line()?)?
                .lane(it.queue)?
                .next(&it.rank())
        });
        if let Some((_, _, next)) = next.cloned() {
            self.wake(&next);
        }
        self.wake_other_lane(uid);
    }

    /// Wakes the first workload behind `uid` that may fit although `uid` was refused.
    pub(super) fn wake_next_fitting(&mut self, uid: &PodUid, rooms: &Rooms) {
        if let Some((_, _, next)) = self.next_fitting(uid, rooms) {
            self.wake(&next);
        }
    }

    /// Wakes the refused workloads that `event`, which has happened on `host`, may help.
    pub(super) fn event(&mut self, event: &Event, host: &str, scheduler: &dyn Scheduler) {
        if let Event::NodeAdded(new) | Event::NodeChanged { new, .. } = event {
            self.reach.add_host(new);
        }
        let concerned = match event {
            Event::PodPlaced(_) => self.reach.lines_on(host),
            // Its anti-affinity may have kept a preemptor from another host.
            Event::PodRemoved(old) | Event::PodResized { old, .. } if old.apart.is_empty() => {
                self.reach.lines_on(host)
            }
            _ => self.reach.lines(),
        };

        let may_add_room = !matches!(event, Event::PodPlaced(_));
        if may_add_room {
            self.open(host);
        }
        let mut helped = vec![];
        for key in concerned {
            let Some(line) = self.lines.get_mut(&key) else {
                continue;
            };
            line.reopen_gaps();
            let line = &self.lines[&key];
            let Some(lane) = self.next_lane(line, None) else {
                // A limit may admit one behind the first, whose stopping run counts already.
                self.needs_sweep |= may_add_room;
                continue;
            };
            let length = self.all[&lane.first().2].front();
            let front = lane.iter().take(length).map(|(_, _, uid)| uid);
            helped.extend(
                front
                    .filter(|uid| self.all[*uid].may_gain_from(event, scheduler))
                    .cloned(),
            );

            let behind = lane.iter().nth(length);
            let has_more = behind.is_some() || line.lanes().len() > 1;
            // The hints for the front do not hold for smaller requests.
            if has_more && may_add_room && !line.is_uniform() {
                helped.push(behind.unwrap_or(lane.first()).2.clone());
            }
            self.needs_sweep |= has_more;
        }
        helped.iter().for_each(|uid| self.wake(uid));
    }

    pub(super) fn next_due(&self) -> Option<MonotonicTime> {
        let backoff = self.backing_off.first().map(|(due, _)| *due);
        backoff.into_iter().chain(self.next_sweep()).min()
    }

    fn next_fitting(&mut self, uid: &PodUid, rooms: &Rooms) -> Option<Rank> {
        let waiting = self.all.get(uid)?;
        let line = self.lines.get_mut(&waiting.line()?)?;
        let rank = waiting.rank();
        // A successor that is ready continues the search after its own attempt.
        let next = line.lane(waiting.queue).and_then(|lane| lane.next(&rank));
        let is_last = next.is_none() && line.lanes().len() == 1;
        if line.is_uniform()
            || is_last
            || next.is_some_and(|it| self.ready.contains(waiting.queue, it))
        {
            return None;
        }

        let gaps = rooms.gaps(&waiting.pod);
        let firsts = line.next_fitting((waiting.queue, &rank), &waiting.pod.requests, &gaps);
        let firsts = firsts.iter().map(|(queue, rank)| (*queue, rank));
        self.first_admitted(firsts).map(|(_, rank)| rank.clone())
    }

    fn next_sweep(&self) -> Option<MonotonicTime> {
        self.sweep_at
            .or_else(|| self.resting.first().map(|(due, _)| *due))
    }

    /// Wakes the workloads that have rested longest.
    fn sweep(&mut self, now: MonotonicTime) {
        let horizon = now.max(self.passed_over);
        let due = self.resting.iter().take_while(|(due, _)| *due <= horizon);
        let due = Vec::from_iter(due.take(MAX_SWEEP_WORKLOADS).map(|(_, uid)| uid.clone()));
        self.sweep_at = (!due.is_empty()).then(|| now + SWEEP_DELAY);
        due.iter().for_each(|uid| self.wake(uid));
    }

    fn back_off(&mut self, now: MonotonicTime, uid: &PodUid) {
        if let Some(waiting) = self.all.get_mut(uid) {
            waiting.backoff = BACKOFF.after(Some(waiting.backoff));
            waiting.due = now + waiting.backoff;
            self.backing_off.insert((waiting.due, uid.clone()));
        }
    }

    /// Takes a workload out of its line and its queue.
    fn withdraw(&mut self, uid: &PodUid) {
        let Some(waiting) = self.all.get(uid) else {
            return;
        };
        let rank = waiting.rank();
        if let Some(key) = waiting.line()
            && let Some(line) = self.lines.get_mut(&key)
        {
            line.remove(waiting.queue, &rank);
            if line.is_empty() {
                self.lines.remove(&key);
                self.reach.remove(key);
                self.pools.remove(key);
            }
        }
        self.pools.left(uid);

        let timer = (waiting.due, uid.clone());
        self.resting.remove(&timer);
        self.backing_off.remove(&timer);
        self.ready.remove(waiting.queue, &rank);
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns whether a plugin has refused, and so can judge which events help.
fn has_cause(why: &Rejection) -> bool {
    why.plugins().next().is_some()
}
