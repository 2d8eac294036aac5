//! Source: `pkg/scheduler/framework/plugins/tainttoleration/taint_toleration.go`.

use super::normalize::down_from_100;
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, Reason, Rejection, Remedy, Resolution,
    Scope, ScorePlugin, Snapshot, Taint, TaintEffect,
};

/// A plugin that rejects nodes with taints that the pod does not tolerate, and prefers nodes with
/// fewer untolerated `PreferNoSchedule` taints.
#[derive(Debug, Default)]
pub struct TaintToleration {
    /// For each distinct taint set in the cluster, the number of taints that count against the pod.
    untolerated_counts: Vec<i64>,
}

const REASON: Reason = Reason::fixed("node(s) had untolerated taint(s)", Resolution::None);

fn forbids(pod: &PodInfo, taint: &Taint) -> bool {
    taint.effect != TaintEffect::PreferNoSchedule && !pod.tolerates(taint)
}

fn discourages(pod: &PodInfo, taint: &Taint) -> bool {
    taint.effect == TaintEffect::PreferNoSchedule && !pod.tolerates(taint)
}

impl TaintToleration {
    /// Counts the taints in each set for which `is_untolerated` holds. Returns whether there are
    /// any.
    fn count_untolerated(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        is_untolerated: fn(&PodInfo, &Taint) -> bool,
    ) -> bool {
        self.untolerated_counts.clear();
        let (sets, _) = cluster.taints();
        let counts = sets.map(|set| set.iter().filter(|t| is_untolerated(pod, t)).count() as i64);
        self.untolerated_counts.extend(counts);
        self.untolerated_counts.iter().any(|n| *n > 0)
    }
}

impl FilterPlugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn reads_annotations(&self) -> bool {
        false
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
        if !self.count_untolerated(pod, cluster, forbids) {
            return;
        }
        let (_, set_of) = cluster.taints();
        let untolerated = |n: &NodeId| self.untolerated_counts[set_of[n.index()] as usize] > 0;
        let rejected = nodes.iter().filter(untolerated).collect();
        why.refuse("TaintToleration", &REASON, &rejected);
        nodes.subtract(&rejected);
    }

    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        let taints = cluster.info(node).into_iter().flat_map(|info| &info.taints);
        let untolerated = taints.filter(|t| forbids(pod, t));
        untolerated.cloned().map(Remedy::Tolerate).collect()
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let is_tolerated = |node: &NodeInfo| !node.taints.iter().any(|t| forbids(pod, t));
        match event {
            Event::NodeAdded(node) => is_tolerated(node),
            Event::NodeChanged { old, new } => !is_tolerated(old) && is_tolerated(new),
            Event::Changed { old } => old.tolerations.len() != pod.tolerations.len(),
            _ => false,
        }
    }
}

impl ScorePlugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        if self.count_untolerated(pod, cluster, discourages) {
            let (_, set_of) = cluster.taints();
            for (out, node) in out.iter_mut().zip(nodes) {
                *out = self.untolerated_counts[set_of[node.index()] as usize];
            }
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        down_from_100(out);
    }
}
