//! The scheduling loop's state machine. It keeps the snapshot and the queue, and does no I/O.

use super::{Host, Workload};
use crate::Record;
use luthier_core::{Delta, panic_message};
use luthier_env::MonotonicTime;
use luthier_sched::{
    Decision, Event, ExtenderResponse, NodeId, NodeInfo, PodInfo, PodUid, Queue, Rejection,
    Scheduler, Snapshot,
};
use luthier_store::Revision;
use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

/// The number of decisions in one plan, whose writes are sent concurrently.
const MAX_PLAN_DECISIONS: usize = 64;
/// The delay before a workload whose host is gone is unbound again after a failure.
const UNBIND_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval between searches for workloads that have been unschedulable for too long.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Planner<W> {
    scheduler: Box<dyn Scheduler>,
    cluster: Snapshot,
    queue: Queue,
    /// The unfinished workloads. A pod's UID is the name of its record.
    records: BTreeMap<PodUid, Arc<Record<W>>>,
    /// The workloads in the snapshot: those that are bound, or are being bound.
    placed: BTreeMap<PodUid, (Arc<PodInfo>, NodeId)>,
    /// The workloads that may be bound to a missing host, each with the time to unbind it.
    orphans: BTreeMap<PodUid, MonotonicTime>,
    /// The workloads that were tried while there was no host, each with the time it was queued.
    hostless: BTreeMap<PodUid, MonotonicTime>,
    /// The revision at which each host was created.
    hosts: BTreeMap<String, Revision>,
    flushed_at: MonotonicTime,
}

/// The results of some decisions.
pub(super) struct Plan<W> {
    pub(super) writes: Vec<Write<W>>,
    /// The workloads that fit nowhere.
    pub(super) refused: Vec<String>,
    /// The workloads for which the scheduler failed, each with the cause.
    pub(super) errors: Vec<(String, String)>,
}

/// Changes of workloads that are applied together or not at all.
pub(super) struct Write<W> {
    /// The current records and their new values: first the subject, then its victims.
    pub(super) updates: Vec<(Arc<Record<W>>, W)>,
    /// A host and the revision at which it must have been created, or 0 if it must not exist.
    pub(super) host: Option<(String, Revision)>,
    /// The subject's pod, if the write binds it.
    reserved: Option<Arc<PodInfo>>,
}

impl<W> Write<W> {
    pub(super) fn name(&self) -> &str {
        self.updates[0].0.name()
    }
}

impl<W: Workload> Planner<W> {
    pub(super) fn new(scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            scheduler,
            cluster: Snapshot::default(),
            queue: Queue::default(),
            records: BTreeMap::new(),
            placed: BTreeMap::new(),
            orphans: BTreeMap::new(),
            hostless: BTreeMap::new(),
            hosts: BTreeMap::new(),
            flushed_at: MonotonicTime::default(),
        }
    }

    pub(super) fn host_changed<H: Host>(&mut self, now: MonotonicTime, delta: Delta<Record<H>>) {
        let info = |name: &str| self.cluster.info(self.cluster.node(name)?).cloned();
        let event = match delta {
            Delta::Upsert { new: record, .. } => {
                let mut new = record.value().describe(NodeInfo::new(record.name()));
                new.name = record.name().into();
                let (old, new) = (info(record.name()), Arc::new(new));
                self.hosts
                    .insert(record.name().to_owned(), record.kv.created);
                if old.as_ref() == Some(&new) {
                    return;
                }
                self.cluster.set_node(new.clone());
                // The queue would let these sit out a backoff, whatever their priority.
                for (uid, queued_at) in std::mem::take(&mut self.hostless) {
                    if let Some(pod) = self.queue.remove(&uid) {
                        self.queue.put(queued_at, pod, &*self.scheduler);
                    }
                }
                match old {
                    Some(old) => Event::NodeChanged { old, new },
                    None => Event::NodeAdded(new),
                }
            }
            Delta::Delete(record) => {
                let Some(old) = info(record.name()) else {
                    return;
                };
                self.hosts.remove(record.name());
                let node = self.cluster.remove_node(record.name());
                let pods = node.iter().flat_map(|node| self.cluster.pods(*node));
                self.orphans.extend(pods.map(|pod| (pod.uid.clone(), now)));
                Event::NodeRemoved(old)
            }
            _ => return,
        };
        self.queue.event(now, event, &*self.scheduler);
    }

    pub(super) fn workload_changed(&mut self, now: MonotonicTime, delta: Delta<Record<W>>) {
        let record = match delta {
            Delta::Upsert { new, .. } if !new.is_finished() => new,
            Delta::Upsert { new: gone, .. } | Delta::Delete(gone) => {
                let uid = PodUid(gone.name().into());
                self.records.remove(&uid);
                self.hostless.remove(&uid);
                self.orphans.remove(&uid);
                self.queue.remove(&uid);
                return self.release(now, &uid);
            }
            _ => return,
        };
        let pod = record.value().describe(PodInfo::new(record.name()));
        let pod = Arc::new(pod.with_uid(record.name()));
        self.records.insert(pod.uid.clone(), record.clone());
        self.orphans.remove(&pod.uid);
        let Some(host) = record.host() else {
            self.release(now, &pod.uid);
            return self.queue.put(now, pod, &*self.scheduler);
        };
        self.queue.remove(&pod.uid);
        if !self.hosts.contains_key(host) {
            self.orphans.insert(pod.uid.clone(), now);
        }
        let event = match self.placed.get(&pod.uid).cloned() {
            Some((old, node)) if self.cluster.name(node) == host => {
                if old == pod {
                    return;
                }
                self.scheduler.release(&pod.uid, node, &mut self.cluster);
                Event::PodResized {
                    old,
                    new: pod.clone(),
                }
            }
            _ => {
                self.release(now, &pod.uid);
                Event::PodPlaced(pod.clone())
            }
        };
        let node = self.cluster.slot(host);
        self.reserve(&pod, node);
        self.queue.event(now, event, &*self.scheduler);
    }

    /// Returns whether the workload is pending, or bound to a missing host.
    pub(super) fn needs_host(&self, name: &str) -> bool {
        let uid = PodUid(name.into());
        self.queue.state(&uid).is_some() || self.orphans.contains_key(&uid)
    }

    /// Makes the next decisions, if any are due. Each write must end with
    /// [`applied`](Self::applied) or [`failed`](Self::failed), and the changes of the applied ones
    /// must be delivered, before the next plan.
    pub(super) fn plan(&mut self, now: MonotonicTime) -> Option<Plan<W>> {
        let mut plan = Plan {
            writes: self.unbind_orphans(now),
            refused: vec![],
            errors: vec![],
        };
        if !plan.writes.is_empty() {
            // They may have a higher priority than the workloads that are pending now.
            return Some(plan);
        }
        self.queue.flush_backoff(now);
        if now - self.flushed_at >= FLUSH_INTERVAL {
            self.queue.flush_unschedulable(now);
            self.flushed_at = now;
        }
        for decided in 0..MAX_PLAN_DECISIONS {
            let Some(attempt) = self.queue.pop() else {
                return (decided > 0).then_some(plan);
            };
            let pod = &attempt.pod;
            if self.hosts.is_empty() {
                self.hostless.insert(pod.uid.clone(), attempt.added);
            }
            let decide = AssertUnwindSafe(|| self.decide(now, pod, &mut plan));
            let result = catch_unwind(decide).unwrap_or_else(|panic| {
                Err(format!(
                    "the scheduler panicked: {}",
                    panic_message(&*panic)
                ))
            });
            if let Err(cause) = result {
                self.queue.failed(now, &pod.uid);
                plan.errors.push((pod.uid.0.to_string(), cause));
            }
            // Victims stay in the snapshot until their changes are delivered.
            if plan
                .writes
                .last()
                .is_some_and(|write| write.updates.len() > 1)
            {
                break;
            }
        }
        Some(plan)
    }

    pub(super) fn applied(&mut self, now: MonotonicTime, write: &Write<W>) {
        if let Some(pod) = &write.reserved {
            self.queue.remove(&pod.uid);
            self.queue
                .event(now, Event::PodPlaced(pod.clone()), &*self.scheduler);
        }
    }

    pub(super) fn failed(&mut self, now: MonotonicTime, write: &Write<W>) {
        if let Some(pod) = &write.reserved {
            self.release(now, &pod.uid);
            self.queue.failed(now, &pod.uid);
        }
    }

    /// Returns the time until a plan is due without any change, if one ever is.
    pub(super) fn idle(&self, now: MonotonicTime) -> Option<Duration> {
        let waiting = self.queue.pending().unschedulable > 0;
        let flush = waiting.then(|| self.flushed_at + FLUSH_INTERVAL);
        let times = self.orphans.values().copied().chain(flush);
        let due = times.chain(self.queue.next_backoff_expiry()).min()?;
        Some(due.max(now) - now)
    }

    fn unbind_orphans(&mut self, now: MonotonicTime) -> Vec<Write<W>> {
        let mut writes = vec![];
        self.orphans.retain(|uid, due| {
            let record = self.records.get(uid);
            let host = record.and_then(|record| record.host());
            let (Some(record), Some(host)) =
                (record, host.filter(|h| !self.hosts.contains_key(*h)))
            else {
                return false;
            };
            if *due <= now && writes.len() < MAX_PLAN_DECISIONS {
                *due = now + UNBIND_RETRY_DELAY;
                writes.push(Write {
                    updates: vec![with_host(record, None)],
                    host: Some((host.to_owned(), Revision(0))),
                    reserved: None,
                });
            }
            true
        });
        writes
    }

    /// Schedules one pod, and adds the result to `plan`.
    fn decide(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        plan: &mut Plan<W>,
    ) -> Result<(), String> {
        let decision = self
            .scheduler
            .schedule(std::slice::from_ref(pod), &self.cluster);
        let invalid = || format!("the scheduler made an invalid decision: {decision:?}");
        let (node, victims) = match &decision {
            Decision::Bind(node) => (*node, &[][..]),
            Decision::Group(nodes) if nodes.len() == 1 => (nodes[0], &[][..]),
            Decision::Preempt { node, victims, .. } if !victims.is_empty() => (*node, &victims[..]),
            Decision::Wait(why) => {
                self.refuse(now, pod, why.clone(), plan);
                return Ok(());
            }
            Decision::Ask { ticket, .. } | Decision::AskToPreempt { ticket, .. } => {
                let cause = "the scheduler asked for an extender, which this loop does not call";
                let refusal = ExtenderResponse::Refused(cause.to_owned());
                self.scheduler.resume(*ticket, refusal, &self.cluster);
                return Err(cause.to_owned());
            }
            _ => return Err(invalid()),
        };
        let host = self
            .cluster
            .info(node)
            .ok_or_else(invalid)?
            .name
            .to_string();
        let mut updates = vec![with_host(&self.records[&pod.uid], Some(host.clone()))];
        for victim in victims {
            match self.placed.get(victim) {
                Some((info, at)) if *at == node && info.priority < pod.priority => {
                    updates.push(with_host(&self.records[victim], None));
                }
                _ => return Err(invalid()),
            }
        }
        let created = self.hosts[&host];
        self.reserve(pod, node);
        plan.writes.push(Write {
            updates,
            host: Some((host, created)),
            reserved: Some(pod.clone()),
        });
        Ok(())
    }

    fn refuse(&mut self, now: MonotonicTime, pod: &PodInfo, why: Rejection, plan: &mut Plan<W>) {
        let record = self.records[&pod.uid].clone();
        let mut value = record.value().clone();
        value.set_unschedulable(&why.to_string());
        self.queue.refused(now, &pod.uid, why, &*self.scheduler);
        plan.refused.push(record.name().to_owned());
        let json = |value: &W| serde_json::to_vec(value).unwrap_or_default();
        if json(&value) != json(record.value()) {
            plan.writes.push(Write {
                updates: vec![(record, value)],
                host: None,
                reserved: None,
            });
        }
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        self.scheduler.reserve(pod, node, &mut self.cluster);
        self.placed.insert(pod.uid.clone(), (pod.clone(), node));
    }

    /// Frees a workload's room, and requeues those that may fit as a result.
    fn release(&mut self, now: MonotonicTime, uid: &PodUid) {
        if let Some((pod, node)) = self.placed.remove(uid) {
            self.scheduler.release(uid, node, &mut self.cluster);
            self.queue
                .event(now, Event::PodRemoved(pod), &*self.scheduler);
        }
    }
}

fn with_host<W: Workload>(record: &Arc<Record<W>>, host: Option<String>) -> (Arc<Record<W>>, W) {
    let mut value = record.value().clone();
    value.set_host(host);
    (record.clone(), value)
}
