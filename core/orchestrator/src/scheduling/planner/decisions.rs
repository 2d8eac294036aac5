//! Turns the scheduler's decision about one workload into reserved room and writes.

use super::{Plan, Planner, Write, claims::Claim, with_host};
use crate::{
    Record, Workload,
    scheduling::{Fault, rooms::Use},
};
use luthier_env::MonotonicTime;
use luthier_sched::{
    Decision, ExtenderResponse, PodInfo, PodUid, Rejection, plugins::NodeUnschedulable,
};
use std::sync::Arc;

/// The victims of one write, which must fit a transaction of etcd: 128 operations and 1.5 MiB.
const MAX_VICTIMS: usize = 120;
const MAX_VICTIM_BYTES: usize = 1 << 20;

/// A valid decision of the scheduler.
enum Choice {
    Bind(String),
    Preempt(String, Vec<PodUid>, Rejection),
    Wait(Rejection),
}

impl<W: Workload> Planner<W> {
    /// Schedules one pod, and adds the result to `plan`.
    pub(super) fn decide(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        plan: &mut Plan<W>,
    ) -> Result<(), Fault> {
        let claim = self.claims.remove(&pod.uid);
        let had_claim = claim.is_some();
        // It gets no further victims while earlier ones are stopping.
        let claim = claim.filter(|claim| {
            let mut rooms = claim.awaited.iter().filter_map(|uid| self.rooms.get(uid));
            rooms.any(|room| room.pod.priority < pod.priority)
        });
        let is_moving = self.known[&pod.uid].record.host().is_some();
        let choice = self.choose(pod)?;
        let has_found_room = match choice {
            Choice::Bind(_) => true,
            Choice::Preempt(..) => claim.is_none(),
            Choice::Wait(_) => false,
        };
        if has_found_room {
            self.backlog.wake_next(&pod.uid);
        }
        match choice {
            Choice::Bind(host) => {
                let usage = if is_moving { Use::Claimed } else { Use::Bound };
                plan.writes.push(self.bind(pod, usage, host, &[])?);
            }
            Choice::Preempt(host, victims, _) if self.supervisor.is_none() => {
                plan.writes
                    .push(self.bind(pod, Use::Bound, host, &victims)?);
            }
            // A workload that fails to start may fail everywhere, so it displaces nothing.
            Choice::Preempt(host, victims, why) if !is_moving => {
                let cluster = &self.rooms.cluster;
                self.backlog.refused(now, &pod.uid, &why, true, cluster);
                plan.refused.push(pod.uid.0.to_string());
                plan.writes.extend(self.claim(pod, claim, host, &victims)?);
                if !has_found_room {
                    self.backlog.wake_next_fitting(&pod.uid, &self.rooms);
                }
            }
            Choice::Preempt(_, _, why) | Choice::Wait(why) => {
                let cluster = &self.rooms.cluster;
                if self.backlog.refused(now, &pod.uid, &why, false, cluster) || had_claim {
                    plan.refused.push(pod.uid.0.to_string());
                    let why = NodeUnschedulable::explain_closed_nodes(why, cluster);
                    plan.writes.extend(self.explain(&pod.uid, &why.to_string()));
                }
                self.backlog.wake_next_fitting(&pod.uid, &self.rooms);
            }
        }
        Ok(())
    }

    /// Asks the scheduler, and checks its decision.
    fn choose(&mut self, pod: &Arc<PodInfo>) -> Result<Choice, Fault> {
        let known = &self.known[&pod.uid];
        if let Some(fault) = &known.fault {
            return Err(Fault::clone(fault));
        }
        // A scheduler may ignore constraints, but cannot choose a host that it does not see.
        let mut narrowed = None;
        for host in &known.avoided {
            narrowed
                .get_or_insert_with(|| self.rooms.cluster.fork())
                .remove_node(host);
        }
        let cluster = narrowed.as_ref().unwrap_or(&self.rooms.cluster);

        let decision = self
            .rooms
            .scheduler
            .schedule(std::slice::from_ref(pod), cluster);
        let invalid = || Fault::InvalidDecision(Box::new(decision.clone()));
        let name = |node| {
            cluster
                .info(node)
                .map(|info| info.name.to_string())
                .ok_or_else(invalid)
        };
        match &decision {
            Decision::Bind(node) => name(*node).map(Choice::Bind),
            Decision::Group(nodes) if nodes.len() == 1 => name(nodes[0]).map(Choice::Bind),
            Decision::Preempt { node, victims, why } => {
                let may_yield = |victim| {
                    let room = self.rooms.get(victim);
                    room.is_some_and(|room| room.node == *node && room.pod.priority < pod.priority)
                };
                if victims.is_empty() || !victims.iter().all(may_yield) {
                    return Err(invalid());
                }
                Ok(Choice::Preempt(name(*node)?, victims.clone(), why.clone()))
            }
            Decision::Wait(why) => Ok(Choice::Wait(why.clone())),
            Decision::Ask { ticket, .. } | Decision::AskToPreempt { ticket, .. } => {
                let refusal = ExtenderResponse::Refused(Fault::NeedsExtender.to_string());
                self.rooms.scheduler.resume(*ticket, refusal, cluster);
                Err(Fault::NeedsExtender)
            }
            _ => Err(invalid()),
        }
    }

    fn bind(
        &mut self,
        pod: &Arc<PodInfo>,
        usage: Use,
        host: String,
        victims: &[PodUid],
    ) -> Result<Write<W>, Fault> {
        let mut updates = vec![with_host(&self.known[&pod.uid].record, Some(host.clone()))];
        updates.extend(
            victims
                .iter()
                .map(|uid| with_host(&self.known[uid].record, None)),
        );
        let created = self.hosts[&host];
        self.rooms.reserve(pod, usage.clone(), &host)?;
        Ok(Write {
            updates,
            host: Some((host, created)),
            reserved: Some((pod.clone(), usage)),
        })
    }

    /// Keeps room for `pod` while its victims stop, as a nomination does in kube-scheduler. Returns
    /// the write that unbinds them.
    fn claim(
        &mut self,
        pod: &Arc<PodInfo>,
        former: Option<Claim>,
        host: String,
        victims: &[PodUid],
    ) -> Result<Option<Write<W>>, Fault> {
        let (mut claim, victims) = match former {
            Some(claim) => (claim, &[][..]),
            None => (
                Claim {
                    host,
                    awaited: vec![],
                },
                victims,
            ),
        };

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
            claim
                .awaited
                .push(Use::Stopping(claim.host.clone()).uid(&owner));
            match room.usage {
                Use::Bound => {
                    let record = &self.known[&owner].record;
                    bytes += record.kv.value.len();
                    unbound.push(with_host(record, None));
                }
                Use::Stopping(_) => {}
                Use::Claimed => {
                    self.rooms.free(victim);
                    self.claims.remove(&owner);
                    self.backlog.wake(&owner);
                    may_fit_now = true;
                }
            }
        }

        let host = claim.host.clone();
        self.rooms.reserve(pod, Use::Claimed, &host)?;
        self.claims.insert(pod.uid.clone(), claim);

        let reason = format!("waiting for other work to stop on {host}");
        if unbound.is_empty() && may_fit_now {
            self.backlog.wake(&pod.uid);
            return Ok(None);
        }
        if unbound.is_empty() {
            return Ok(self.explain(&pod.uid, &reason));
        }
        unbound.insert(0, with_reason(&self.known[&pod.uid].record, &reason));
        let created = self.hosts[&host];
        Ok(Some(Write {
            updates: unbound,
            host: Some((host, created)),
            reserved: None,
        }))
    }

    /// Returns the write that records why a workload is pending, if that changes it.
    pub(super) fn explain(&self, uid: &PodUid, reason: &str) -> Option<Write<W>> {
        let (record, value) = with_reason(&self.known[uid].record, reason);
        let json = |value: &W| serde_json::to_vec(value).unwrap_or_default();
        (record.host().is_none() && json(&value) != json(record.value())).then(|| Write {
            updates: vec![(record, value)],
            host: None,
            reserved: None,
        })
    }
}

fn with_reason<W: Workload>(record: &Arc<Record<W>>, reason: &str) -> (Arc<Record<W>>, W) {
    let mut value = record.value().clone();
    value.set_unschedulable(reason);
    (record.clone(), value)
}
