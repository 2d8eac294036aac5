//! Gang scheduling: the pods of a PodGroup are scheduled together or not at all (KEP-4671).
//!
//! Sources: `pkg/scheduler/framework/plugins/gangscheduling` and
//! `pkg/scheduler/schedule_one_podgroup.go`.

use super::SchedulerCache;
use luthier_core::Delta;
use luthier_env::MonotonicTime;
use luthier_kube::{ObjectKey, PodGroup, TrimmedPod, key_of};
use luthier_sched::{PodInfo, PodUid};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

#[derive(Debug, Default)]
pub(super) struct Gangs {
    groups: BTreeMap<ObjectKey, Gang>,
    group_of: BTreeMap<PodUid, ObjectKey>,
    /// Members of incomplete gangs, which are kept out of the queue.
    pub(super) parked: BTreeMap<PodUid, Arc<PodInfo>>,
}

#[derive(Debug, Default)]
pub(super) struct Gang {
    /// The minimum number of pods to schedule together. `None` if the PodGroup does not exist.
    pub(super) min_count: Option<usize>,
    /// The pods that are bound or schedulable, that is, neither gated nor terminating.
    pub(super) members: BTreeSet<PodUid>,
}

impl Gang {
    /// Returns the reason why the gang cannot be attempted yet, if any.
    pub(super) fn incomplete(&self, name: &str) -> Option<String> {
        match self.min_count {
            None => Some(format!("waiting for PodGroup \"{name}\" to be created")),
            Some(min) if self.members.len() < min => Some(format!(
                "waiting for PodGroup \"{name}\" to have {min} pods (minCount)"
            )),
            Some(_) => None,
        }
    }
}

impl Gangs {
    pub(super) fn of(&self, pod: &PodUid) -> Option<(&ObjectKey, &Gang)> {
        self.groups.get_key_value(self.group_of.get(pod)?)
    }

    pub(super) fn leave(&mut self, pod: &PodUid) {
        self.parked.remove(pod);
        if let Some(group) = self.group_of.remove(pod) {
            self.change(&group, |gang| gang.members.remove(pod));
        }
    }

    fn change<T>(&mut self, group: &ObjectKey, change: impl FnOnce(&mut Gang) -> T) -> T {
        let gang = self.groups.entry(group.clone()).or_default();
        let result = change(gang);
        if gang.min_count.is_none() && gang.members.is_empty() {
            self.groups.remove(group);
        }
        result
    }
}

impl SchedulerCache {
    pub(crate) fn group_changed(&mut self, now: MonotonicTime, delta: Delta<PodGroup>) {
        let (group, min_count) = match delta {
            Delta::Upsert { new, .. } => {
                let min = new.min_count().unwrap_or(1).max(1);
                (key_of(&*new), Some(min as usize))
            }
            Delta::Delete(old) => (key_of(&*old), None),
            _ => return self.mark_synced("groups"),
        };
        let before = self.gangs.change(&group, |gang| {
            std::mem::replace(&mut gang.min_count, min_count)
        });
        if before != min_count {
            self.unpark(now, &group);
        }
    }

    /// Adds a pod to the members of its group, or removes it if it is gated or terminating.
    pub(super) fn update_gang_membership(
        &mut self,
        now: MonotonicTime,
        pod: &TrimmedPod,
        info: &PodInfo,
    ) {
        let group = pod.spec.as_ref().and_then(|s| s.scheduling_group.as_ref());
        let name = group.and_then(|g| g.pod_group_name.as_deref());
        let Some(name) = name.filter(|_| self.profiles.pod_groups()) else {
            return;
        };
        if pod.metadata.deletion_timestamp.is_some() || !info.gates.is_empty() {
            return self.gangs.leave(&info.uid);
        }
        let group = ObjectKey::new(&*info.namespace, name);
        let completed = self.gangs.change(&group, |gang| {
            gang.members.insert(info.uid.clone()) && gang.min_count == Some(gang.members.len())
        });
        if completed {
            self.unpark(now, &group);
        }
        self.gangs.group_of.insert(info.uid.clone(), group);
    }

    fn unpark(&mut self, now: MonotonicTime, group: &ObjectKey) {
        let members = self
            .gangs
            .groups
            .get(group)
            .into_iter()
            .flat_map(|gang| &gang.members);
        for uid in members {
            match self.gangs.parked.remove(uid) {
                Some(pod) => self.queue.put(now, pod, &self.scheduler),
                None => self.queue.wake(now, uid),
            }
        }
    }
}
