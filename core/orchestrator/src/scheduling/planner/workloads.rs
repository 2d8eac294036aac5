//! Applies the change of a workload to the rooms and the backlog.

use super::{Known, Planner};
use crate::{
    Record, Workload,
    panics::guarded,
    scheduling::{Demand, Fault, SUPERVISOR_GATE, affinity::resolve_namespaces, rooms::Use},
};
use luthier_core::Delta;
use luthier_env::MonotonicTime;
use luthier_sched::{PodInfo, PodUid, Resources};
use luthier_store::Revision;
use std::sync::Arc;

/// An amount that fills any host, and of which thousands can be summed.
const UNKNOWN_REQUEST: i64 = 1 << 45;

impl<W: Workload> Planner<W> {
    pub(in crate::scheduling) fn workload_changed(
        &mut self,
        now: MonotonicTime,
        delta: Delta<Record<W>>,
    ) {
        let (demand, record) = match delta {
            Delta::Upsert { new, .. } => (
                self.supervisor.unwrap_or(plain_demand)(new.value(), new.name()),
                new,
            ),
            Delta::Delete(gone) => (None, gone),
            _ => return,
        };
        let uid = PodUid(record.name().into());
        // The maps and the pod share one copy of the name.
        let (uid, former) = match self.known.remove_entry(&uid) {
            Some((uid, former)) => (uid, Some(former)),
            None => (uid, None),
        };
        self.rooms.latest = self.rooms.latest.max(record.revision());
        let is_active = demand.is_some() && !record.is_finished();
        let host = record.host().filter(|_| is_active);

        // Free the rooms that it has left.
        for left in former.iter().flat_map(|former| &former.stopping_on) {
            if !demand
                .as_ref()
                .is_some_and(|it| it.stopping_on.contains(left))
            {
                self.release(&Use::Stopping(left.clone()).uid(&uid));
            }
        }
        if self.rooms.host(&uid) != host {
            self.release(&uid);
        }
        self.orphans.remove(&uid);

        let former_gang = former.as_ref().and_then(|former| {
            let key = former.gang.clone()?;
            self.gangs.leave(&key, former.record.kv.created, &uid);
            Some(key)
        });
        match demand {
            Some(demand) => self.admit_demand(now, uid.clone(), record, demand, former),
            None => {
                self.dequeue(&uid);
                self.count_charges();
                self.backlog.queues.forget(&uid);
            }
        }
        if let Some(key) = former_gang {
            self.line_up(&key, &uid);
        }
    }

    /// Takes the rooms that a workload has, and makes it wait for the one that it needs.
    fn admit_demand(
        &mut self,
        now: MonotonicTime,
        uid: PodUid,
        record: Arc<Record<W>>,
        demand: Demand,
        former: Option<Known<W>>,
    ) {
        let created = record.kv.created;
        // No record says when a run was bound. It was not before its workload was created.
        let since = former.as_ref().map_or(created, |_| record.revision());
        let is_active = !record.is_finished();
        let host = record.host().filter(|_| is_active);
        let (queue, scope) = (demand.queue.as_deref(), demand.scope.as_deref());
        let obstacle = self.backlog.queues.assign(&uid, queue, scope).err();

        let (pod, fault) = match demand.pod {
            Ok(pod) => (pod, None),
            Err(fault) => (
                self.stand_in(&uid, demand.last_requests),
                Some(Box::new(fault)),
            ),
        };
        let pod = self.identified(pod, &uid);
        for host in &demand.stopping_on {
            let is_stuck = demand.stuck_on.contains(host);
            let earlier = demand.stopping_as.iter().find(|(on, _)| on == host);
            let run = PodInfo::clone(earlier.map_or(&pod, |(_, pod)| pod));
            self.occupy_while_stopping(run.with_uid(record.name()), host, is_stuck, since);
        }
        if let Some(host) = host {
            self.occupy(&pod, Use::Bound, host, since);
            if self.supervisor.is_none() && !self.hosts.contains_key(host) {
                self.orphans.insert(uid.clone(), now);
            }
        }

        let resized = demand.resized.filter(|_| host.is_some());
        let is_resizing = resized.is_some();
        let is_moving = fault.is_none() && demand.avoided.iter().any(|it| Some(&**it) == host);
        let pod = match resized {
            Some(pod) => self.identified(*pod, &uid),
            // A workload that fails to start may fail everywhere, so it displaces nothing.
            None if is_moving => Arc::new(PodInfo::clone(&pod).with_never_preempt(true)),
            None => pod,
        };
        let seeks_room = is_active && (host.is_none() || is_moving || is_resizing);
        let has_no_prospect = former.as_ref().is_some_and(|it| it.has_no_prospect);
        let avoids_the_same = former
            .as_ref()
            .is_some_and(|it| *it.avoided == *demand.avoided);
        let is_unchanged = self.backlog.get(&uid) == Some(&pod)
            && avoids_the_same
            && former.is_some_and(|it| it.record.kv.created == created && it.gang.is_none());

        let mut gang = None;
        if !seeks_room || !pod.gates.is_empty() {
            self.dequeue(&uid);
            // Its attempt only names the gates in its message.
            let is_held = pod.gates.iter().any(|gate| &**gate == SUPERVISOR_GATE);
            let has_message = host.is_none() || is_resizing;
            if seeks_room && has_message && !is_held && self.supervisor.is_some() {
                self.backlog.put(pod, created, &[]);
            }
        } else if let Some(demand) = demand.gang.filter(|_| fault.is_none()) {
            gang = Some(self.gangs.join(demand, created, pod));
        } else if !is_unchanged {
            self.end_reservation_of(&uid);
            match host.filter(|_| is_resizing) {
                Some(host) => self.backlog.put_resize(pod, created, host),
                None => self.backlog.put(pod, created, &demand.avoided),
            }
        }

        let known = Known {
            record,
            fault,
            obstacle: obstacle.map(Box::new),
            gang: gang.clone(),
            is_resizing,
            needs_current_host: demand.needs_current_host,
            stopping_on: demand.stopping_on.into(),
            avoided: demand.avoided.into(),
            last_failed_on: demand.last_failed_on.map(Into::into),
            next_search: MonotonicTime::default(),
            has_no_prospect,
        };
        self.known.insert(uid.clone(), known);
        if let Some(key) = gang {
            self.line_up(&key, &uid);
            if let Some(first) = self.gangs.first(&key).filter(|_| !avoids_the_same) {
                self.backlog.wake(first);
            }
        }
    }

    fn occupy_while_stopping(&mut self, run: PodInfo, host: &str, is_stuck: bool, since: Revision) {
        // A preemptor prefers it to any healthy victim, unless it may never stop.
        let priority = if is_stuck { i32::MAX } else { i32::MIN };
        let run = resolve_namespaces(run).with_priority(priority);
        let run = Arc::new(run.with_terminating(true));
        self.occupy(&run, Use::Stopping(host.to_owned()), host, since);
        if is_stuck {
            self.reopen_claims(host);
        }
    }

    /// Returns `pod` as the scheduler gets it for the workload `uid`.
    fn identified(&self, mut pod: PodInfo, uid: &PodUid) -> Arc<PodInfo> {
        if self.supervisor.is_some() {
            pod = resolve_namespaces(pod);
        }
        if pod.name == uid.0 {
            pod.name = uid.0.clone();
        }
        Arc::new(pod.with_uid(uid.0.clone()))
    }

    /// Returns the pod of a workload without a description. Nothing preempts it, because it could
    /// not be placed again.
    fn stand_in(&self, uid: &PodUid, requests: Option<Resources>) -> PodInfo {
        let requests = requests
            .or_else(|| Some(self.rooms.get(uid)?.pod.requests.clone()))
            .unwrap_or_else(|| Resources::new(UNKNOWN_REQUEST, UNKNOWN_REQUEST));
        PodInfo::new(uid.0.clone())
            .with_requests(requests)
            .with_priority(i32::MAX)
    }
}

fn plain_demand<W: Workload>(workload: &W, name: &str) -> Option<Demand> {
    (!workload.is_finished()).then(|| {
        let pod = guarded("describe", || workload.describe(PodInfo::new(name)));
        Demand::new(pod.map_err(Fault::undescribed))
    })
}
