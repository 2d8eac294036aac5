//! Keeps workloads from hosts on which runs fail.
//!
//! A restrained host is closed as by a cordon, except to one trial and to workloads that no open
//! host could hold. The host of a workload's own last failure is only its last choice, much as with
//! Nomad's `NodeReschedulingPenaltyIterator`.

use super::{Planner, decisions::Choice};
use crate::{Workload, scheduling::Fault};
use luthier_core::Delta;
use luthier_sched::{Event, NodeInfo, PodInfo, Rejection, Snapshot};
use std::{collections::BTreeMap, sync::Arc};

/// A host that the supervisor distrusts.
#[cfg_attr(not(feature = "fleet"), allow(dead_code))]
pub(crate) struct Restraint {
    pub(crate) host: String,
    /// Whether it takes one workload. Each change that sets this allows another.
    pub(crate) takes_trial: bool,
}

#[derive(Default)]
pub(super) struct Restraints {
    /// Whether each restrained host takes a trial.
    takes_trial: BTreeMap<String, bool>,
    /// The own descriptions of the hosts that the snapshot shows as closed.
    closed: BTreeMap<String, Arc<NodeInfo>>,
}

impl Restraints {
    /// Returns a host as the scheduler should see it.
    pub(super) fn view(&mut self, host: Arc<NodeInfo>) -> Arc<NodeInfo> {
        if self.takes_trial.get(&*host.name) != Some(&false) {
            return host;
        }
        let view = Arc::new(closed(&host));
        self.closed.insert(host.name.to_string(), host);
        view
    }

    /// Returns the hosts on which the next workload would be a trial.
    pub(super) fn open_to_trials(&self) -> impl Iterator<Item = &str> {
        let open = self.takes_trial.iter().filter(|(_, is_open)| **is_open);
        open.map(|(host, _)| host.as_str())
    }

    pub(super) fn closes_any(&self) -> bool {
        !self.closed.is_empty()
    }

    pub(super) fn host_gone(&mut self, host: &str) {
        self.closed.remove(host);
    }
}

impl<W: Workload> Planner<W> {
    pub(in crate::scheduling) fn restraint_changed(&mut self, delta: Delta<Restraint>) {
        let (restraint, takes_trial) = match &delta {
            Delta::Upsert { new, .. } => (new, Some(new.takes_trial)),
            Delta::Delete(old) => (old, None),
            _ => return,
        };
        let host = &restraint.host;
        let event = self.restrain(host, takes_trial);
        if takes_trial == Some(false) {
            self.review_kept_room(host);
        }
        if let Some(event) = event {
            self.notify(&event, host);
        }
    }

    /// Closes `host` if the workload that is being bound there is its trial.
    pub(super) fn spend_trial(&mut self, host: &str) {
        if self.restraints.takes_trial.get(host) == Some(&true) {
            self.restrain(host, Some(false));
        }
    }

    /// Asks the scheduler about the cluster or a `variant` of it, with regard to failed runs.
    pub(super) fn choose_with_care(
        &mut self,
        pod: &Arc<PodInfo>,
        variant: Option<&Snapshot>,
    ) -> Result<Choice, Fault> {
        let known = &self.known[&pod.uid];
        let is_moving = known.record.host().is_some();
        let failed_on = known.last_failed_on.clone();

        let choice = self.choose(pod, variant)?;
        match &choice {
            Choice::Bind(host) if failed_on.as_deref() == Some(host.as_str()) => {
                let mut others = variant.unwrap_or(&self.rooms.cluster).fork();
                if let Some(info) = self.info(host) {
                    others.set_node(closed(&info));
                }
                Ok(match self.choose(pod, Some(&others))? {
                    other @ Choice::Bind(_) => other,
                    _ => choice,
                })
            }
            Choice::Wait(why) if !is_moving && self.depends_on_restrained(pod, why) => {
                let mut reopened = variant.unwrap_or(&self.rooms.cluster).fork();
                for info in self.restraints.closed.values() {
                    reopened.set_node(info.clone());
                }
                self.choose(pod, Some(&reopened))
            }
            _ => Ok(choice),
        }
    }

    /// Returns whether hosts are closed by a restraint, and no other could hold `pod` when empty.
    fn depends_on_restrained(&self, pod: &PodInfo, why: &Rejection) -> bool {
        if !self.restraints.closes_any() {
            return false;
        }
        let others = self.hosts_that_may_clear(why);
        !others.iter().any(|node| self.rooms.has_capacity(pod, node))
    }

    /// Sets or lifts a restraint. Returns the change of the snapshot, if there is one.
    fn restrain(&mut self, host: &str, takes_trial: Option<bool>) -> Option<Event> {
        match takes_trial {
            Some(it) => self.restraints.takes_trial.insert(host.to_owned(), it),
            None => self.restraints.takes_trial.remove(host),
        };
        // The scheduler's hints know nothing of restraints.
        self.backlog.wake_fronts();
        self.claims.last_waits.clear();
        let old = self.info(host)?;
        let own = self.restraints.closed.remove(host);
        let new = self.restraints.view(own.unwrap_or_else(|| old.clone()));
        if new == old {
            return None;
        }
        self.backlog
            .queues
            .set_capacity(Some(&old.allocatable), Some(&new.allocatable));
        self.rooms.cluster.set_node(new.clone());
        Some(Event::NodeChanged { old, new })
    }

    pub(super) fn info(&self, host: &str) -> Option<Arc<NodeInfo>> {
        let cluster = &self.rooms.cluster;
        cluster.info(cluster.node(host)?).cloned()
    }
}

/// The contract of a scheduler covers room, and not the flag `unschedulable`.
pub(super) fn closed(host: &NodeInfo) -> NodeInfo {
    let mut host = host.clone();
    host.allocatable.pods = 0;
    host.with_unschedulable(true)
}
