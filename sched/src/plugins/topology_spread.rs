use super::{
    domains::Domains,
    groups::Groups,
    normalize::{extremes, rescale},
    shares::{float, floor},
};
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, PodSelector, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot, SpreadConstraint,
};
use std::sync::Arc;

/// Spreads pods over nodes, zones and whatever else labels of nodes tell apart, as they ask, or by default those that do the same work.
#[derive(Debug)]
pub struct PodTopologySpread {
    defaults: Vec<SpreadConstraint>,
    /// Those defaults are for clusters of any kind: a node without a zone is a place all the same.
    lenient: bool,
    groups: Groups,
    must: Vec<Must>,
    /// Nodes that a wish does not know, by their place among those that are scored.
    left_out: Vec<usize>,
    sums: Vec<f64>,
}

/// A constraint that must hold, worked out for one pod.
#[derive(Debug)]
struct Must {
    domains: Arc<Domains>,
    /// The nodes of the domains that have too many already.
    full: NodeSet,
}

const NAME: &str = "PodTopologySpread";
const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const UNEVEN: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints",
    Resolution::Preemption,
);
const NO_LABEL: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints (missing required label)",
    Resolution::None,
);

impl Default for PodTopologySpread {
    /// Pods that do the same work and ask for nothing are spread over nodes, and more so over zones, where that is to be had.
    fn default() -> Self {
        let wish = |skew, label: &str| {
            SpreadConstraint::new(skew, label, PodSelector::default()).with_required(false)
        };
        Self {
            lenient: true,
            ..Self::new([wish(3, HOSTNAME), wish(5, ZONE)])
        }
    }
}

impl PodTopologySpread {
    /// Spreads pods that do the same work and ask for nothing by `defaults`, of which [`SpreadConstraint::pods`] is not looked at.
    pub fn new(defaults: impl IntoIterator<Item = SpreadConstraint>) -> Self {
        Self {
            defaults: defaults.into_iter().collect(),
            lenient: false,
            groups: Groups::default(),
            must: vec![],
            left_out: vec![],
            sums: vec![],
        }
    }
}

/// The constraints that hold for a pod, its own or else `defaults`, each with the pods that it counts.
fn constraints<'a>(
    defaults: &'a [SpreadConstraint],
    pod: &'a PodInfo,
    required: bool,
) -> impl Iterator<Item = (&'a SpreadConstraint, &'a PodSelector)> + Clone {
    let by_default = pod.spread.is_empty() && !pod.peers.is_empty();
    let all = if by_default { defaults } else { &pod.spread };
    let asked = all.iter().filter(move |s| s.required == required);
    asked.map(move |s| (s, if by_default { &pod.peers } else { &s.pods }))
}

/// To the nearest whole number; 0 for those that are negative.
fn rounded(sum: f64) -> i64 {
    let whole = floor(sum.max(0.0));
    whole + i64::from(sum - float(whole) >= 0.5)
}

fn labels<'a>(of: impl Iterator<Item = (&'a SpreadConstraint, &'a PodSelector)>) -> Vec<Arc<str>> {
    of.map(|(s, _)| s.topology.clone()).collect()
}

impl FilterPlugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.must.clear();
        let asked = constraints(&self.defaults, pod, true);
        let known_by = labels(asked.clone());
        if known_by.is_empty() {
            return PreFilterResult::Skip;
        }
        self.groups.sync(cluster);
        for (spread, pods) in asked {
            let (_, places) = self.groups.of(pod, (spread, pods), &known_by, cluster);
            let own = i64::from(pods.matches(&pod.labels));
            let levels = places.levels();
            self.must.push(Must {
                full: levels.above(spread.max_skew + levels.fewest(spread.min_places) - own),
                domains: places.domains.clone(),
            });
        }
        PreFilterResult::Filter
    }

    fn filter(&mut self, _: &PodInfo, _: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        for must in &self.must {
            let mut unlabelled = nodes.clone();
            unlabelled.subtract(&must.domains.known);
            why.refuse(NAME, &NO_LABEL, &unlabelled);
            nodes.subtract(&unlabelled);
            let mut uneven = must.full.clone();
            uneven.intersect(nodes);
            why.refuse(NAME, &UNEVEN, &uneven);
            nodes.subtract(&uneven);
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let asked = || constraints(&self.defaults, pod, true);
        let counted = |other: &PodInfo| {
            other.namespace == pod.namespace && asked().any(|(_, pods)| pods.matches(&other.labels))
        };
        let known = |n: &NodeInfo| asked().all(|(s, _)| n.labels.contains_key(&s.topology));
        match event {
            Event::PodPlaced(other) | Event::PodRemoved(other) => counted(other),
            Event::PodResized { old, new } => counted(old) != counted(new),
            Event::NodeAdded(node) | Event::NodeRemoved(node) => known(node),
            Event::NodeChanged { old, new } => {
                let place = |s: &SpreadConstraint| {
                    old.labels.get(&s.topology) != new.labels.get(&s.topology)
                };
                known(old) != known(new)
                    || known(new) && (asked().any(|(s, _)| place(s)) || old.taints != new.taints)
            }
            Event::Changed { old } => {
                let tolerates = old.tolerations != pod.tolerations;
                let one =
                    |pods: &PodSelector| pods.matches(&old.labels) != pods.matches(&pod.labels);
                asked().any(|(s, pods)| one(pods) || tolerates && s.heed_taints)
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
        let asked = constraints(&self.defaults, pod, false);
        self.groups.sync(cluster);
        // By default every node is a place; who names constraints himself leaves out those without the labels
        let known_by = match !pod.spread.is_empty() || !self.lenient {
            true => labels(asked.clone()),
            false => vec![],
        };
        let mut known = cluster.nodes().clone();
        for label in &known_by {
            known.intersect(&self.groups.domains(cluster, label).known);
        }
        self.left_out.clear();
        if known != *cluster.nodes() {
            let unknown = (0..nodes.len()).filter(|i| !known.contains(nodes[*i]));
            self.left_out.extend(unknown);
        }
        self.sums.clear();
        self.sums.resize(nodes.len(), 0.0);
        for (spread, pods) in asked {
            let (by_node, places) = self.groups.of(pod, (spread, pods), &known_by, cluster);
            let (domains, there) = (&*places.domains, &places.there[..]);
            let each_node = &*spread.topology == HOSTNAME;
            let size = match each_node {
                true => nodes.len() - self.left_out.len(),
                false => domains.count_among(nodes.iter().copied().filter(|n| known.contains(*n))),
            };
            let weight = ((size + 2) as f64).ln();
            let allowed = (spread.max_skew - 1) as f64;
            for (sum, node) in self.sums.iter_mut().zip(nodes) {
                if let Some(place) = domains.of(*node) {
                    let count = match each_node {
                        true => by_node[node.index()],
                        false => there[place],
                    };
                    *sum += count as f64 * weight + allowed;
                }
            }
        }
        for (out, sum) in out.iter_mut().zip(&self.sums) {
            *out = rounded(*sum);
        }
        self.left_out.iter().for_each(|i| out[*i] = 0);
    }

    fn normalize(&self, out: &mut [i64]) {
        // Below all others, so that they end at 0
        self.left_out.iter().for_each(|i| out[*i] = -1);
        let (least, most) = extremes(out.iter().copied().filter(|points| *points >= 0));
        rescale(out, (least, most), |points| match most {
            0 => 100,
            _ => 100 * (most + least - points) / most,
        });
    }
}
