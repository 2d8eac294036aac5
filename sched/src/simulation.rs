use crate::{Decision, NodeId, NodeInfo, PodInfo, PodUid, Rejection, Scheduler, Snapshot};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// Something that could happen to a cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum SimulatedChange {
    /// These pods are to be placed.
    Pods(Vec<Arc<PodInfo>>),
    /// A node comes, or says something else about itself: another size, other labels, a taint.
    Node(Arc<NodeInfo>),
    /// A node takes no more pods, and those that are there have to go elsewhere. Pods that can run nowhere else end with it, as those of a DaemonSet do.
    Drained(Arc<str>),
    /// A pod ends for good.
    Ended(PodUid),
}

/// What would come of it.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Simulation {
    /// Pods that get a node, in the order in which they do, with its name.
    pub placed: Vec<(Arc<PodInfo>, String)>,
    /// Pods that fit nowhere, and why.
    pub pending: Vec<(Arc<PodInfo>, Rejection)>,
    /// Pods that would have to make room for others, and where they were.
    pub preempted: Vec<(Arc<PodInfo>, String)>,
    /// Pods that end with their node.
    pub ended: Vec<Arc<PodInfo>>,
    /// The cluster as it would be.
    pub cluster: Snapshot,
}

/// Tells what would run where if `changes` happened one after another. `cluster` stays as it is.
///
/// Pods that are driven from their nodes are taken to be made again by whoever owns them, and are placed with the new ones, the more important first.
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
/// let got = simulate(&mut plugins::kubernetes(), &cluster, [SimulatedChange::Drained("a".into())]);
/// assert!(got.placed.iter().all(|(_, node)| node == "b") && got.pending.is_empty());
/// assert_eq!(cluster.pods(a).len(), 2); // nothing was touched
/// ```
pub fn simulate(
    scheduler: &mut dyn Scheduler,
    cluster: &Snapshot,
    changes: impl IntoIterator<Item = SimulatedChange>,
) -> Simulation {
    let mut trial = cluster.fork();
    let mut result = Simulation::default();
    let mut homeless = vec![];
    for change in changes {
        match change {
            SimulatedChange::Pods(pods) => homeless.extend(pods),
            SimulatedChange::Node(node) => {
                trial.set_node(node);
            }
            SimulatedChange::Drained(name) => {
                if let Some(node) = trial.node(&name) {
                    drain(node, &mut trial, &mut homeless, &mut result.ended);
                }
            }
            SimulatedChange::Ended(pod) => {
                let on = |node| trial.pods(node).iter().find(|p| p.uid == pod).cloned();
                let found = trial.nodes().iter().find_map(|n| Some((n, on(n)?)));
                if let Some((node, ended)) = found {
                    trial.vacate_devices(&ended);
                    scheduler.release(&pod, node, &mut trial);
                }
            }
        }
    }
    homeless.sort_by_key(|pod| Reverse(pod.priority));
    let mut queue = VecDeque::from(homeless);
    // Each pod is driven away once at most, by one that is more important, so this ends
    while let Some(pod) = queue.pop_front() {
        match scheduler.schedule(std::slice::from_ref(&pod), &trial) {
            Decision::Bind(node) => {
                scheduler.reserve(&pod, node, &mut trial);
                result.placed.push((pod, trial.name(node).to_owned()));
            }
            Decision::Preempt { node, victims, .. } => {
                for victim in victims {
                    let gone = trial.pods(node).iter().find(|p| p.uid == victim);
                    if let Some(gone) = gone.cloned() {
                        scheduler.release(&victim, node, &mut trial);
                        trial.vacate_devices(&gone);
                        result
                            .preempted
                            .push((gone.clone(), trial.name(node).to_owned()));
                        let again = anew(&gone);
                        let at = queue.partition_point(|p| p.priority >= again.priority);
                        queue.insert(at, again);
                    }
                }
                let node_name = trial.name(node).to_owned();
                let nominated = (*pod).clone().with_nominated(node_name);
                queue.push_front(Arc::new(nominated));
            }
            Decision::Wait(why) => result.pending.push((pod, why)),
            _ => result.pending.push((pod, Rejection::default())),
        }
    }
    // One that was placed and then had to make room is where it went last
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
    result.cluster = trial;
    result
}

/// A pod as its owner makes it again.
fn anew(pod: &PodInfo) -> Arc<PodInfo> {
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
    trial: &mut Snapshot,
    homeless: &mut Vec<Arc<PodInfo>>,
    ended: &mut Vec<Arc<PodInfo>>,
) {
    for pod in trial.pods(node).to_vec() {
        trial.remove_pod(&pod.uid, node);
        trial.vacate_devices(&pod);
        let selector = pod.selector.as_ref();
        let tied = selector.is_some_and(|s| {
            let possible = trial.select(s);
            s.any.is_some() && possible.len() == 1 && possible.contains(node)
        });
        match tied {
            true => ended.push(pod),
            false => homeless.push(anew(&pod)),
        }
    }
    if let Some(info) = trial.info(node) {
        let cordoned = (**info).clone().with_unschedulable(true);
        trial.set_node(cordoned);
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
            let room = Resources::new(1_000, 1 << 30);
            cluster.set_node(NodeInfo::new(*name).with_allocatable(room));
        }
        cluster
    }

    fn names(of: &[(Arc<PodInfo>, String)]) -> Vec<String> {
        let each = of.iter().map(|(pod, node)| format!("{} {node}", pod.name));
        each.collect()
    }

    #[test]
    fn a_drain_moves_pods_and_says_who_would_wait() {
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
    fn whoever_makes_room_goes_elsewhere_if_he_can() {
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
