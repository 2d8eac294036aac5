//! Dry runs of cluster changes.

use crate::{Decision, NodeId, NodeInfo, PodInfo, PodUid, Rejection, Scheduler, Snapshot};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// A change for [`simulate`] to apply.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum SimulatedChange {
    /// These pods are created.
    Pods(Vec<Arc<PodInfo>>),
    /// A node is added or updated, for example with a different size, labels or taints.
    Node(Arc<NodeInfo>),
    /// The node with this name is drained: it is cordoned and its pods are rescheduled. Pods that
    /// are pinned to it by node affinity, such as DaemonSet pods, are deleted.
    Drained(Arc<str>),
    /// A pod is deleted and not recreated.
    #[doc(alias = "PodDeleted")]
    Ended(PodUid),
}

/// The result of [`simulate`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Simulation {
    /// The pods that get a node, each with the node's name, in scheduling order.
    pub placed: Vec<(Arc<PodInfo>, String)>,
    /// The unschedulable pods, with the reasons.
    pub pending: Vec<(Arc<PodInfo>, Rejection)>,
    /// The preempted pods, each with the name of the node that it was on.
    pub preempted: Vec<(Arc<PodInfo>, String)>,
    /// The pods that are deleted because they are pinned to a drained node.
    pub ended: Vec<Arc<PodInfo>>,
    /// The resulting cluster.
    pub cluster: Snapshot,
}

/// Applies `changes` in order to a fork of `cluster`, and returns where the pods would run.
///
/// Evicted and preempted pods are assumed to be recreated by their controllers. They are scheduled
/// together with the new pods, highest priority first.
///
/// ```
/// use luthier_sched::*;
///
/// let mut cluster = Snapshot::default();
/// for name in ["a", "b"] {
///     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(2_000, 1 << 30)));
/// }
/// let a = cluster.node("a").unwrap();
/// for name in ["large", "small"] {
///     let cpu = if name == "large" { 1_500 } else { 300 };
///     cluster.place(&PodInfo::new(name).with_requests(Resources::new(cpu, 0)).into(), a);
/// }
/// let drain = [SimulatedChange::Drained("a".into())];
/// let got = simulate(&mut plugins::kubernetes(), &cluster, drain);
/// assert!(got.placed.iter().all(|(_, node)| node == "b") && got.pending.is_empty());
/// assert_eq!(cluster.pods(a).len(), 2); // The original snapshot is unchanged.
/// ```
pub fn simulate(
    scheduler: &mut dyn Scheduler,
    cluster: &Snapshot,
    changes: impl IntoIterator<Item = SimulatedChange>,
) -> Simulation {
    let mut fork = cluster.fork();
    let mut result = Simulation::default();
    let mut unassigned = vec![];
    for change in changes {
        match change {
            SimulatedChange::Pods(pods) => unassigned.extend(pods),
            SimulatedChange::Node(node) => {
                fork.set_node(node);
            }
            SimulatedChange::Drained(name) => {
                if let Some(node) = fork.node(&name) {
                    drain(node, &mut fork, &mut unassigned, &mut result.ended);
                }
            }
            SimulatedChange::Ended(pod) => {
                let on = |node| fork.pods(node).iter().find(|p| p.uid == pod).cloned();
                let found = fork.nodes().iter().find_map(|n| Some((n, on(n)?)));
                if let Some((node, ended)) = found {
                    fork.deallocate_devices(&ended);
                    scheduler.release(&pod, node, &mut fork);
                }
            }
        }
    }
    unassigned.sort_by_key(|pod| Reverse(pod.priority));
    let mut queue = VecDeque::from(unassigned);
    // A pod is preempted only by one of higher priority, so the loop terminates.
    while let Some(pod) = queue.pop_front() {
        match scheduler.schedule(std::slice::from_ref(&pod), &fork) {
            Decision::Bind(node) => {
                scheduler.reserve(&pod, node, &mut fork);
                result.placed.push((pod, fork.name(node).to_owned()));
            }
            Decision::Preempt { node, victims, .. } => {
                for victim in victims {
                    let gone = fork.pods(node).iter().find(|p| p.uid == victim);
                    if let Some(gone) = gone.cloned() {
                        scheduler.release(&victim, node, &mut fork);
                        fork.deallocate_devices(&gone);
                        result
                            .preempted
                            .push((gone.clone(), fork.name(node).to_owned()));
                        let replacement = recreated(&gone);
                        let at = queue.partition_point(|p| p.priority >= replacement.priority);
                        queue.insert(at, replacement);
                    }
                }
                let node_name = fork.name(node).to_owned();
                let nominated = (*pod).clone().with_nominated(node_name);
                queue.push_front(Arc::new(nominated));
            }
            Decision::Wait(why) => result.pending.push((pod, why)),
            _ => result.pending.push((pod, Rejection::default())),
        }
    }
    // For a pod that was placed and then preempted, keep only its last placement.
    let mut last = BTreeMap::new();
    for (i, (pod, _)) in result.placed.iter().enumerate() {
        last.insert(pod.uid.clone(), i);
    }
    for (pod, _) in &result.pending {
        last.remove(&pod.uid);
    }
    let mut i = 0;
    result.placed.retain(|(pod, _)| {
        i += 1;
        last.get(&pod.uid) == Some(&(i - 1))
    });
    result.cluster = fork;
    result
}

/// Returns the replacement that the pod's controller would create.
fn recreated(pod: &PodInfo) -> Arc<PodInfo> {
    let mut pod = pod.clone();
    pod.node_name = None;
    pod.nominated = None;
    pod.started = None;
    pod.ending = false;
    pod.giving_way = false;
    Arc::new(pod)
}

fn drain(
    node: NodeId,
    fork: &mut Snapshot,
    unassigned: &mut Vec<Arc<PodInfo>>,
    ended: &mut Vec<Arc<PodInfo>>,
) {
    for pod in fork.pods(node).to_vec() {
        fork.remove_pod(&pod.uid, node);
        fork.deallocate_devices(&pod);
        let selector = pod.selector.as_ref();
        let pinned = selector.is_some_and(|s| {
            let possible = fork.select(s);
            s.any.is_some() && possible.len() == 1 && possible.contains(node)
        });
        if pinned {
            ended.push(pod);
        } else {
            unassigned.push(recreated(&pod));
        }
    }
    if let Some(info) = fork.info(node) {
        let cordoned = (**info).clone().with_unschedulable(true);
        fork.set_node(cordoned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeSelector, NodeTerm, Operator, Requirement, Resources, plugins};

    fn pod(name: &str, cpu: i64, priority: i32) -> Arc<PodInfo> {
        let pod = PodInfo::new(name).with_requests(Resources::new(cpu, 0));
        Arc::new(pod.with_priority(priority))
    }

    fn cluster(nodes: &[&str]) -> Snapshot {
        let mut cluster = Snapshot::default();
        for name in nodes {
            let allocatable = Resources::new(1_000, 1 << 30);
            cluster.set_node(NodeInfo::new(*name).with_allocatable(allocatable));
        }
        cluster
    }

    fn names(of: &[(Arc<PodInfo>, String)]) -> Vec<String> {
        let each = of.iter().map(|(pod, node)| format!("{} {node}", pod.name));
        each.collect()
    }

    #[test]
    fn drain_reschedules_pods_and_reports_those_that_do_not_fit() {
        let mut cluster = cluster(&["a", "b"]);
        let a = cluster.node("a").unwrap();
        let own = Requirement::new("metadata.name", Operator::In, ["a"]);
        let own = NodeSelector::any([NodeTerm::default().with_name(own)]);
        let daemon = Arc::new(PodInfo::new("daemon").with_selector(own));
        for pod in [pod("x", 600, 0), pod("y", 400, 0), daemon] {
            cluster.place(&pod, a);
        }
        let b = cluster.node("b").unwrap();
        cluster.place(&pod("there", 300, 0), b);
        let changes = [SimulatedChange::Drained("a".into())];
        let got = simulate(&mut plugins::kubernetes(), &cluster, changes);
        assert_eq!(names(&got.placed), ["x b"]);
        assert_eq!(got.pending[0].0.name, "y".into());
        assert_eq!(got.ended[0].name, "daemon".into());
        assert_eq!(cluster.cpu().requested, [1_000, 300]);
    }

    #[test]
    fn pod_preempts_only_when_no_other_node_fits() {
        let mut cluster = cluster(&["a"]);
        let a = cluster.node("a").unwrap();
        cluster.place(&pod("idle", 800, 0), a);
        let urgent = SimulatedChange::Pods(vec![pod("urgent", 900, 9)]);
        let got = simulate(&mut plugins::kubernetes(), &cluster, [urgent.clone()]);
        assert_eq!(names(&got.placed), ["urgent a"]);
        assert_eq!(names(&got.preempted), ["idle a"]);
        assert_eq!(got.pending[0].0.name, "idle".into());
        let new = NodeInfo::new("b").with_allocatable(Resources::new(1_000, 1 << 30));
        let more = [SimulatedChange::Node(new.into()), urgent];
        let got = simulate(&mut plugins::kubernetes(), &cluster, more);
        assert_eq!(names(&got.placed), ["urgent b"]);
        assert!(got.preempted.is_empty() && got.pending.is_empty());
    }
}
