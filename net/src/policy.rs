use crate::{ErrorKind, Protocol, Result, service::follows};
use async_trait::async_trait;
use ipnet::IpNet;
use std::{collections::BTreeMap, fmt, net::IpAddr};

/// Lets through what policies allow, and nothing else. Its two calls are those of [`ServiceDataplane`](crate::ServiceDataplane).
#[async_trait]
pub trait PolicyDataplane: fmt::Debug + Send + Sync + 'static {
    /// Goes from one generation to the next.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] when it is not at [`PolicyDelta::from`]; nothing is changed then.
    async fn apply(&self, delta: &PolicyDelta) -> Result<()>;

    /// Makes everything as `full` says, from whatever state. Never lets through in between what neither state allows.
    ///
    /// # Errors
    /// When the rules could not be set; the old ones still hold.
    async fn resync(&self, full: &PolicyState) -> Result<()>;
}

/// All policies at one generation.
///
/// Peers are sets with names, since many pods allow the same ones: a pod that comes or goes changes one set and no rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyState {
    /// Grows with each change.
    pub generation: u64,
    /// Sets of addresses by name.
    pub peers: BTreeMap<String, Vec<IpNet>>,
    /// The pods of this node that a policy is about, by address.
    pub pods: BTreeMap<IpAddr, PodPolicy>,
}

/// What one pod may receive and send. Replies are always let through.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PodPolicy {
    /// From whom it may be reached. `None`: from everyone.
    pub ingress: Option<Vec<AllowRule>>,
    /// Whom it may reach. `None`: everyone.
    pub egress: Option<Vec<AllowRule>>,
}

impl PodPolicy {
    /// With a list, only what one of its entries allows; with `None`, everything.
    pub fn new(ingress: Option<Vec<AllowRule>>, egress: Option<Vec<AllowRule>>) -> Self {
        Self { ingress, egress }
    }
}

/// Something that is allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllowRule {
    /// With whom: the name of a set of [`PolicyState::peers`]. `None`: with everyone.
    pub peers: Option<String>,
    /// On which ports of the one that is reached. Empty: on all.
    pub ports: Vec<PortRange>,
}

impl AllowRule {
    /// Everyone, on all ports.
    pub fn all() -> Self {
        Self::default()
    }

    /// The peers of one set, on all ports.
    pub fn peers(set: impl Into<String>) -> Self {
        Self {
            peers: Some(set.into()),
            ports: vec![],
        }
    }

    /// Restricts it to some ports.
    pub fn with_ports(mut self, ports: PortRange) -> Self {
        self.ports.push(ports);
        self
    }
}

/// Ports of one protocol.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PortRange {
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// The first.
    pub first: u16,
    /// The last, which belongs to it.
    pub last: u16,
}

impl PortRange {
    /// The ports `first` to `last`.
    pub fn new(protocol: Protocol, first: u16, last: u16) -> Self {
        Self {
            protocol,
            first,
            last,
        }
    }
}

impl PolicyState {
    /// Nothing is forbidden.
    pub fn new(generation: u64) -> Self {
        Self {
            generation,
            ..Self::default()
        }
    }

    /// Adds a set of peers.
    pub fn with_peers(mut self, name: impl Into<String>, peers: Vec<IpNet>) -> Self {
        self.peers.insert(name.into(), peers);
        self
    }

    /// Adds a pod.
    pub fn with_pod(mut self, address: IpAddr, policy: PodPolicy) -> Self {
        self.pods.insert(address, policy);
        self
    }

    /// Whether `from` may open a connection to that port of `to`. What any dataplane must do, said in data.
    pub fn allows(&self, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> bool {
        let any = |rules: Option<&Vec<AllowRule>>, peer| {
            rules.is_none_or(|r| r.iter().any(|a| self.matches(a, peer, protocol, port)))
        };
        let (sender, receiver) = (self.pods.get(&from), self.pods.get(&to));
        any(sender.and_then(|p| p.egress.as_ref()), to)
            && any(receiver.and_then(|p| p.ingress.as_ref()), from)
    }

    fn matches(&self, allow: &AllowRule, peer: IpAddr, protocol: Protocol, port: u16) -> bool {
        let known = |set: &String| {
            let nets = self.peers.get(set);
            nets.is_some_and(|nets| nets.iter().any(|n| n.contains(&peer)))
        };
        let open = |r: &PortRange| r.protocol == protocol && (r.first..=r.last).contains(&port);
        allow.peers.as_ref().is_none_or(known)
            && (allow.ports.is_empty() || allow.ports.iter().any(open))
    }

    /// Takes a change over.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] when the change does not begin here; nothing is changed then.
    pub fn apply(&mut self, delta: &PolicyDelta) -> std::result::Result<(), ErrorKind> {
        follows(self.generation, delta.from)?;
        for (name, peers) in &delta.peers {
            match peers {
                Some(peers) => self.peers.insert(name.clone(), peers.clone()),
                None => self.peers.remove(name),
            };
        }
        for (address, policy) in &delta.pods {
            match policy {
                Some(policy) => self.pods.insert(*address, policy.clone()),
                None => self.pods.remove(address),
            };
        }
        self.generation = delta.to;
        Ok(())
    }
}

/// What changed from one generation to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyDelta {
    /// The generation it follows on.
    pub from: u64,
    /// The generation it leads to.
    pub to: u64,
    /// `None`: gone.
    pub peers: BTreeMap<String, Option<Vec<IpNet>>>,
    /// `None`: no policy is about it any more.
    pub pods: BTreeMap<IpAddr, Option<PodPolicy>>,
}

impl PolicyDelta {
    /// A change of nothing but the generation.
    pub fn new(from: u64, to: u64) -> Self {
        Self {
            from,
            to,
            ..Self::default()
        }
    }

    /// Sets a set of peers, or takes it away.
    pub fn with_peers(mut self, name: impl Into<String>, peers: Option<Vec<IpNet>>) -> Self {
        self.peers.insert(name.into(), peers);
        self
    }

    /// Sets what holds for a pod, or forgets it.
    pub fn with_pod(mut self, address: IpAddr, policy: Option<PodPolicy>) -> Self {
        self.pods.insert(address, policy);
        self
    }
}
