//! Sources: `pkg/scheduler/framework/plugins/podtopologyspread/filtering.go` and
//! `pkg/scheduler/framework/plugins/podtopologyspread/scoring.go`.

use super::{
    domains::Domains,
    normalize::{min_max, rescale},
    resource_usage::{float, floor},
    spread_counts::SpreadCounts,
};
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, PodSelector, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot, SpreadConstraint,
};
use std::sync::Arc;

/// A plugin that enforces and scores topology spread constraints.
///
/// A pod without constraints is spread among its [`peers`](PodInfo::peers) by the default
/// constraints.
#[derive(Debug)]
pub struct PodTopologySpread {
    defaults: Vec<SpreadConstraint>,
    /// Whether these are the system defaults, under which a node without a zone label is still
    /// scored.
    system_defaulted: bool,
    spread_counts: SpreadCounts,
    hard: Vec<HardConstraint>,
    /// The indexes, among the scored nodes, of those that lack a topology key.
    ignored_nodes: Vec<usize>,
    sums: Vec<f64>,
}

/// A `DoNotSchedule` constraint, evaluated for one pod.
#[derive(Debug)]
struct HardConstraint {
    domains: Arc<Domains>,
    /// The nodes of the domains in which the pod would exceed the maximum skew.
    skewed_nodes: NodeSet,
}

const NAME: &str = "PodTopologySpread";
const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const SKEW_EXCEEDED: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints",
    Resolution::Preemption,
);
const NO_LABEL: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints (missing required label)",
    Resolution::None,
);

impl Default for PodTopologySpread {
    /// Uses kube-scheduler's system defaults: `ScheduleAnyway` with a maximum skew of 3 across
    /// nodes and 5 across zones.
    fn default() -> Self {
        let soft = |skew, label: &str| {
            SpreadConstraint::new(skew, label, PodSelector::default()).with_required(false)
        };
        Self {
            system_defaulted: true,
            ..Self::new([soft(3, HOSTNAME), soft(5, ZONE)])
        }
    }
}

impl PodTopologySpread {
    /// Creates the plugin with custom default constraints. Their [`SpreadConstraint::pods`] is
    /// ignored in favour of the pod's [`peers`](PodInfo::peers).
    pub fn new(defaults: impl IntoIterator<Item = SpreadConstraint>) -> Self {
        Self {
            defaults: defaults.into_iter().collect(),
            system_defaulted: false,
            spread_counts: SpreadCounts::default(),
            hard: vec![],
            ignored_nodes: vec![],
            sums: vec![],
        }
    }
}

/// Returns the pod's own constraints, or else `defaults`, each with the selector of the pods that
/// it counts.
fn constraints<'a>(
    defaults: &'a [SpreadConstraint],
    pod: &'a PodInfo,
    required: bool,
) -> impl Iterator<Item = (&'a SpreadConstraint, &'a PodSelector)> + Clone {
    let by_default = pod.spread.is_empty() && !pod.peers.is_empty();
    let all = if by_default { defaults } else { &pod.spread };
    let applicable = all.iter().filter(move |s| s.required == required);
    applicable.map(move |s| (s, if by_default { &pod.peers } else { &s.pods }))
}

/// Rounds to the nearest integer. Negative values become 0.
fn rounded(sum: f64) -> i64 {
    let whole = floor(sum.max(0.0));
    whole + i64::from(sum - float(whole) >= 0.5)
}

fn topology_keys<'a>(
    of: impl Iterator<Item = (&'a SpreadConstraint, &'a PodSelector)>,
) -> Vec<Arc<str>> {
    of.map(|(s, _)| s.topology.clone()).collect()
}

impl FilterPlugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.hard.clear();
        let applicable = constraints(&self.defaults, pod, true);
        let required_labels = topology_keys(applicable.clone());
        if required_labels.is_empty() {
            return PreFilterResult::Skip;
        }
        self.spread_counts.sync(cluster);
        for (spread, pods) in applicable {
            let (_, domain_counts) =
                self.spread_counts
                    .counts(pod, (spread, pods), &required_labels, cluster);
            let self_match = i64::from(pods.matches(&pod.labels));
            let by_count = domain_counts.by_count();
            self.hard.push(HardConstraint {
                skewed_nodes: by_count.above(
                    spread.max_skew + by_count.global_minimum(spread.min_places) - self_match,
                ),
                domains: domain_counts.domains.clone(),
            });
        }
        PreFilterResult::Filter
    }

    fn filter(&mut self, _: &PodInfo, _: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        for hard in &self.hard {
            let mut unlabelled = nodes.clone();
            unlabelled.subtract(&hard.domains.labelled);
            why.refuse(NAME, &NO_LABEL, &unlabelled);
            nodes.subtract(&unlabelled);
            let mut skewed = hard.skewed_nodes.clone();
            skewed.intersect(nodes);
            why.refuse(NAME, &SKEW_EXCEEDED, &skewed);
            nodes.subtract(&skewed);
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let applicable = || constraints(&self.defaults, pod, true);
        let counted = |other: &PodInfo| {
            other.namespace == pod.namespace
                && applicable().any(|(_, pods)| pods.matches(&other.labels))
        };
        let labelled = |n: &NodeInfo| applicable().all(|(s, _)| n.labels.contains_key(&s.topology));
        match event {
            Event::PodPlaced(other) | Event::PodRemoved(other) => counted(other),
            Event::PodResized { old, new } => counted(old) != counted(new),
            Event::NodeAdded(node) | Event::NodeRemoved(node) => labelled(node),
            Event::NodeChanged { old, new } => {
                let domain = |s: &SpreadConstraint| {
                    old.labels.get(&s.topology) != new.labels.get(&s.topology)
                };
                labelled(old) != labelled(new)
                    || labelled(new)
                        && (applicable().any(|(s, _)| domain(s)) || old.taints != new.taints)
            }
            Event::Changed { old } => {
                let tolerations_changed = old.tolerations != pod.tolerations;
                let match_changed =
                    |pods: &PodSelector| pods.matches(&old.labels) != pods.matches(&pod.labels);
                applicable()
                    .any(|(s, pods)| match_changed(pods) || tolerations_changed && s.heed_taints)
            }
            _ => false,
        }
    }
}

impl ScorePlugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, _: &Snapshot) -> bool {
        constraints(&self.defaults, pod, false).next().is_some()
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let applicable = constraints(&self.defaults, pod, false);
        self.spread_counts.sync(cluster);
        // The system defaults score every node. Other constraints ignore nodes that lack a topology
        // key.
        let required_labels = if !pod.spread.is_empty() || !self.system_defaulted {
            topology_keys(applicable.clone())
        } else {
            vec![]
        };
        let mut labelled = cluster.nodes().clone();
        for label in &required_labels {
            labelled.intersect(&self.spread_counts.domains(cluster, label).labelled);
        }
        self.ignored_nodes.clear();
        if labelled != *cluster.nodes() {
            let unknown = (0..nodes.len()).filter(|i| !labelled.contains(nodes[*i]));
            self.ignored_nodes.extend(unknown);
        }
        self.sums.clear();
        self.sums.resize(nodes.len(), 0.0);
        for (spread, pods) in applicable {
            let (by_node, domain_counts) =
                self.spread_counts
                    .counts(pod, (spread, pods), &required_labels, cluster);
            let domains = &*domain_counts.domains;
            let pods_by_domain = &domain_counts.pods_by_domain[..];
            let is_hostname = &*spread.topology == HOSTNAME;
            let size = if is_hostname {
                nodes.len() - self.ignored_nodes.len()
            } else {
                domains.count_among(nodes.iter().copied().filter(|n| labelled.contains(*n)))
            };
            let weight = ((size + 2) as f64).ln();
            let allowed = (spread.max_skew - 1) as f64;
            for (sum, node) in self.sums.iter_mut().zip(nodes) {
                if let Some(domain) = domains.of(*node) {
                    let count = if is_hostname {
                        by_node[node.index()]
                    } else {
                        pods_by_domain[domain]
                    };
                    *sum += count as f64 * weight + allowed;
                }
            }
        }
        for (out, sum) in out.iter_mut().zip(&self.sums) {
            *out = rounded(*sum);
        }
        self.ignored_nodes.iter().for_each(|i| out[*i] = 0);
    }

    fn normalize(&self, out: &mut [i64]) {
        // Put the ignored nodes below the range, so that they are rescaled to 0.
        self.ignored_nodes.iter().for_each(|i| out[*i] = -1);
        let (min, max) = min_max(out.iter().copied().filter(|score| *score >= 0));
        rescale(out, (min, max), |score| match max {
            0 => 100,
            _ => 100 * (max + min - score) / max,
        });
    }
}
