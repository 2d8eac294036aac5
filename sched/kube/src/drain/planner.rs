//! Plays a drain in rounds: evicts what the budgets allow, then schedules the replacements.

use super::{
    DrainOutcome, DrainPlan, DrainedPod,
    budgets::{Budgets, phase},
};
use crate::{Profiles, cluster_snapshot::Lists, pod_info, workloads::Workloads};
use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Pod};
use kube::ResourceExt;
use luthier_kube::{ObjectKey, controller_of, key_of};
use luthier_sched::{FirstFit, PodInfo, Scheduler, SimulatedChange, Snapshot, simulate};
use std::{collections::BTreeMap, mem::take, sync::Arc};

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
pub(super) const DAEMON: DrainOutcome = DrainOutcome::Stays("it belongs to a DaemonSet");

pub(super) fn plan(
    lists: &Lists,
    workloads: &Workloads,
    daemon_sets: &[DaemonSet],
    profiles: &Profiles,
    nodes: &[String],
) -> DrainPlan {
    let snapshot = lists.snapshot(|pod| pod_info(pod).with_peers(workloads.peers(pod)));
    let mut planner = Planner {
        nodes,
        workloads,
        daemon_sets,
        pods: lists.pods.iter().map(|pod| (key_of(pod), pod)).collect(),
        budgets: Budgets::new(&lists.budgets),
        cluster: snapshot.cluster().fork(),
        affected: BTreeMap::new(),
        replacements: Vec::new(),
    };
    planner.cordon();
    let mut remaining = Vec::new();
    for pod in lists
        .pods
        .iter()
        .filter(|pod| nodes.contains(&node_of(pod)))
    {
        let entry = planner.entry(pod);
        if let Some((info, _)) = snapshot.pod(&entry.namespace, &entry.name) {
            match entry.outcome {
                DrainOutcome::Stays(_) => {}
                DrainOutcome::Finished => planner.remove(info),
                _ => remaining.push((pod, info)),
            }
        }
    }
    loop {
        let before = remaining.len();
        remaining.retain(|(pod, info)| !planner.evict(pod, info));
        if remaining.len() == before {
            break;
        }
        planner.schedule(&mut snapshot.scheduler(profiles));
    }
    for (pod, _) in remaining {
        planner.entry(pod).delayed_by = None;
    }
    let affected = planner.affected.into_values();
    let (pods, preempted) = affected.partition(|pod| nodes.contains(&pod.node));
    DrainPlan { pods, preempted }
}

struct Planner<'a> {
    nodes: &'a [String],
    workloads: &'a Workloads,
    daemon_sets: &'a [DaemonSet],
    pods: BTreeMap<ObjectKey, &'a Pod>,
    budgets: Budgets<'a>,
    cluster: Snapshot,
    affected: BTreeMap<ObjectKey, DrainedPod>,
    /// The replacements without a node. Each keeps the name and UID of its predecessor.
    replacements: Vec<Arc<PodInfo>>,
}

impl<'a> Planner<'a> {
    fn cordon(&mut self) {
        for name in self.nodes {
            if let Some(node) = self.cluster.node(name).and_then(|n| self.cluster.info(n)) {
                let cordoned = (**node).clone().with_unschedulable(true);
                self.cluster.set_node(cordoned);
            }
        }
    }

    /// Evicts a pod if its budget allows that, and returns whether it did.
    fn evict(&mut self, pod: &Pod, info: &PodInfo) -> bool {
        if let Err(refusal) = self.budgets.admit(pod, info) {
            let entry = self.entry(pod);
            entry.outcome = DrainOutcome::Blocked(refusal.reason);
            entry.delayed_by = Some(refusal.budget);
            return false;
        }
        if self.workloads.template_node(pod) == Some(node_of(pod)) {
            self.entry(pod).outcome = DrainOutcome::Returns(node_of(pod));
            return true;
        }
        self.remove(info);
        self.budgets.set_down(pod, info, true);
        self.entry(pod).outcome = DrainOutcome::Ends;
        if self.is_replaced(pod) {
            let mut next = info.clone();
            (next.node_name, next.nominated, next.started) = (None, None, None);
            self.replacements.push(Arc::new(next));
        }
        true
    }

    fn schedule(&mut self, scheduler: &mut dyn Scheduler) {
        let created = SimulatedChange::Pods(take(&mut self.replacements));
        let result = simulate(scheduler, &self.cluster, [created]);
        self.cluster = result.cluster;
        for (info, _) in result.preempted {
            self.budgets.set_down(self.object(&info), &info, true);
        }
        for (info, node) in result.placed {
            let pod = self.object(&info);
            if !self.is_replaced(pod) {
                // `simulate` recreates every victim of a preemption.
                self.remove(&info);
                continue;
            }
            self.budgets.set_down(pod, &info, false);
            self.entry(pod).outcome = if self.nodes.contains(&node) {
                DrainOutcome::Returns(node)
            } else {
                DrainOutcome::Moves(node)
            };
        }
        for (info, why) in result.pending {
            let pod = self.object(&info);
            if self.is_replaced(pod) {
                self.entry(pod).outcome = DrainOutcome::Waits(why.to_string());
                self.replacements.push(info);
            }
        }
    }

    /// Frees a pod's resources and devices.
    fn remove(&mut self, pod: &PodInfo) {
        let ended = SimulatedChange::Ended(pod.uid.clone());
        self.cluster = simulate(&mut FirstFit, &self.cluster, [ended]).cluster;
    }

    fn object(&self, pod: &PodInfo) -> &'a Pod {
        self.pods[&ObjectKey::new(&*pod.namespace, &*pod.name)]
    }

    fn is_replaced(&mut self, pod: &Pod) -> bool {
        !self.entry(pod).is_bare && pod.metadata.deletion_timestamp.is_none()
    }

    fn entry(&mut self, pod: &Pod) -> &mut DrainedPod {
        let entry = self.affected.entry(key_of(pod));
        entry.or_insert_with(|| classify(pod, self.daemon_sets))
    }
}

/// Applies the filters of `kubectl drain`. A pod to evict has the outcome `Ends` for now.
fn classify(pod: &Pod, daemon_sets: &[DaemonSet]) -> DrainedPod {
    let namespace = pod.namespace().unwrap_or_default();
    let has_finished = matches!(phase(pod), "Succeeded" | "Failed");
    let owner = controller_of(pod);
    let daemon_set = owner.filter(|o| o.kind == "DaemonSet" && o.api_version == "apps/v1");
    let daemon_set = daemon_set.map(|owner| ObjectKey::new(&*namespace, &*owner.name));
    let set_exists = daemon_set.map(|key| daemon_sets.iter().any(|set| key_of(set) == key));
    let outcome = if pod.annotations().contains_key(MIRROR_ANNOTATION) {
        DrainOutcome::Stays("it is a static pod")
    } else if set_exists == Some(true) && !has_finished {
        DAEMON
    } else if has_finished || pod.metadata.deletion_timestamp.is_some() {
        DrainOutcome::Finished
    } else {
        DrainOutcome::Ends
    };
    let is_stopped = !has_finished && !matches!(outcome, DrainOutcome::Stays(_));
    let mut volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    DrainedPod {
        namespace,
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        node: node_of(pod),
        outcome,
        delayed_by: None,
        is_bare: is_stopped && (owner.is_none() || set_exists == Some(false)),
        loses_data: is_stopped && volumes.any(|volume| volume.empty_dir.is_some()),
    }
}

fn node_of(pod: &Pod) -> String {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    node.unwrap_or_default()
}
