use super::{domains::Domains, groups::Groups};
use crate::{
    Cure, Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, PodSelector, Prepared, Reason,
    Rejection, ScorePlugin, Snapshot, Spread,
};
use std::sync::Arc;

/// Spreads pods over nodes, zones and whatever else labels of nodes tell apart, as they ask, or by default those that do the same work.
#[derive(Debug)]
pub struct PodTopologySpread {
    defaults: Vec<Spread>,
    /// Those defaults are for clusters of any kind: a node without a zone is a place all the same.
    lenient: bool,
    groups: Groups,
    must: Vec<Must>,
    /// Nodes that a wish does not know, by their place among those that are scored.
    left_out: Vec<bool>,
    sums: Vec<f64>,
}

/// A constraint that must hold, worked out for one pod.
#[derive(Debug)]
struct Must {
    domains: Arc<Domains>,
    /// The domains that have too many already.
    full: Vec<usize>,
}

const NAME: &str = "PodTopologySpread";
const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const UNEVEN: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints",
    Cure::Preemption,
);
const NO_LABEL: Reason = Reason::fixed(
    "node(s) didn't match pod topology spread constraints (missing required label)",
    Cure::None,
);

impl Default for PodTopologySpread {
    /// Pods that do the same work and ask for nothing are spread over nodes, and more so over zones, where that is to be had.
    fn default() -> Self {
        let wish = |skew, label: &str| {
            Spread::new(skew, label, PodSelector::default()).with_required(false)
        };
        Self {
            lenient: true,
            ..Self::new([wish(3, HOSTNAME), wish(5, ZONE)])
        }
    }
}

impl PodTopologySpread {
    /// Spreads pods that do the same work and ask for nothing by `defaults`, of which [`Spread::pods`] is not looked at.
    pub fn new(defaults: impl IntoIterator<Item = Spread>) -> Self {
        Self {
            defaults: defaults.into_iter().collect(),
            lenient: false,
            groups: Groups::default(),
            must: vec![],
            left_out: vec![],
            sums: vec![],
        }
    }

    /// The constraints that hold for a pod, and whether it named them itself.
    fn asked(&self, pod: &PodInfo, required: bool) -> (Vec<Spread>, bool) {
        if !pod.spread.is_empty() {
            let own = pod.spread.iter().filter(|s| s.required == required);
            return (own.cloned().collect(), true);
        }
        if pod.peers.is_empty() {
            return (vec![], false);
        }
        let defaults = self.defaults.iter().filter(|s| s.required == required);
        let mut defaults: Vec<_> = defaults.cloned().collect();
        defaults.iter_mut().for_each(|s| s.pods = pod.peers.clone());
        (defaults, false)
    }
}

/// To the nearest whole number, for those that are not negative.
fn rounded(sum: f64) -> i64 {
    let whole = sum as i64;
    whole + i64::from(sum - whole as f64 >= 0.5)
}

fn labels(of: &[Spread]) -> Vec<Arc<str>> {
    of.iter().map(|s| s.topology.clone()).collect()
}

impl FilterPlugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> Prepared {
        self.must.clear();
        let (asked, _) = self.asked(pod, true);
        if asked.is_empty() {
            return Prepared::Skip;
        }
        self.groups.sync(cluster);
        let known_by = labels(&asked);
        for spread in asked {
            let (_, places) = self.groups.of(pod, &spread, &known_by, cluster);
            let own = i64::from(spread.pods.matches(&pod.labels));
            let most = spread.max_skew + places.fewest(spread.min_places) - own;
            let there = places.there.iter().enumerate();
            self.must.push(Must {
                full: there.filter(|(_, n)| **n > most).map(|(d, _)| d).collect(),
                domains: places.domains.clone(),
            });
        }
        Prepared::Filter
    }

    fn filter(&mut self, _: &PodInfo, _: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        for must in &self.must {
            let mut unlabelled = nodes.clone();
            unlabelled.subtract(&must.domains.known);
            why.refuse(NAME, &NO_LABEL, &unlabelled);
            nodes.subtract(&unlabelled);
            if !must.full.is_empty() {
                let mut uneven = NodeSet::default();
                for domain in &must.full {
                    must.domains.add_to(&mut uneven, *domain);
                }
                uneven.intersect(nodes);
                why.refuse(NAME, &UNEVEN, &uneven);
                nodes.subtract(&uneven);
            }
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let (asked, _) = self.asked(pod, true);
        let counted = |other: &PodInfo| {
            let one = |s: &Spread| s.pods.matches(&other.labels);
            other.namespace == pod.namespace && asked.iter().any(one)
        };
        let known = |n: &NodeInfo| asked.iter().all(|s| n.labels.contains_key(&s.topology));
        match event {
            Event::PodPlaced(other) | Event::PodRemoved(other) => counted(other),
            Event::PodResized { old, new } => counted(old) != counted(new),
            Event::NodeAdded(node) | Event::NodeRemoved(node) => known(node),
            Event::NodeChanged { old, new } => {
                let place = |s: &Spread| old.labels.get(&s.topology) != new.labels.get(&s.topology);
                known(old) != known(new)
                    || known(new) && (asked.iter().any(place) || old.taints != new.taints)
            }
            Event::Changed { old } => {
                let tolerates = old.tolerations != pod.tolerations;
                let one = |s: &Spread| s.pods.matches(&old.labels) != s.pods.matches(&pod.labels);
                asked.iter().any(|s| one(s) || tolerates && s.heed_taints)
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
        !self.asked(pod, false).0.is_empty()
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let (asked, own) = self.asked(pod, false);
        self.groups.sync(cluster);
        // By default every node is a place; who names constraints himself leaves out those without the labels
        let known_by = match own || !self.lenient {
            true => labels(&asked),
            false => vec![],
        };
        self.left_out.clear();
        self.left_out.resize(nodes.len(), false);
        for label in &known_by {
            let domains = self.groups.domains(cluster, label);
            for (out, node) in self.left_out.iter_mut().zip(nodes) {
                *out |= !domains.known.contains(*node);
            }
        }
        let left = self.left_out.iter().filter(|out| !**out).count();
        self.sums.clear();
        self.sums.resize(nodes.len(), 0.0);
        for spread in asked {
            let (by_node, places) = self.groups.of(pod, &spread, &known_by, cluster);
            let domains = &places.domains;
            let each_node = &*spread.topology == HOSTNAME;
            let scored = || nodes.iter().zip(&self.left_out).filter(|(_, out)| !**out);
            let size = if each_node {
                left
            } else {
                // Nodes without the label are one more place
                let mut seen = vec![false; domains.count() + 1];
                for (node, _) in scored() {
                    seen[domains.of(*node).unwrap_or(domains.count())] = true;
                }
                seen.iter().filter(|s| **s).count()
            };
            let weight = ((size + 2) as f64).ln();
            let allowed = (spread.max_skew - 1) as f64;
            for (sum, node) in self.sums.iter_mut().zip(nodes) {
                if let Some(place) = domains.of(*node) {
                    let count = match each_node {
                        true => by_node[node.index()],
                        false => places.there[place],
                    };
                    *sum += count as f64 * weight + allowed;
                }
            }
        }
        for ((out, sum), left_out) in out.iter_mut().zip(&self.sums).zip(&self.left_out) {
            *out = if *left_out { 0 } else { rounded(*sum) };
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        let scored = || out.iter().zip(&self.left_out).filter(|(_, left)| !**left);
        let most = scored().map(|(p, _)| *p).max().unwrap_or(0).max(0);
        let least = scored().map(|(p, _)| *p).min().unwrap_or(0);
        for (points, left_out) in out.iter_mut().zip(&self.left_out) {
            *points = match (left_out, most) {
                (true, _) => 0,
                (_, 0) => 100,
                _ => 100 * (most + least - *points) / most,
            };
        }
    }
}
