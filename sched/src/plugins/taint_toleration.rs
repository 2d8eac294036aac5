use super::normalize::down_from_100;
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, Reason, Rejection, Remedy, Resolution,
    Scope, ScorePlugin, Snapshot, Taint, TaintEffect,
};

/// Keeps pods off nodes whose taints they do not tolerate, and prefers nodes with fewer taints of the kind that only asks them to keep away.
#[derive(Debug, Default)]
pub struct TaintToleration {
    /// For each set of taints in the cluster: what it means to this pod.
    judged: Vec<i64>,
}

const REASON: Reason = Reason::fixed("node(s) had untolerated taint(s)", Resolution::None);

fn forbids(pod: &PodInfo, taint: &Taint) -> bool {
    taint.effect != TaintEffect::PreferNoSchedule && !pod.tolerates(taint)
}

fn discourages(pod: &PodInfo, taint: &Taint) -> bool {
    taint.effect == TaintEffect::PreferNoSchedule && !pod.tolerates(taint)
}

impl TaintToleration {
    /// Counts in each set of taints those that `pod` minds. `false`: none anywhere.
    fn judge(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        minds: fn(&PodInfo, &Taint) -> bool,
    ) -> bool {
        self.judged.clear();
        let (sets, _) = cluster.taints();
        let counts = sets.map(|set| set.iter().filter(|t| minds(pod, t)).count() as i64);
        self.judged.extend(counts);
        self.judged.iter().any(|n| *n > 0)
    }
}

impl FilterPlugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        if !self.judge(pod, cluster, forbids) {
            return;
        }
        let (_, set_of) = cluster.taints();
        let minded = |n: &NodeId| self.judged[set_of[n.index()] as usize] > 0;
        let refused = nodes.iter().filter(minded).collect();
        why.refuse("TaintToleration", &REASON, &refused);
        nodes.subtract(&refused);
    }

    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        let taints = cluster.info(node).into_iter().flat_map(|info| &info.taints);
        let minded = taints.filter(|t| forbids(pod, t));
        minded.cloned().map(Remedy::Tolerate).collect()
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let open = |node: &NodeInfo| !node.taints.iter().any(|t| forbids(pod, t));
        match event {
            Event::NodeAdded(node) => open(node),
            Event::NodeChanged { old, new } => !open(old) && open(new),
            Event::Changed { old } => old.tolerations.len() != pod.tolerations.len(),
            _ => false,
        }
    }
}

impl ScorePlugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        if self.judge(pod, cluster, discourages) {
            let (_, set_of) = cluster.taints();
            for (out, node) in out.iter_mut().zip(nodes) {
                *out = self.judged[set_of[node.index()] as usize];
            }
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        down_from_100(out);
    }
}
