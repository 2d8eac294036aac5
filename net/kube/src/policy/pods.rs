//! The pods of the cluster as policies see them, and the owner of each address. It does no I/O.
//!
//! The address of another node's pod is known from its status. It is credited to that pod until the
//! pod has ended or is deleted, or a newer pod reports it.

use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use luthier_kube::{ObjectKey, key_of};
use luthier_net::Protocol;
use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

pub(super) type Labels = BTreeMap<String, String>;

/// A pod that has addresses of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PodFacts {
    pub(super) namespace: String,
    pub(super) labels: Labels,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) named_ports: Vec<(String, Protocol, u16)>,
    pub(super) is_local: bool,
}

/// A sandbox that this node attached. Its addresses reach the pod's status later, and the pod may
/// be deleted before the sandbox is detached.
#[derive(Clone, Debug, Default)]
pub(super) struct Sandbox {
    pub(super) pod: ObjectKey,
    pub(super) uid: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
    /// The labels and ports of the pod as the cache last had it.
    pub(super) labels: Labels,
    pub(super) named_ports: Vec<(String, Protocol, u16)>,
}

impl Sandbox {
    /// Takes the labels and ports from `pod`. Returns false if that is not this sandbox's pod.
    pub(super) fn update_from(&mut self, pod: Option<Arc<Pod>>) -> bool {
        let Some(pod) = pod.filter(|pod| self.belongs_to(pod)) else {
            return false;
        };
        let facts = PodFacts::of(&pod, "");
        (self.labels, self.named_ports) = (facts.labels, facts.named_ports);
        true
    }

    pub(super) fn belongs_to(&self, pod: &Pod) -> bool {
        // A static pod's sandbox has the UID that its mirror names in this annotation.
        let annotations = pod.metadata.annotations.as_ref();
        let mirrored = annotations.and_then(|all| all.get("kubernetes.io/config.mirror"));
        key_of(pod) == self.pod
            && [None, pod.metadata.uid.as_ref(), mirrored].contains(&self.uid.as_ref())
    }
}

impl PodFacts {
    /// Extracts the fields that policies depend on. A pod that has ended or uses the host's network
    /// has no addresses.
    pub(super) fn of(pod: &Pod, node: &str) -> Self {
        let spec = pod.spec.as_ref();
        let host_network = spec.is_some_and(|spec| spec.host_network == Some(true));
        let status = pod.status.iter().filter(|status| {
            !host_network && !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
        });
        let addresses = status.flat_map(|status| {
            let all = status.pod_ips.iter().flatten().map(|entry| &entry.ip);
            all.chain(&status.pod_ip)
        });
        let mut addresses = Vec::from_iter(addresses.filter_map(|text| text.parse().ok()));
        addresses.sort();
        addresses.dedup();
        let containers = spec.into_iter().flat_map(|spec| {
            let init = spec.init_containers.iter().flatten();
            let sidecars = init.filter(|c| luthier_kube::rules::is_sidecar(c));
            spec.containers.iter().chain(sidecars)
        });
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        Self {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            addresses,
            named_ports: ports.filter_map(named_port).collect(),
            is_local: spec.and_then(|spec| spec.node_name.as_deref()) == Some(node),
        }
    }

    /// Returns the pod that stands for a cluster DNS at `addresses`.
    pub(super) fn cluster_dns(addresses: Vec<IpAddr>) -> Self {
        Self {
            namespace: "kube-system".into(),
            labels: [("k8s-app".into(), "kube-dns".into())].into(),
            addresses,
            named_ports: vec![
                ("dns".into(), Protocol::Udp, 53),
                ("dns-tcp".into(), Protocol::Tcp, 53),
            ],
            is_local: false,
        }
    }

    /// Returns the numbers of the ports called `name`.
    pub(super) fn ports(&self, name: &str, protocol: Protocol) -> impl Iterator<Item = u16> {
        let ports = self.named_ports.iter();
        ports.filter_map(move |(n, p, number)| (n == name && *p == protocol).then_some(*number))
    }
}

/// Returns the pods that have an address, with each address given to one of them: to a sandbox of
/// this node, else to a pod that is not being deleted, else to the newest.
pub(super) fn pod_facts<'a>(
    node: &str,
    sandboxes: impl Iterator<Item = &'a Sandbox>,
    mut pods: Vec<Arc<Pod>>,
) -> Vec<PodFacts> {
    let attached = sandboxes.map(|sandbox| PodFacts {
        namespace: sandbox.pod.namespace.clone(),
        labels: sandbox.labels.clone(),
        addresses: sandbox.addresses.clone(),
        named_ports: sandbox.named_ports.clone(),
        is_local: true,
    });
    pods.sort_by_cached_key(|pod| {
        let created = std::cmp::Reverse(pod.metadata.creation_timestamp.clone());
        (pod.metadata.deletion_timestamp.is_some(), created)
    });
    let mut taken = std::collections::BTreeSet::new();
    let all = attached.chain(pods.iter().map(|pod| PodFacts::of(pod, node)));
    let owners = all.filter_map(|mut facts| {
        facts.addresses.retain(|address| taken.insert(*address));
        (!facts.addresses.is_empty()).then_some(facts)
    });
    owners.collect()
}

/// Parses a protocol of the API, whose default is TCP.
pub(super) fn protocol(name: Option<&str>) -> Option<Protocol> {
    match name {
        None | Some("TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some("SCTP") => Some(Protocol::Sctp),
        Some(_) => None,
    }
}

fn named_port(port: &ContainerPort) -> Option<(String, Protocol, u16)> {
    let number = port.container_port.try_into().ok()?;
    Some((
        port.name.clone()?,
        protocol(port.protocol.as_deref())?,
        number,
    ))
}
