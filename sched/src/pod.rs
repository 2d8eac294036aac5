use crate::{
    AffinityTerm, LabelMap, NodeSelector, PodSelector, PodVolume, PreferredNodeTerm, Resources,
    SpreadConstraint, Taint, TaintEffect, WeightedAffinityTerm,
};
use luthier_env::Wall;
use std::{net::IpAddr, sync::Arc};

/// Tells pods apart over all time: a pod that is deleted and made again under the same name has another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodUid(pub Arc<str>);

/// A workload that is placed as a whole on one node, with what it wants of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PodInfo {
    /// Its identity.
    pub uid: PodUid,
    /// Empty where there are no namespaces.
    pub namespace: Arc<str>,
    /// For people.
    pub name: Arc<str>,
    /// Labels that other pods' rules look at.
    pub labels: LabelMap,
    /// Higher goes first.
    pub priority: i32,
    /// What it asks for.
    pub requests: Resources,
    /// The same with a floor under cpu and memory, so that pods that ask for nothing are spread all the same. For scores only.
    pub floor: Resources,
    /// The one node that it must run on.
    pub node_name: Option<Arc<str>>,
    /// Which nodes it may run on. `None`: all.
    pub selector: Option<NodeSelector>,
    /// Which nodes it would rather run on.
    pub preferred: Vec<PreferredNodeTerm>,
    /// Pods that must be near it.
    pub near: Vec<AffinityTerm>,
    /// Pods that must not be near it, whichever of them comes first.
    pub apart: Vec<AffinityTerm>,
    /// Pods that it would rather have near it, or away.
    pub company: Vec<WeightedAffinityTerm>,
    /// How it is to be spread with others.
    pub spread: Vec<SpreadConstraint>,
    /// Those that do the same work, which schedulers may spread by themselves when `spread` says nothing. Empty: none.
    pub peers: PodSelector,
    /// It is ending, and is no longer counted where pods are spread.
    pub ending: bool,
    /// It is ending to make room for another.
    pub giving_way: bool,
    /// It waits its turn, and never ends others to make room.
    pub patient: bool,
    /// The node on which room is being made for it.
    pub nominated: Option<Arc<str>>,
    /// When it began to run. `None`: not yet.
    pub started: Option<Wall>,
    /// Taints that do not keep it away.
    pub tolerations: Vec<Toleration>,
    /// Ports of the host that it takes for itself.
    pub ports: Vec<HostPort>,
    /// The images that it needs, with their tags; one that several containers need is there several times.
    pub images: Vec<Arc<str>>,
    /// How many containers it has.
    pub containers: u32,
    /// What it mounts that limits where it can run.
    pub volumes: Vec<PodVolume>,
    /// The claims to devices that it needs.
    pub device_claims: Vec<crate::devices::PodClaim>,
    /// What the node's agent must be able to do, as agents call it.
    pub features: Vec<Arc<str>>,
    /// Names of what must happen elsewhere before it may be placed at all.
    pub gates: Vec<Arc<str>>,
}

impl PodInfo {
    /// A pod that asks for nothing; its uid is its name until set otherwise.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        let name = name.into();
        Self {
            uid: PodUid(name.clone()),
            name,
            ..Self::default()
        }
        .with_requests(Resources::default())
    }

    /// Sets its identity.
    pub fn with_uid(mut self, uid: impl Into<Arc<str>>) -> Self {
        self.uid = PodUid(uid.into());
        self
    }

    /// Sets its namespace.
    pub fn with_namespace(mut self, namespace: impl Into<Arc<str>>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Adds a label.
    pub fn with_label(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.labels.insert(key, value);
        self
    }

    /// Sets its priority.
    pub fn with_priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets what it asks for, and [`floor`](Self::floor) to the same with at least 100 thousandths of a core and 200 MiB, as kube-scheduler
    /// counts a container that names neither.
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

    /// Sets the amounts that scores count with.
    pub fn with_floor(mut self, floor: Resources) -> Self {
        self.floor = floor;
        self
    }

    /// Ties it to one node.
    pub fn with_node_name(mut self, node: impl Into<Arc<str>>) -> Self {
        self.node_name = Some(node.into());
        self
    }

    /// Sets which nodes it may run on.
    pub fn with_selector(mut self, selector: NodeSelector) -> Self {
        self.selector = Some(selector);
        self
    }

    /// Adds a preference.
    pub fn with_preferred(mut self, preferred: PreferredNodeTerm) -> Self {
        self.preferred.push(preferred);
        self
    }

    /// Adds pods that must be near it.
    pub fn with_affinity(mut self, term: AffinityTerm) -> Self {
        self.near.push(term);
        self
    }

    /// Adds pods that must not be near it.
    pub fn with_anti_affinity(mut self, term: AffinityTerm) -> Self {
        self.apart.push(term);
        self
    }

    /// Adds a wish about other pods.
    pub fn with_preferred_affinity(mut self, wish: WeightedAffinityTerm) -> Self {
        self.company.push(wish);
        self
    }

    /// Adds how it is to be spread.
    pub fn with_spread(mut self, spread: SpreadConstraint) -> Self {
        self.spread.push(spread);
        self
    }

    /// Sets who does the same work.
    pub fn with_peers(mut self, peers: PodSelector) -> Self {
        self.peers = peers;
        self
    }

    /// Says whether it is ending.
    pub fn with_terminating(mut self, ending: bool) -> Self {
        self.ending = ending;
        self
    }

    /// Says that it is ending to make room for another.
    pub fn with_preempted(mut self, giving_way: bool) -> Self {
        self.giving_way = giving_way;
        self
    }

    /// Says whether it never ends others to make room.
    pub fn with_never_preempt(mut self, patient: bool) -> Self {
        self.patient = patient;
        self
    }

    /// Sets the node on which room is being made for it.
    pub fn with_nominated(mut self, node: impl Into<Arc<str>>) -> Self {
        self.nominated = Some(node.into());
        self
    }

    /// Sets when it began to run.
    pub fn with_started(mut self, at: Wall) -> Self {
        self.started = Some(at);
        self
    }

    /// Whether the two want the same of a node as such, whatever other nodes there are and whoever they are themselves.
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

    /// Whether it says anything about other pods.
    pub fn has_pod_affinity(&self) -> bool {
        !(self.near.is_empty() && self.apart.is_empty() && self.company.is_empty())
    }

    /// Adds a toleration.
    pub fn with_toleration(mut self, toleration: Toleration) -> Self {
        self.tolerations.push(toleration);
        self
    }

    /// Adds a port of the host.
    pub fn with_port(mut self, port: HostPort) -> Self {
        self.ports.push(port);
        self
    }

    /// Adds a container that runs `image`, written with its tag.
    pub fn with_container(mut self, image: impl Into<Arc<str>>) -> Self {
        self.images.push(image.into());
        self.containers += 1;
        self
    }

    /// Adds an image that is not run.
    pub fn with_image(mut self, image: impl Into<Arc<str>>) -> Self {
        self.images.push(image.into());
        self
    }

    /// Adds something that it mounts.
    pub fn with_volume(mut self, volume: PodVolume) -> Self {
        self.volumes.push(volume);
        self
    }

    /// Adds something that the node's agent must be able to do.
    pub fn with_feature(mut self, feature: impl Into<Arc<str>>) -> Self {
        self.features.push(feature.into());
        self
    }

    /// Adds a gate, which keeps it out of the queue until it is taken away.
    pub fn with_gate(mut self, gate: impl Into<Arc<str>>) -> Self {
        self.gates.push(gate.into());
        self
    }

    /// Whether one of its tolerations covers `taint`.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|t| t.covers(taint))
    }
}

/// Lets a pod run in spite of taints.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Toleration {
    /// Of the taint. Empty with [`TolerationOperator::Exists`]: every taint.
    pub key: Arc<str>,
    /// How `value` is compared.
    pub operator: TolerationOperator,
    /// Of the taint.
    pub value: Arc<str>,
    /// `None`: every effect.
    pub effect: Option<TaintEffect>,
}

/// How a toleration compares its value with a taint's.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TolerationOperator {
    /// The same text.
    Equal,
    /// Any value.
    Exists,
}

impl Toleration {
    /// Tolerates taints called `key` with that value and any effect.
    pub fn equal(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self {
            key: key.into(),
            operator: TolerationOperator::Equal,
            value: value.into(),
            effect: None,
        }
    }

    /// Tolerates taints called `key` whatever their value; with an empty key, every taint.
    pub fn exists(key: impl Into<Arc<str>>) -> Self {
        Self {
            key: key.into(),
            operator: TolerationOperator::Exists,
            value: "".into(),
            effect: None,
        }
    }

    /// Restricts it to one effect.
    pub fn with_effect(mut self, effect: TaintEffect) -> Self {
        self.effect = Some(effect);
        self
    }

    /// Whether it covers `taint`.
    pub fn covers(&self, taint: &Taint) -> bool {
        self.effect.is_none_or(|e| e == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && match self.operator {
                TolerationOperator::Equal => self.value == taint.value,
                TolerationOperator::Exists => true,
            }
    }
}

/// A port of the host that one pod has for itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct HostPort {
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// From 1.
    pub port: u16,
    /// `None`: on every address of the host.
    pub ip: Option<IpAddr>,
}

impl HostPort {
    /// That port on every address of the host.
    pub fn new(protocol: Protocol, port: u16) -> Self {
        Self {
            protocol,
            port,
            ip: None,
        }
    }

    /// Restricts it to one address.
    pub fn with_ip(mut self, ip: IpAddr) -> Self {
        self.ip = Some(ip);
        self
    }

    /// Whether the two cannot be on one host.
    pub fn conflicts(&self, other: &Self) -> bool {
        self.protocol == other.protocol
            && self.port == other.port
            && (self.ip.is_none() || other.ip.is_none() || self.ip == other.ip)
    }
}

/// What runs over a port.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
    /// SCTP
    Sctp,
}
