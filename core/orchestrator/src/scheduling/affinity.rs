//! The rules that put affinity terms in force in a fleet.
//!
//! A scheduler follows Kubernetes, where every pod has a namespace, a term forbids nothing on a node
//! without its label, and a silent node stays in view. A fleet has no namespaces, and its scheduler
//! sees only the hosts that it may choose.

use super::rooms;
use luthier_sched::{
    AffinityTerm, LabelMap, NodeId, NodeSet, PodInfo, Reason, Rejection, Resolution, Snapshot,
};
use std::{collections::BTreeMap, sync::Arc};

/// The label that has a host's name, as the kubelet sets it.
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
/// The label of a host whose release has no kept places, leases or gangs.
pub(crate) const EARLIER_RELEASE: &str = "luthier/earlier-release";
/// The plugin that a rejection names for the reasons of the loop itself.
pub(super) const PLUGIN: &str = "FleetAffinity";
const DEFAULT_NAMESPACES: [&str; 2] = ["", "default"];
const UNSEEN_RUN: Reason = Reason::fixed(
    "node(s) didn't match pod anti-affinity rules",
    Resolution::None,
);
const EARLIER_HOST: Reason = Reason::fixed(
    "node(s) have an agent of a release without kept places, leases and gangs",
    Resolution::None,
);

/// Makes the empty namespace and `default` one for all terms and spread constraints of `pod`. A
/// term that names no namespace gets that of the pod, as in Kubernetes.
pub(super) fn resolve_namespaces(mut pod: PodInfo) -> PodInfo {
    let is_default = |namespace: &str| DEFAULT_NAMESPACES.contains(&namespace);
    let preferred = pod.company.iter_mut().map(|weighted| &mut weighted.term);
    for term in pod.near.iter_mut().chain(&mut pod.apart).chain(preferred) {
        if term.namespaces.is_empty() && term.namespace_labels.is_none() {
            term.namespaces.push(pod.namespace.clone());
        }
        if term.namespaces.iter().any(|it| is_default(it)) {
            term.namespaces.retain(|it| !is_default(it));
            term.namespaces.extend(DEFAULT_NAMESPACES.map(Arc::from));
        }
    }

    // A spread constraint counts the pods of exactly its own namespace.
    let is_spread = !(pod.spread.is_empty() && pod.peers.is_empty());
    if is_spread && is_default(&pod.namespace) {
        pod.namespace = Arc::default();
    }
    pod
}

/// Returns whether `term` selects `pod`. No namespace has labels.
pub(super) fn selects(term: &AffinityTerm, pod: &PodInfo) -> bool {
    let is_for_all = term
        .namespace_labels
        .as_ref()
        .is_some_and(|it| it.is_empty());
    (is_for_all || term.namespaces.contains(&pod.namespace)) && term.pods.matches(&pod.labels)
}

/// The hosts that a scheduler must not see when it places one pod.
#[derive(Default)]
pub(super) struct Hidden {
    nodes: NodeSet,
    reasons: Vec<(Reason, NodeSet)>,
}

impl Hidden {
    /// Hides the `avoided` hosts, those of an earlier release if it `needs_current`, and those on which the scheduler could not keep `pod` apart from
    /// others. `labels` has those of the hosts that have runs and are not in `cluster`.
    pub(super) fn new(
        pod: &PodInfo,
        avoided: &[String],
        needs_current: bool,
        cluster: &Snapshot,
        labels: &BTreeMap<String, LabelMap>,
    ) -> Self {
        let mut hidden = Self {
            nodes: avoided.iter().flat_map(|it| cluster.node(it)).collect(),
            reasons: vec![],
        };
        if needs_current {
            let earlier = cluster.labels().nodes(EARLIER_RELEASE, "");
            hidden.hide(EARLIER_HOST, earlier.iter().copied().collect());
        }
        for term in &pod.apart {
            hidden.hide_unenforceable(term, cluster);
        }
        hidden.hide_near_unseen_runs(pod, cluster, labels);
        hidden
    }

    /// Adds the hosts that are hidden from another pod of the same gang.
    pub(super) fn merge(&mut self, other: Self) {
        self.nodes.union(&other.nodes);
        self.reasons.extend(other.reasons);
    }

    /// Returns `cluster` without the hidden hosts, if there are any.
    pub(super) fn narrow(&self, cluster: &Snapshot) -> Option<Snapshot> {
        let mut narrowed = None;
        for node in self.nodes.iter() {
            narrowed
                .get_or_insert_with(|| cluster.fork())
                .remove_node(cluster.name(node));
        }
        narrowed
    }

    /// Adds the reasons for which hosts are hidden.
    pub(super) fn explain(&self, mut why: Rejection) -> Rejection {
        for (reason, nodes) in &self.reasons {
            why.refuse(PLUGIN, reason, nodes);
        }
        why
    }

    fn hide(&mut self, reason: Reason, nodes: NodeSet) {
        if !nodes.is_empty() {
            self.nodes.union(&nodes);
            self.reasons.push((reason, nodes));
        }
    }

    fn hide_unenforceable(&mut self, term: &AffinityTerm, cluster: &Snapshot) {
        let mut nodes = cluster.nodes().clone();
        let selector = term.namespace_labels.as_ref();
        let text = if selector.is_some_and(|it| !it.is_empty()) {
            "anti-affinity selects namespaces by labels, which a fleet does not have".to_owned()
        } else {
            let key = &term.topology;
            let labelled = cluster.labels().values(key).flat_map(|(_, nodes)| nodes);
            labelled.for_each(|node| nodes.remove(*node));
            format!("node(s) lack the label {key}, which anti-affinity needs")
        };
        self.hide(Reason::new(text, Resolution::None), nodes);
    }

    /// Hides the domains in which a run on a silent or hidden host repels `pod`.
    fn hide_near_unseen_runs(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        labels: &BTreeMap<String, LabelMap>,
    ) {
        let mut unseen = NodeSet::first(cluster.slots());
        unseen.subtract(cluster.nodes());
        unseen.union(&self.nodes);

        // Each round hides further hosts, whose runs are then unseen too.
        while !unseen.is_empty() {
            if pod.apart.is_empty() {
                unseen.intersect(cluster.nodes_with_pod_affinity());
            }
            let mut repelled = NodeSet::default();
            for node in unseen.iter() {
                let live = cluster.info(node).map(|info| &info.labels);
                let Some(labels) = live.or_else(|| labels.get(cluster.name(node))) else {
                    continue;
                };
                for key in repelling_keys(pod, node, cluster) {
                    let values = labels.get(key).into_iter();
                    let domain = values.flat_map(|value| cluster.labels().nodes(key, value));
                    domain.for_each(|node| repelled.insert(*node));
                }
            }
            repelled.subtract(&self.nodes);
            self.hide(UNSEEN_RUN, repelled.clone());
            unseen = repelled;
        }
    }
}

/// Returns the topology keys of the required terms between `pod` and the runs on `node`. An earlier
/// run of the same workload is no replica of it, and must not keep it from moving.
fn repelling_keys<'a>(pod: &'a PodInfo, node: NodeId, cluster: &'a Snapshot) -> Vec<&'a str> {
    let mut keys = vec![];
    let runs = cluster.pods(node).iter();
    for run in runs.filter(|run| rooms::owner(&run.uid) != &*pod.uid.0) {
        let own = pod.apart.iter().filter(|term| selects(term, run));
        let others = run.apart.iter().filter(|term| selects(term, pod));
        keys.extend(own.chain(others).map(|term| &*term.topology));
    }
    keys
}
