//! The shares and the limits of queues.
//!
//! A share is the dominant one of Ghodsi et al., "Dominant Resource Fairness" (2011), divided by the
//! weight, as in Kueue's fair sharing between queues without nominal quotas.
//! Priority goes before it. Otherwise the room that a preemptor
//! frees would go to another queue, and be preempted again.

use super::rooms::{Charge, add, cover};
use luthier_env::HashMap;
use luthier_sched::{PodInfo, PodUid, Resources};
use luthier_store::Revision;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

const DEFAULT_QUEUE: &str = "default";

/// The position of a waiting workload in its queue.
pub(super) type Rank = (Reverse<i32>, Revision, PodUid);

/// The settings of one queue.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct QueueRule {
    pub(crate) weight: u32,
    /// By the name of the resource.
    pub(crate) limits: BTreeMap<String, i64>,
}

/// The declared queues, by name.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct QueueRules(pub(crate) BTreeMap<String, QueueRule>);

/// The reason why a queue does not let a workload have room.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Obstacle {
    Undeclared(String),
    /// The queue, and the resource whose limit the workload exceeds alone.
    TooLarge(String, String),
    /// The queue, and the resource of which too little is left.
    Full(String, String),
}

/// The index of a queue. The default queue has the first.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId(usize);

/// The use of all queues. Without declared ones, it counts nothing.
#[derive(Default)]
pub(super) struct Queues {
    rules: QueueRules,
    /// The default queue, and then the others in the order of their names.
    all: Vec<Queue>,
    ids: BTreeMap<String, QueueId>,
    members: HashMap<PodUid, Member>,
    capacity: Resources,
    /// The queues with limits that have changed since they were last checked.
    changed: BTreeSet<QueueId>,
}

struct Queue {
    name: String,
    rule: QueueRule,
    used: Resources,
    /// The amounts that were used, and that were kept, when it was last checked.
    checked: [Resources; 2],
    /// The bits of a float that is not negative, which have its order.
    share: u64,
    /// The first workload that waits for a limit, and the amounts that are kept for it.
    blocked: Option<(Rank, Resources)>,
}

#[derive(Default)]
struct Member {
    queue: QueueId,
    /// The requests of each of its rooms.
    rooms: Vec<(PodUid, Resources)>,
    /// The largest request of any, for each resource.
    charge: Resources,
}

impl Default for QueueRule {
    fn default() -> Self {
        Self {
            weight: 1,
            limits: BTreeMap::new(),
        }
    }
}

impl QueueRules {
    /// Returns the queue of a workload that has `named` one, or else has this `scope`.
    pub(crate) fn name_for<'a>(
        &self,
        named: Option<&'a str>,
        scope: Option<&'a str>,
    ) -> Result<&'a str, Obstacle> {
        let is_declared = |name: &&str| self.0.contains_key(*name);
        match named {
            Some(name) if name == DEFAULT_QUEUE || is_declared(&name) => Ok(name),
            Some(name) => Err(Obstacle::Undeclared(name.to_owned())),
            None => Ok(scope.filter(is_declared).unwrap_or(DEFAULT_QUEUE)),
        }
    }
}

impl Queues {
    #[cfg(feature = "fleet")]
    pub(super) fn new(rules: QueueRules) -> Self {
        let mut queues = Self::default();
        if rules.0.is_empty() {
            return queues;
        }
        let others = rules.0.keys().filter(|name| *name != DEFAULT_QUEUE);
        for name in [DEFAULT_QUEUE]
            .into_iter()
            .chain(others.map(String::as_str))
        {
            queues
                .ids
                .insert(name.to_owned(), QueueId(queues.all.len()));
            queues.all.push(Queue {
                name: name.to_owned(),
                rule: rules.0.get(name).cloned().unwrap_or_default(),
                used: Resources::default(),
                checked: Default::default(),
                share: 0,
                blocked: None,
            });
        }
        Self { rules, ..queues }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Puts a workload into its queue, which is the default one after an error.
    pub(super) fn assign(
        &mut self,
        uid: &PodUid,
        named: Option<&str>,
        scope: Option<&str>,
    ) -> Result<(), Obstacle> {
        let name = self.rules.name_for(named, scope);
        if self.is_empty() {
            return name.map(drop);
        }
        let queue = name
            .as_ref()
            .map_or(QueueId::default(), |name| self.ids[*name]);
        let member = self.members.entry(uid.clone()).or_default();
        let former = std::mem::replace(&mut member.queue, queue);
        if former != queue {
            let charge = member.charge.clone();
            self.count(former, &charge, &Resources::default());
            self.count(queue, &Resources::default(), &charge);
        }
        name.map(drop)
    }

    /// Forgets a workload that has no room.
    pub(super) fn forget(&mut self, uid: &PodUid) {
        self.members.remove(uid);
    }

    pub(super) fn of(&self, uid: &PodUid) -> QueueId {
        self.members
            .get(uid)
            .map_or_else(QueueId::default, |it| it.queue)
    }

    pub(super) fn charge(&mut self, change: Charge) {
        let Some(member) = self.members.get_mut(&change.owner) else {
            return;
        };
        member.rooms.retain(|(room, _)| *room != change.room);
        member
            .rooms
            .extend(change.requests.map(|it| (change.room, it)));

        let mut charge = Resources::default();
        for (_, requests) in &member.rooms {
            cover(&mut charge, requests);
            charge.pods = 1;
        }
        let former = std::mem::replace(&mut member.charge, charge.clone());
        let queue = member.queue;
        if former != charge {
            self.count(queue, &former, &charge);
        }
    }

    /// Replaces the capacity of one host.
    pub(super) fn set_capacity(&mut self, old: Option<&Resources>, new: Option<&Resources>) {
        for (amounts, sign) in [(old, -1), (new, 1)] {
            if let Some(amounts) = amounts {
                add_with_count(&mut self.capacity, amounts, sign);
            }
        }
        for queue in &mut self.all {
            queue.update_share(&self.capacity);
        }
    }

    /// Returns the key by which the first workloads of different queues are ordered.
    pub(super) fn order<'a>(
        &self,
        queue: QueueId,
        rank: &'a Rank,
    ) -> (Reverse<i32>, u64, &'a Rank) {
        let share = self.all.get(queue.0).map_or(0, |it| it.share);
        (rank.0, share, rank)
    }

    pub(super) fn has_limit(&self, queue: QueueId) -> bool {
        self.all
            .get(queue.0)
            .is_some_and(|it| !it.rule.limits.is_empty())
    }

    /// Returns the amounts by which rooms for `pods` would raise their queue's use.
    pub(super) fn growth(&self, pods: &[Arc<PodInfo>]) -> Resources {
        let mut growth = Resources::default();
        for pod in pods {
            let mut raised = pod.requests.clone().with_pods(1);
            if let Some(member) = self.members.get(&pod.uid) {
                cover(&mut raised, &member.charge);
                add_with_count(&mut raised, &member.charge, -1);
            }
            add_with_count(&mut growth, &raised, 1);
        }
        growth
    }

    /// Returns the reason why `pods`, which wait at `rank`, may not have room.
    pub(super) fn obstacle(
        &self,
        queue: QueueId,
        rank: &Rank,
        pods: &[Arc<PodInfo>],
    ) -> Option<Obstacle> {
        let queue = self.all.get(queue.0)?;
        let kept = queue.blocked.as_ref().filter(|(first, _)| first < rank);
        let growth = self.growth(pods);
        let mut full = None;
        for (resource, limit) in &queue.rule.limits {
            let each = pods.iter().map(|pod| match resource.as_str() {
                "works" => 1,
                other => amount(&pod.requests, other),
            });
            let requested = each.fold(0, i64::saturating_add);
            let wanted = amount(&growth, resource);
            let kept = kept.map_or(0, |(_, kept)| amount(kept, resource));
            let taken = amount(&queue.used, resource).saturating_add(kept);
            if wanted > 0 && requested > *limit {
                return Some(Obstacle::TooLarge(queue.name.clone(), resource.clone()));
            } else if wanted > 0 && taken.saturating_add(wanted) > *limit {
                full.get_or_insert(resource);
            }
        }
        full.map(|resource| Obstacle::Full(queue.name.clone(), resource.clone()))
    }

    /// Keeps `growth` for the workload at `rank`, if it is the first that waits for a limit or has
    /// reserved room.
    pub(super) fn block(&mut self, queue: QueueId, rank: Rank, growth: Resources) {
        let blocked = &mut self.all[queue.0].blocked;
        if blocked.as_ref().is_none_or(|(first, _)| rank <= *first) {
            *blocked = Some((rank, growth));
            self.changed.insert(queue);
        }
    }

    /// Ends the wait of `uid` for a limit, if it was the first.
    pub(super) fn unblock(&mut self, id: QueueId, uid: &PodUid) {
        let queue = self.all.get_mut(id.0);
        let ended = queue.and_then(|it| it.blocked.take_if(|((_, _, first), _)| first == uid));
        self.changed.extend(ended.map(|_| id));
    }

    /// Returns a queue whose limits hold back less than before, and the first that waits for them.
    /// Only the net change counts, because each attempt of a preemptor frees its claim and takes it.
    pub(super) fn pop_loosened(&mut self) -> Option<(QueueId, Option<PodUid>)> {
        loop {
            let id = self.changed.pop_first()?;
            let queue = &mut self.all[id.0];
            let kept = queue.blocked.as_ref().map(|(_, kept)| kept.clone());
            let taken = [queue.used.clone(), kept.unwrap_or_default()];
            let before = std::mem::replace(&mut queue.checked, taken);
            let has_dropped = |resource: &String| {
                let mut pairs = queue.checked.iter().zip(&before);
                pairs.any(|(now, before)| amount(now, resource) < amount(before, resource))
            };
            if queue.rule.limits.keys().any(has_dropped) {
                let blocked = queue.blocked.as_ref();
                return Some((id, blocked.map(|((_, _, uid), _)| uid.clone())));
            }
        }
    }

    fn count(&mut self, id: QueueId, old: &Resources, new: &Resources) {
        let queue = &mut self.all[id.0];
        add_with_count(&mut queue.used, old, -1);
        add_with_count(&mut queue.used, new, 1);
        queue.update_share(&self.capacity);
        if !queue.rule.limits.is_empty() {
            self.changed.insert(id);
        }
    }
}

impl Queue {
    fn update_share(&mut self, capacity: &Resources) {
        let others = self.used.others.keys().map(|name| &**name);
        let resources = ["cpu", "memory", "storage", "works"]
            .into_iter()
            .chain(others);
        let fractions = resources.map(|resource| match amount(capacity, resource) {
            ..=0 => 0.0,
            all => amount(&self.used, resource).max(0) as f64 / all as f64,
        });
        let dominant = fractions.fold(0.0, f64::max);
        self.share = (dominant / f64::from(self.rule.weight)).to_bits();
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undeclared(queue) => write!(f, "the servers declare no queue {queue:?}"),
            Self::TooLarge(queue, resource) => write!(
                f,
                "it requests more {resource} than the limit of the queue {queue}"
            ),
            Self::Full(queue, resource) => {
                write!(
                    f,
                    "waiting, because the queue {queue} is at its limit of {resource}"
                )
            }
        }
    }
}

impl std::error::Error for Obstacle {}

fn amount(amounts: &Resources, resource: &str) -> i64 {
    match resource {
        "cpu" => amounts.cpu,
        "memory" => amounts.memory,
        "storage" => amounts.ephemeral_storage,
        "works" => amounts.pods,
        other => amounts.others.get(other).copied().unwrap_or(0),
    }
}

fn add_with_count(sum: &mut Resources, amounts: &Resources, sign: i64) {
    add(sum, amounts, sign);
    sum.pods = sum.pods.wrapping_add(amounts.pods.wrapping_mul(sign));
}
