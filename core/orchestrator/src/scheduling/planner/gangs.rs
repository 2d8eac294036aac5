//! Collects the waiting members of gangs, and places each complete gang with one decision.
//!
//! The oldest members of a key form its *lineup*, for which the first stands in the backlog. Any other
//! member is there only to get its message. As with Kueue's pod groups, nothing takes room before
//! the lineup is complete.

use super::{Plan, Planner, Write, restraints::closed, with_host};
use crate::{
    Workload,
    scheduling::{Fault, GangDemand, affinity::Hidden, rooms::Use},
};
use luthier_env::{HashMap, MonotonicTime};
use luthier_sched::{Decision, PodInfo, PodUid, Rejection, Snapshot};
use luthier_store::Revision;
use std::{collections::BTreeMap, sync::Arc};

/// It has no count of those that exist, which would rewrite all members for each.
pub(super) const INCOMPLETE: &str = "waiting for the other members of its gang, which need the \
    same gang name, size, queue and priority";

/// The gangs that have waiting members, by key.
#[derive(Default)]
pub(super) struct Gangs(HashMap<Arc<str>, Gang>);

#[derive(Default)]
struct Gang {
    /// By age. Each has the number of members that it must be bound with.
    members: BTreeMap<(Revision, PodUid), (Arc<PodInfo>, usize)>,
    /// It is empty until there are enough.
    lineup: Vec<(Revision, Arc<PodInfo>)>,
}

impl Gangs {
    pub(super) fn join(
        &mut self,
        demand: GangDemand,
        created: Revision,
        pod: Arc<PodInfo>,
    ) -> Arc<str> {
        let key = Arc::<str>::from(demand.key);
        let members = &mut self.0.entry(key.clone()).or_default().members;
        members.insert((created, pod.uid.clone()), (pod, demand.size));
        key
    }

    /// Returns the member that stands for a complete gang in the backlog.
    pub(super) fn first(&self, key: &str) -> Option<&PodUid> {
        let (_, pod) = self.0.get(key)?.lineup.first()?;
        Some(&pod.uid)
    }

    pub(super) fn leave(&mut self, key: &str, created: Revision, uid: &PodUid) {
        if let Some(gang) = self.0.get_mut(key) {
            gang.members.remove(&(created, uid.clone()));
        }
    }
}

impl Gang {
    fn oldest(&self) -> Vec<(Revision, Arc<PodInfo>)> {
        let size = self.members.values().next().map_or(0, |(_, size)| *size);
        let members = self.members.iter().filter(|_| self.members.len() >= size);
        let oldest = members.map(|((created, _), (pod, _))| (*created, pod.clone()));
        oldest.take(size).collect()
    }
}

impl<W: Workload> Planner<W> {
    /// Brings the backlog up to date with a gang, of which `changed` is or was a member.
    pub(super) fn line_up(&mut self, key: &str, changed: &PodUid) {
        let Some(gang) = self.gangs.0.get_mut(key) else {
            return;
        };
        let lineup = gang.oldest();
        let former = std::mem::replace(&mut gang.lineup, lineup.clone());
        let is_new = former != lineup;

        // These members may have to wait alone.
        let mut alone = Vec::from_iter(
            former
                .iter()
                .filter(|_| is_new)
                .map(|(at, pod)| (*at, pod.uid.clone())),
        );
        let created = self.known.get(changed).map(|known| known.record.kv.created);
        alone.extend(created.map(|created| (created, changed.clone())));
        alone.retain(|(_, uid)| lineup.iter().all(|(_, pod)| pod.uid != *uid));
        let alone = alone
            .iter()
            .filter_map(|it| Some((it.0, gang.members.get(it)?.0.clone())));
        let alone = Vec::from_iter(alone);
        if gang.members.is_empty() {
            self.gangs.0.remove(key);
        }

        for (created, pod) in alone {
            self.dequeue(&pod.uid);
            self.backlog.put(pod, created, &[]);
        }
        if let Some((created, _)) = lineup.first().filter(|_| is_new) {
            let members = Vec::from_iter(lineup.iter().map(|(_, pod)| pod.clone()));
            members.iter().for_each(|pod| self.dequeue(&pod.uid));
            self.backlog.put_gang(members, *created);
        }
    }

    /// Schedules the gang of `members`, and adds the result to `plan`.
    pub(super) fn decide_gang(
        &mut self,
        now: MonotonicTime,
        members: &[Arc<PodInfo>],
        plan: &mut Plan<W>,
    ) -> Result<(), Fault> {
        let first = &members[0];
        let choose = |planner: &mut Self| match planner.choose_gang(members, None)? {
            Ok(hosts) => planner.avoiding_failures(members, hosts),
            refusal => Ok(refusal),
        };
        let mut choice = choose(self)?;
        if let Ok(hosts) = &choice
            && let Some(Ok(others)) = self.spare_lower_claims(first, hosts, choose)?
        {
            choice = Ok(others);
        }
        let hosts = match choice {
            Ok(hosts) => hosts,
            Err(why) => {
                self.refuse(now, first, why, false, plan);
                return Ok(());
            }
        };
        self.backlog.wake_next(&first.uid);

        let mut write = Write {
            updates: vec![],
            // A transaction has no room for the conditions on all. A member on a host that has just
            // gone is evicted like any other workload.
            host: Some((hosts[0].clone(), self.hosts[&hosts[0]])),
            reserved: vec![],
        };
        for (pod, host) in members.iter().zip(hosts) {
            if let Err(panic) = self.rooms.reserve(pod, Use::Bound, &host) {
                for (taken, ..) in write.reserved {
                    self.rooms.free(&taken.uid);
                }
                return Err(panic.into());
            }
            self.spend_trial(&host);
            write
                .updates
                .push(with_host(&self.known[&pod.uid].record, Some(host.clone())));
            write.reserved.push((pod.clone(), Use::Bound, host));
        }
        (self.seat_gang)(&mut write.updates);
        plan.writes.push(write);
        Ok(())
    }

    /// Asks the scheduler about the cluster or a `variant` of it. Returns the host of each member.
    pub(super) fn choose_gang(
        &mut self,
        members: &[Arc<PodInfo>],
        variant: Option<&Snapshot>,
    ) -> Result<Result<Vec<String>, Rejection>, Fault> {
        let whole = variant.unwrap_or(&self.rooms.cluster);
        let mut hidden = Hidden::default();
        for pod in members {
            let avoided = &self.known[&pod.uid].avoided;
            hidden.merge(Hidden::new(pod, avoided, true, whole, &self.labels.by_host));
        }
        let narrowed = hidden.narrow(whole);
        let cluster = narrowed.as_ref().unwrap_or(whole);

        let decision = self.rooms.scheduler.schedule(members, cluster);
        let nodes = match &decision {
            Decision::Group(nodes) => nodes.as_slice(),
            Decision::Bind(node) => std::slice::from_ref(node),
            Decision::Wait(why) | Decision::Preempt { why, .. } => {
                return Ok(Err(hidden.explain(why.clone())));
            }
            Decision::Ask { ticket, .. } | Decision::AskToPreempt { ticket, .. } => {
                return Err(super::decisions::refuse_extender(
                    &mut *self.rooms.scheduler,
                    *ticket,
                    cluster,
                ));
            }
            _ => &[],
        };
        let hosts = nodes
            .iter()
            .map(|node| Some(cluster.info(*node)?.name.to_string()));
        let hosts = hosts.collect::<Option<Vec<_>>>();
        let hosts = hosts.filter(|hosts| hosts.len() == members.len());
        hosts
            .map(Ok)
            .ok_or_else(|| Fault::InvalidDecision(Box::new(decision.clone())))
    }

    /// Returns other hosts than `chosen`, if a member has failed on one and the gang fits elsewhere.
    /// Until its own runs have stopped it is refused instead, since their room may be enough.
    fn avoiding_failures(
        &mut self,
        members: &[Arc<PodInfo>],
        chosen: Vec<String>,
    ) -> Result<Result<Vec<String>, Rejection>, Fault> {
        let known = members.iter().map(|pod| &self.known[&pod.uid]);
        let failed_on = Vec::from_iter(known.filter_map(|it| it.last_failed_on.as_deref()));
        if chosen
            .iter()
            .all(|host| !failed_on.contains(&host.as_str()))
        {
            return Ok(Ok(chosen));
        }

        let mut others = self.rooms.cluster.fork();
        for info in failed_on.into_iter().filter_map(|host| self.info(host)) {
            others.set_node(closed(&info));
        }
        let elsewhere = self.choose_gang(members, Some(&others))?;
        if members.iter().any(|pod| self.is_stopping(&pod.uid)) {
            return Ok(elsewhere);
        }
        Ok(elsewhere.or(Ok(chosen)))
    }

    /// Returns whether a member has a run that is stopping on a host that it could get again.
    fn is_stopping(&self, member: &PodUid) -> bool {
        let known = &self.known[member];
        let is_usable =
            |host: &String| self.hosts.contains_key(host) && !known.avoided.contains(host);
        known.stopping_on.iter().any(is_usable)
    }
}
