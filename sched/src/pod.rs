//! Pods and host ports.

use crate::{
    AffinityTerm, LabelMap, NodeSelector, PodSelector, PodVolume, PreferredNodeTerm, Resources,
    SpreadConstraint, Taint, Toleration, WeightedAffinityTerm,
    device_types::{ExtendedRequest, PodClaim},
    pod_uid::PodUid,
};
use luthier_env::WallTime;
use std::{net::IpAddr, sync::Arc};

/// The properties of a pod that affect scheduling. A pod is placed as a whole on one node.
///
/// ```
/// use luthier_sched::{NodeSelector, PodInfo, Resources};
///
/// let pod = PodInfo::new("web-0")
///     .with_namespace("shop")
///     .with_requests(Resources::new(500, 0))
///     .with_selector(NodeSelector::label("disk", "ssd"));
/// assert_eq!((pod.floor.cpu, pod.floor.memory), (500, 200 << 20));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PodInfo {
    /// The pod's unique ID.
    pub uid: PodUid,
    /// The pod's namespace. Empty in systems without namespaces.
    pub namespace: Arc<str>,
    /// The pod's name.
    pub name: Arc<str>,
    /// The labels that other pods' affinity terms and spread constraints match.
    pub labels: LabelMap,
    /// The annotations, for custom plugins. No built-in plugin reads them.
    pub annotations: LabelMap,
    /// The priority. Pods with a higher value are scheduled first.
    pub priority: i32,
    /// The resource requests.
    pub requests: Resources,
    /// The requests with defaults for zero CPU and memory, so that pods without requests are spread
    /// too. Used only for scoring.
    #[doc(alias = "non_zero_requests")]
    pub floor: Resources,
    /// The node that the pod must run on (`spec.nodeName`).
    pub node_name: Option<Arc<str>>,
    /// The node selector and required node affinity. `None` allows all nodes.
    pub selector: Option<NodeSelector>,
    /// The preferred node affinity terms.
    #[doc(alias = "preferred_node_affinity")]
    pub preferred: Vec<PreferredNodeTerm>,
    /// The required pod affinity terms.
    #[doc(alias = "pod_affinity")]
    pub near: Vec<AffinityTerm>,
    /// The required pod anti-affinity terms. They also apply to pods that are scheduled later.
    #[doc(alias = "pod_anti_affinity")]
    pub apart: Vec<AffinityTerm>,
    /// The preferred pod affinity and anti-affinity terms.
    #[doc(alias = "preferred_pod_affinity")]
    pub company: Vec<WeightedAffinityTerm>,
    /// The topology spread constraints.
    #[doc(alias = "topologySpreadConstraints")]
    pub spread: Vec<SpreadConstraint>,
    /// The selector for the other replicas of the pod's workload, used for default spreading if
    /// `spread` is empty. An empty selector matches no pod here.
    #[doc(alias = "default_selector")]
    pub peers: PodSelector,
    /// Whether the pod is terminating. Spread constraints do not count such pods.
    #[doc(alias = "terminating")]
    pub ending: bool,
    /// Whether the pod is terminating because it was preempted.
    #[doc(alias = "preempted")]
    pub giving_way: bool,
    /// Whether the pod never preempts others (`preemptionPolicy: Never`).
    #[doc(alias = "preemptionPolicy")]
    pub patient: bool,
    /// The node nominated for the pod by preemption.
    #[doc(alias = "nominatedNodeName")]
    pub nominated: Option<Arc<str>>,
    /// The start time, or `None` if the pod has not started.
    pub started: Option<WallTime>,
    /// The tolerations for node taints.
    pub tolerations: Vec<Toleration>,
    /// The host ports that the pod uses.
    pub ports: Vec<HostPort>,
    /// The images that the pod uses, with tags. An image appears once for each container that uses
    /// it.
    pub images: Vec<Arc<str>>,
    /// The number of containers.
    pub containers: u32,
    /// The volumes that constrain where the pod can run.
    pub volumes: Vec<PodVolume>,
    /// The ResourceClaims that the pod references.
    #[doc(alias = "resourceClaims")]
    pub device_claims: Vec<crate::device_types::PodClaim>,
    /// The requests into which the pod's extended resources are divided where a device class
    /// provides them. A resource without an entry gets one request for its whole amount.
    pub extended_requests: Vec<ExtendedRequest>,
    /// The features that the node must declare.
    pub features: Vec<Arc<str>>,
    /// The scheduling gates, which must all be removed before the pod is scheduled.
    #[doc(alias = "schedulingGates")]
    pub gates: Vec<Arc<str>>,
}

impl PodInfo {
    /// Creates a pod without requests. Its UID defaults to its name.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        let name = name.into();
        Self {
            uid: PodUid(name.clone()),
            name,
            ..Self::default()
        }
        .with_requests(Resources::default())
    }

    /// Sets the UID.
    pub fn with_uid(mut self, uid: impl Into<Arc<str>>) -> Self {
        self.uid = PodUid(uid.into());
        self
    }

    /// Sets the namespace.
    pub fn with_namespace(mut self, namespace: impl Into<Arc<str>>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Adds a label.
    pub fn with_label(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.labels.insert(key, value);
        self
    }

    /// Adds an annotation.
    pub fn with_annotation(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.annotations.insert(key, value);
        self
    }

    /// Sets the priority.
    pub fn with_priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the requests and derives [`floor`](Self::floor) from them. As in kube-scheduler, a zero
    /// CPU request counts as 100 millicores there, and a zero memory request as 200 MiB.
    pub fn with_requests(mut self, requests: Resources) -> Self {
        let or = |asked, floor| if asked == 0 { floor } else { asked };
        self.floor = Resources {
            cpu: or(requests.cpu, 100),
            memory: or(requests.memory, 200 << 20),
            ..requests.clone()
        };
        self.requests = requests;
        self
    }

    /// Sets the requests that are used for scoring.
    pub fn with_floor(mut self, floor: Resources) -> Self {
        self.floor = floor;
        self
    }

    /// Sets the node that the pod must run on.
    pub fn with_node_name(mut self, node: impl Into<Arc<str>>) -> Self {
        self.node_name = Some(node.into());
        self
    }

    /// Sets the node selector and required node affinity.
    pub fn with_selector(mut self, selector: NodeSelector) -> Self {
        self.selector = Some(selector);
        self
    }

    /// Adds a preferred node affinity term.
    pub fn with_preferred(mut self, preferred: PreferredNodeTerm) -> Self {
        self.preferred.push(preferred);
        self
    }

    /// Adds a required pod affinity term.
    pub fn with_affinity(mut self, term: AffinityTerm) -> Self {
        self.near.push(term);
        self
    }

    /// Adds a required pod anti-affinity term.
    pub fn with_anti_affinity(mut self, term: AffinityTerm) -> Self {
        self.apart.push(term);
        self
    }

    /// Adds a preferred pod affinity or anti-affinity term.
    pub fn with_preferred_affinity(mut self, term: WeightedAffinityTerm) -> Self {
        self.company.push(term);
        self
    }

    /// Adds a topology spread constraint.
    pub fn with_spread(mut self, spread: SpreadConstraint) -> Self {
        self.spread.push(spread);
        self
    }

    /// Sets the selector for the other replicas of the pod's workload.
    pub fn with_peers(mut self, peers: PodSelector) -> Self {
        self.peers = peers;
        self
    }

    /// Sets whether the pod is terminating.
    pub fn with_terminating(mut self, ending: bool) -> Self {
        self.ending = ending;
        self
    }

    /// Sets whether the pod is terminating because it was preempted.
    pub fn with_preempted(mut self, giving_way: bool) -> Self {
        self.giving_way = giving_way;
        self
    }

    /// Sets whether the pod never preempts others.
    pub fn with_never_preempt(mut self, patient: bool) -> Self {
        self.patient = patient;
        self
    }

    /// Sets the nominated node.
    pub fn with_nominated(mut self, node: impl Into<Arc<str>>) -> Self {
        self.nominated = Some(node.into());
        self
    }

    /// Sets the start time.
    pub fn with_started(mut self, at: WallTime) -> Self {
        self.started = Some(at);
        self
    }

    /// Returns whether both pods have the same requirements of a single node, and so can share
    /// cached results. Their identities, labels, annotations and rules about other pods are
    /// ignored.
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        self.requests == other.requests
            && self.floor == other.floor
            && self.containers == other.containers
            && self.selector == other.selector
            && self.tolerations == other.tolerations
            && self.images == other.images
            && self.node_name == other.node_name
            && self.preferred == other.preferred
            && self.ports == other.ports
            && self.features == other.features
    }

    /// Returns whether the pod has any pod affinity or anti-affinity term.
    pub fn has_pod_affinity(&self) -> bool {
        !(self.near.is_empty() && self.apart.is_empty() && self.company.is_empty())
    }

    /// Adds a toleration.
    pub fn with_toleration(mut self, toleration: Toleration) -> Self {
        self.tolerations.push(toleration);
        self
    }

    /// Adds a host port.
    pub fn with_port(mut self, port: HostPort) -> Self {
        self.ports.push(port);
        self
    }

    /// Adds a container that runs `image`, which must include its tag.
    pub fn with_container(mut self, image: impl Into<Arc<str>>) -> Self {
        self.images.push(image.into());
        self.containers += 1;
        self
    }

    /// Adds an image without adding a container, as for an image volume.
    pub fn with_image(mut self, image: impl Into<Arc<str>>) -> Self {
        self.images.push(image.into());
        self
    }

    /// Adds a volume.
    pub fn with_volume(mut self, volume: PodVolume) -> Self {
        self.volumes.push(volume);
        self
    }

    /// Adds a feature that the node must declare.
    pub fn with_feature(mut self, feature: impl Into<Arc<str>>) -> Self {
        self.features.push(feature.into());
        self
    }

    /// Adds a scheduling gate, which keeps the pod out of the active queue until it is removed.
    pub fn with_gate(mut self, gate: impl Into<Arc<str>>) -> Self {
        self.gates.push(gate.into());
        self
    }

    /// Returns whether one of the pod's tolerations matches `taint`.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|t| t.covers(taint))
    }
}

/// A host port that a pod uses exclusively.
///
/// ```
/// use luthier_sched::{HostPort, Protocol};
///
/// let dns = HostPort::new(Protocol::Udp, 53);
/// assert!(dns.conflicts(&dns.clone().with_ip([10, 0, 0, 1].into())));
/// assert!(!dns.conflicts(&HostPort::new(Protocol::Tcp, 53)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct HostPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port number, from 1.
    pub port: u16,
    /// The host address. `None` means all addresses.
    pub ip: Option<IpAddr>,
}

impl HostPort {
    /// Creates a port on all addresses of the host.
    pub fn new(protocol: Protocol, port: u16) -> Self {
        Self {
            protocol,
            port,
            ip: None,
        }
    }

    /// Restricts the port to one address.
    pub fn with_ip(mut self, ip: IpAddr) -> Self {
        self.ip = Some(ip);
        self
    }

    /// Returns whether the two ports cannot be used on the same host.
    pub fn conflicts(&self, other: &Self) -> bool {
        self.protocol == other.protocol
            && self.port == other.port
            && (self.ip.is_none() || other.ip.is_none() || self.ip == other.ip)
    }
}

/// The transport protocol of a port.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Protocol {
    /// Transmission Control Protocol.
    Tcp,
    /// User Datagram Protocol.
    Udp,
    /// Stream Control Transmission Protocol.
    Sctp,
}

impl PodInfo {
    /// Adds a reference to a ResourceClaim.
    pub fn with_device_claim(mut self, claim: PodClaim) -> Self {
        self.device_claims.push(claim);
        self
    }
}
