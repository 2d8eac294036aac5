use super::{
    domains::Topology,
    normalize::{extremes, rescale},
    presence::{Gift, Presence},
    terms::{Terms, means},
};
use crate::{
    AffinityTerm, Change, Event, FilterPlugin, NodeId, NodeSet, PodInfo, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot, SnapshotVersion, lru::Lru, snapshot::LabelBloom,
};
use std::sync::Arc;

/// Keeps pods near those that they need and away from those that they must not meet, and heeds their wishes about others.
///
/// Pods of a workload ask for the same, so what it knows it keeps, and brings up to date pod by pod.
#[derive(Debug)]
pub struct InterPodAffinity {
    /// Points for being near those who need it.
    needed: i64,
    /// Who has no wishes himself is not bothered with those of others.
    deaf: bool,
    /// Of which state of the cluster the following is.
    at: Option<SnapshotVersion>,
    changes: Vec<Change>,
    topology: Topology,
    /// Whom pods that are there must not have near them.
    repelling: Terms<()>,
    /// Whom they need or want near them, or away, and how much.
    wishing: Terms<i64>,
    /// Pods that are all meant by several terms, which pods asked for lately.
    asked: Lru<Asked, 64>,
    near: Vec<NodeSet>,
    /// The nodes that have all the labels which the pod's needs are about.
    known: Option<NodeSet>,
    /// Nobody is there whom the pod must be near, and it is one of them itself: it may go first.
    first: bool,
    unwelcome: NodeSet,
    apart: NodeSet,
    gifts: Vec<Gift>,
    scratch: Vec<i64>,
}

#[derive(Debug)]
struct Asked {
    terms: Vec<AffinityTerm>,
    topology: Arc<str>,
    there: Presence,
}

impl Default for InterPodAffinity {
    fn default() -> Self {
        Self::new(1, false)
    }
}

const NAME: &str = "InterPodAffinity";
const ALONE: Reason = Reason::fixed("node(s) didn't match pod affinity rules", Resolution::None);
const CROWDED: Reason = Reason::fixed(
    "node(s) didn't match pod anti-affinity rules",
    Resolution::Preemption,
);
const UNWELCOME: Reason = Reason::fixed(
    "node(s) didn't satisfy existing pods anti-affinity rules",
    Resolution::Preemption,
);

impl InterPodAffinity {
    /// `needed` points, from 0 to 100, are given for being near pods that need the company. With `deaf`, the wishes of pods that are there count only
    /// for pods with wishes of their own.
    pub fn new(needed: i64, deaf: bool) -> Self {
        Self {
            needed,
            deaf,
            at: None,
            changes: vec![],
            topology: Topology::default(),
            repelling: Terms::default(),
            wishing: Terms::default(),
            asked: Lru::default(),
            near: vec![],
            known: None,
            first: false,
            unwelcome: NodeSet::default(),
            apart: NodeSet::default(),
            gifts: vec![],
            scratch: vec![],
        }
    }

    /// Learns what has changed in the cluster.
    fn sync(&mut self, cluster: &Snapshot) {
        let mut changes = std::mem::take(&mut self.changes);
        let at = self.at.as_ref();
        if at.is_some_and(|at| cluster.changes_since(at, &mut changes)) {
            for change in changes.drain(..) {
                match change {
                    Change::Placed(pod, node) => self.count(&pod, node, 1, cluster),
                    Change::Left(pod, node) => self.count(&pod, node, -1, cluster),
                    // Which pods a term means may depend on labels of namespaces
                    Change::Namespaces => self.asked.clear(),
                    _ => {}
                }
            }
        } else {
            self.asked.clear();
            self.repelling = Terms::default();
            self.wishing = Terms::default();
            for node in cluster.nodes_with_pod_affinity().iter() {
                for pod in cluster.pods(node) {
                    self.count(pod, node, 1, cluster);
                }
            }
        }
        self.changes = changes;
        self.at = Some(cluster.version());
    }

    fn count(&mut self, pod: &PodInfo, node: NodeId, pods: i64, cluster: &Snapshot) {
        for term in &pod.apart {
            self.repelling.add(term, (), node, pods);
        }
        if self.needed > 0 {
            for term in &pod.near {
                self.wishing.add(term, self.needed, node, pods);
            }
        }
        for wish in &pod.company {
            self.wishing.add(&wish.term, wish.weight, node, pods);
        }
        for asked in self.asked.iter_mut() {
            if asked.terms.iter().all(|t| means(t, pod, cluster)) {
                asked.there.add(node, pods);
            }
        }
    }

    /// Where pods are that all of `terms` mean, and who is near them by `topology`.
    fn ask(
        &mut self,
        cluster: &Snapshot,
        topology: &Arc<str>,
        terms: &[AffinityTerm],
    ) -> &Presence {
        let same = |a: &Asked| a.topology == *topology && a.terms == terms;
        let asked = self.asked.take(same).unwrap_or_else(|| {
            let mut there = Presence::new(topology);
            let labels = LabelBloom::required(terms.iter().map(|t| &t.pods));
            for (pod, node) in cluster.pods_that_may_have(labels) {
                if terms.iter().all(|t| means(t, pod, cluster)) {
                    there.add(node, 1);
                }
            }
            Asked {
                terms: terms.to_vec(),
                topology: topology.clone(),
                there,
            }
        });
        let asked = self.asked.put(asked);
        asked.there.refresh(cluster, &mut self.topology);
        &asked.there
    }
}

impl FilterPlugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.sync(cluster);
        self.unwelcome = self.repelling.near(pod, cluster, &mut self.topology);
        self.near.clear();
        self.known = None;
        for term in &pod.near {
            let there = self.ask(cluster, &term.topology, &pod.near);
            let (near, known) = (there.near().clone(), there.known().clone());
            self.near.push(near);
            match &mut self.known {
                Some(all) => all.intersect(&known),
                none => *none = Some(known),
            }
        }
        let nobody = self.near.iter().all(NodeSet::is_empty);
        self.first = nobody && pod.near.iter().all(|t| means(t, pod, cluster));
        self.apart.clear();
        for term in &pod.apart {
            let there = self.ask(cluster, &term.topology, std::slice::from_ref(term));
            let near = there.near().clone();
            self.apart.union(&near);
        }
        if pod.near.is_empty() && pod.apart.is_empty() && self.unwelcome.is_empty() {
            return PreFilterResult::Skip;
        }
        PreFilterResult::Filter
    }

    fn filter(&mut self, _: &PodInfo, _: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        if let Some(known) = &self.known {
            let mut company = nodes.clone();
            company.intersect(known);
            if !self.first {
                self.near.iter().for_each(|near| company.intersect(near));
            }
            let mut alone = nodes.clone();
            alone.subtract(&company);
            why.refuse(NAME, &ALONE, &alone);
            *nodes = company;
        }
        for (reason, near) in [(&CROWDED, &self.apart), (&UNWELCOME, &self.unwelcome)] {
            if !near.is_empty() {
                let mut refused = nodes.clone();
                refused.intersect(near);
                why.refuse(NAME, reason, &refused);
                nodes.subtract(near);
            }
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        // Without a cluster at hand, labels of namespaces may always fit
        let means = |term: &AffinityTerm, pod: &PodInfo| {
            (term.namespaces.contains(&pod.namespace) || term.namespace_labels.is_some())
                && term.pods.matches(&pod.labels)
        };
        let near =
            |other: &PodInfo| !pod.near.is_empty() && pod.near.iter().all(|t| means(t, other));
        let apart = |other: &PodInfo| {
            pod.apart.iter().any(|t| means(t, other)) || other.apart.iter().any(|t| means(t, pod))
        };
        let mut terms = pod.near.iter().chain(&pod.apart);
        match event {
            _ if event.is_taint_update() => true,
            Event::PodPlaced(other) => near(other),
            Event::PodRemoved(other) => apart(other),
            Event::PodResized { old, new } => !near(old) && near(new) || apart(old) && !apart(new),
            Event::NodeAdded(node) => {
                let known = |t: &AffinityTerm| node.labels.contains_key(&t.topology);
                pod.near.iter().all(known)
            }
            Event::NodeChanged { old, new } => {
                terms.any(|t| old.labels.get(&t.topology) != new.labels.get(&t.topology))
            }
            Event::Changed { old } => old.labels != pod.labels,
            _ => false,
        }
    }
}

impl ScorePlugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        NAME
    }

    /// The work is done here, since only then it is known whether anybody has a wish.
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        if self.deaf && pod.company.is_empty() {
            return false;
        }
        self.sync(cluster);
        let mut gifts = std::mem::take(&mut self.gifts);
        gifts.clear();
        let mut give = |there: &Presence, points: i64| {
            if !there.near().is_empty() {
                gifts.push(there.gift(points));
            }
        };
        for wish in &pod.company {
            let terms = std::slice::from_ref(&wish.term);
            give(self.ask(cluster, &wish.term.topology, terms), wish.weight);
        }
        self.wishing
            .about(pod, cluster, &mut self.topology, &mut give);
        self.gifts = gifts;
        !self.gifts.is_empty()
    }

    fn score(&mut self, _: &PodInfo, _: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        // They must not be kept: what they share with the counts would have to be copied at the next change
        for gift in self.gifts.drain(..) {
            gift.give(nodes, out, &mut self.scratch);
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        let (least, most) = extremes(out.iter().copied());
        rescale(out, (least, most), |points| match most - least {
            0 => 0,
            range => (100.0 * ((points - least) as f64 / range as f64)) as i64,
        });
    }
}
