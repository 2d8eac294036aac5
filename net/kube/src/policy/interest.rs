//! The pods of other nodes that this node's rules can depend on. It does no I/O.
//!
//! It may include too many, which costs a compilation, but never too few. A compilation reads only
//! these pods, so its cost does not grow with the rest of the cluster.

use super::{
    compile::selector,
    pods::{Labels, PodFacts},
};
use k8s_openapi::{
    api::{
        core::v1::{Namespace, Pod},
        networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicySpec},
    },
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use kube::{
    ResourceExt,
    core::{Selector, SelectorExt},
};
use luthier_kube::{ObjectKey, Objects, SelectExt};
use std::{collections::BTreeSet, sync::Arc};

/// The index of pods by the name of each of their ports.
pub(super) const BY_PORT_NAME: &str = "port-name";

/// The peers of the policies that can select a pod of this node.
#[derive(Debug, Default)]
pub(super) struct Interest {
    peers: Vec<Peer>,
    /// The ports that egress rules name. Any pod can define their numbers.
    egress_ports: BTreeSet<String>,
    /// The pods of the last compilation. It may have read a version that no delta
    /// shows, because deltas are coalesced.
    pub(super) compiled: BTreeSet<ObjectKey>,
}

#[derive(Debug)]
struct Peer {
    namespaces: Namespaces,
    pods: Selector,
    /// `pods` as the API has it, for the cache's index.
    pod_selector: Option<LabelSelector>,
}

#[derive(Debug)]
enum Namespaces {
    One(String),
    Matching(Selector),
}

impl Interest {
    /// Collects the peers of `policies`.
    pub(super) fn new(policies: &[Arc<NetworkPolicy>]) -> Self {
        let mut interest = Self::default();
        for policy in policies {
            let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
            let Some(spec) = &policy.spec else {
                continue;
            };
            for rule in spec.ingress.iter().flatten() {
                interest.add(namespace, rule.from.as_deref().unwrap_or_default());
            }
            for rule in spec.egress.iter().flatten() {
                interest.add(namespace, rule.to.as_deref().unwrap_or_default());
                for port in rule.ports.iter().flatten() {
                    if let Some(IntOrString::String(name)) = &port.port {
                        interest.egress_ports.insert(name.clone());
                    }
                }
            }
        }
        interest
    }

    /// Returns whether a rule can depend on `pod`, whose namespace has `labels` if they are known.
    pub(super) fn includes(&self, pod: &PodFacts, labels: Option<&Labels>) -> bool {
        let selects = |peer: &Peer| {
            let is_inside = match &peer.namespaces {
                Namespaces::One(name) => *name == pod.namespace,
                Namespaces::Matching(wanted) => labels.is_none_or(|labels| wanted.matches(labels)),
            };
            is_inside && peer.pods.matches(&pod.labels)
        };
        let mut ports = pod.named_ports.iter();
        let defines_port = ports.any(|(name, ..)| self.egress_ports.contains(name));
        !pod.addresses.is_empty() && (defines_port || self.peers.iter().any(selects))
    }

    /// Returns the pods that a rule can depend on, some of them more than once. It leaves out those
    /// that are selected by a namespace which is not cached yet.
    pub(super) fn find(
        &self,
        pods: &Objects<Pod>,
        namespaces: &Objects<Namespace>,
    ) -> Vec<Arc<Pod>> {
        let mut found = Vec::new();
        for name in &self.egress_ports {
            found.append(&mut pods.by_index(BY_PORT_NAME, name));
        }

        let mut all_namespaces = None;
        for peer in &self.peers {
            match &peer.namespaces {
                Namespaces::One(name) => found.append(&mut peer.pods_in(pods, name)),
                Namespaces::Matching(wanted) => {
                    let all = all_namespaces.get_or_insert_with(|| namespaces.list());
                    for namespace in all.iter().filter(|n| wanted.matches(n.labels())) {
                        found.append(&mut peer.pods_in(pods, &namespace.name_any()));
                    }
                }
            }
        }
        found
    }

    /// Adds the peers that select pods. An invalid selector selects none.
    fn add(&mut self, own: &str, peers: &[NetworkPolicyPeer]) {
        for peer in peers {
            let of_pods = peer.pod_selector.as_ref();
            let namespaces = match (&peer.namespace_selector, of_pods) {
                (None, None) => None,
                (None, Some(_)) => Some(Namespaces::One(own.to_owned())),
                (Some(wanted), _) => selector(Some(wanted)).map(Namespaces::Matching),
            };
            if let Some((namespaces, pods)) = namespaces.zip(selector(of_pods)) {
                self.peers.push(Peer {
                    namespaces,
                    pods,
                    pod_selector: of_pods.cloned(),
                });
            }
        }
    }
}

impl Peer {
    /// Returns the matching pods of one namespace, which are those that a policy there would select.
    fn pods_in(&self, pods: &Objects<Pod>, namespace: &str) -> Vec<Arc<Pod>> {
        let mut policy = NetworkPolicy::default();
        policy.metadata.namespace = Some(namespace.to_owned());
        policy.spec = Some(NetworkPolicySpec {
            pod_selector: self.pod_selector.clone(),
            ..NetworkPolicySpec::default()
        });
        pods.selected_by(&policy)
    }
}
