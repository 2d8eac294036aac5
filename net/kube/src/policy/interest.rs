//! The pods of other nodes that this node's rules can depend on. It does no I/O.
//!
//! It may include too many, which costs a compilation, but never too few.

use super::{
    compile::selector,
    pods::{Labels, PodFacts},
};
use k8s_openapi::{
    api::networking::v1::{NetworkPolicy, NetworkPolicyPeer},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::core::{Selector, SelectorExt};
use luthier_kube::ObjectKey;
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// The peers of the policies that can select a pod of this node.
#[derive(Debug, Default)]
pub(super) struct Interest {
    peers: Vec<(Namespaces, Selector)>,
    /// Whether an egress rule names a port, whose number any pod can define.
    has_named_egress: bool,
    /// The pods that were peers at the last compilation. It may have read a version that no delta
    /// shows, because deltas are coalesced.
    pub(super) compiled: BTreeSet<ObjectKey>,
    /// The addresses of those pods. No delta reports a pod that is added and deleted at once.
    pub(super) compiled_addresses: BTreeSet<IpAddr>,
}

#[derive(Debug)]
enum Namespaces {
    One(String),
    Matching(Selector),
}

impl Interest {
    /// Collects the peers of those `policies` that are in the namespaces of the `local` pods.
    pub(super) fn new(policies: &[Arc<NetworkPolicy>], local: &BTreeSet<String>) -> Self {
        let mut interest = Self::default();
        for policy in policies {
            let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
            let Some(spec) = policy.spec.as_ref().filter(|_| local.contains(namespace)) else {
                continue;
            };
            for rule in spec.ingress.iter().flatten() {
                interest.add(namespace, rule.from.as_deref().unwrap_or_default());
            }
            for rule in spec.egress.iter().flatten() {
                interest.add(namespace, rule.to.as_deref().unwrap_or_default());
                let mut ports = rule.ports.iter().flatten();
                interest.has_named_egress |=
                    ports.any(|port| matches!(port.port, Some(IntOrString::String(_))));
            }
        }
        interest
    }

    /// Returns whether a rule can depend on `pod`, whose namespace has `labels` if they are known.
    pub(super) fn includes(&self, pod: &PodFacts, labels: Option<&Labels>) -> bool {
        let selects = |(namespaces, pods): &(Namespaces, Selector)| {
            let is_inside = match namespaces {
                Namespaces::One(name) => *name == pod.namespace,
                Namespaces::Matching(wanted) => labels.is_none_or(|labels| wanted.matches(labels)),
            };
            is_inside && pods.matches(&pod.labels)
        };
        let defines_ports = self.has_named_egress && !pod.named_ports.is_empty();
        !pod.addresses.is_empty() && (defines_ports || self.peers.iter().any(selects))
    }

    /// Adds the peers that select pods. An invalid selector selects none.
    fn add(&mut self, own: &str, peers: &[NetworkPolicyPeer]) {
        for peer in peers {
            let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
                (None, None) => None,
                (None, Some(_)) => Some(Namespaces::One(own.to_owned())),
                (Some(wanted), _) => selector(Some(wanted)).map(Namespaces::Matching),
            };
            self.peers
                .extend(namespaces.zip(selector(peer.pod_selector.as_ref())));
        }
    }
}
