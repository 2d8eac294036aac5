use crate::{Error, ErrorKind, Protocol, Result, service::check_generation};
use async_trait::async_trait;
use ipnet::IpNet;
use std::{collections::BTreeMap, fmt, net::IpAddr};

/// A dataplane that enforces network policies: it admits only the traffic that they allow.
///
/// It is driven like a [`ServiceDataplane`](crate::ServiceDataplane).
///
/// # Examples
///
/// ```
/// use luthier_net::{MemoryPolicies, PodPolicy, PolicyDataplane, PolicyState, Protocol};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let (db, web) = ([10, 42, 0, 2].into(), [10, 42, 0, 3].into());
/// let deny_ingress = PodPolicy::new(Some(vec![]), None);
/// let dataplane = MemoryPolicies::default();
/// dataplane.resync(&PolicyState::new(1).with_pod(db, deny_ingress)).await.unwrap();
/// assert!(!dataplane.allows(web, db, Protocol::Tcp, 5432));
/// assert!(dataplane.allows(db, web, Protocol::Tcp, 80));
/// # });
/// ```
#[async_trait]
pub trait PolicyDataplane: fmt::Debug + Send + Sync + 'static {
    /// Applies a delta, advancing to its generation.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] if the current generation is not [`PolicyDelta::from`]. Nothing is
    /// changed in that case.
    async fn apply(&self, delta: &PolicyDelta) -> Result<()>;

    /// Replaces the current state with `full`. Traffic that neither state allows is never admitted
    /// during the change.
    ///
    /// # Errors
    /// If the rules cannot be installed. The old rules stay in force.
    async fn resync(&self, full: &PolicyState) -> Result<()>;

    /// Checks that the last state is still in force. It must be cheap when nothing was lost.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`], the default, if the dataplane cannot read its state back; the
    /// caller then resyncs on a slow timer. Any other error requests an immediate resync.
    async fn verify(&self) -> Result<()> {
        let kind = ErrorKind::Unsupported("this dataplane cannot read its state back".into());
        Err(Error::new(kind, "verify", "policies"))
    }

    /// Removes everything that this dataplane, or an earlier run of it, has set up. The default
    /// resyncs to the state that allows all traffic.
    ///
    /// # Errors
    /// If something could not be removed.
    async fn clear(&self) -> Result<()> {
        self.resync(&PolicyState::default()).await
    }
}

/// The network policies of a node at one generation.
///
/// Peers are named sets, because many pods allow the same peers. Adding or removing a peer then
/// changes one set and no rule.
///
/// # Examples
///
/// ```
/// use luthier_net::{AllowRule, PodPolicy, PolicyState, PortRange, Protocol};
///
/// let (db, web) = ([10, 42, 0, 2].into(), [10, 42, 1, 2].into());
/// let rule = AllowRule::peers("web").with_ports(PortRange::new(Protocol::Tcp, 5432, 5432));
/// let state = PolicyState::new(1)
///     .with_peers("web", vec!["10.42.1.0/24".parse().unwrap()])
///     .with_pod(db, PodPolicy::new(Some(vec![rule]), None));
/// assert!(state.allows(web, db, Protocol::Tcp, 5432));
/// assert!(!state.allows(web, db, Protocol::Tcp, 22));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyState {
    /// A counter that increases with each change.
    pub generation: u64,
    /// The sets of peer addresses, by name.
    pub peers: BTreeMap<String, Vec<IpNet>>,
    /// The local pods that a policy selects, by address.
    pub pods: BTreeMap<IpAddr, PodPolicy>,
}

/// The ingress and egress rules of one pod. Reply traffic is always allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PodPolicy {
    /// The rules for incoming connections. `None` allows all.
    pub ingress: Option<Vec<AllowRule>>,
    /// The rules for outgoing connections. `None` allows all.
    pub egress: Option<Vec<AllowRule>>,
}

impl PodPolicy {
    /// Creates a policy. A list allows only the traffic that one of its rules matches, and `None`
    /// allows all traffic.
    pub fn new(ingress: Option<Vec<AllowRule>>, egress: Option<Vec<AllowRule>>) -> Self {
        Self { ingress, egress }
    }
}

/// A rule that allows traffic with a set of peers on a set of ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllowRule {
    /// The name of a set in [`PolicyState::peers`]. `None` matches all peers.
    pub peers: Option<String>,
    /// The destination ports. An empty list matches all ports.
    pub ports: Vec<PortRange>,
}

impl AllowRule {
    /// Creates a rule that allows all peers on all ports.
    pub fn all() -> Self {
        Self::default()
    }

    /// Creates a rule that allows the peers in `set` on all ports.
    pub fn peers(set: impl Into<String>) -> Self {
        Self {
            peers: Some(set.into()),
            ports: vec![],
        }
    }

    /// Adds a port range. Once the rule has one, it matches only the listed ranges.
    pub fn with_ports(mut self, ports: PortRange) -> Self {
        self.ports.push(ports);
        self
    }
}

/// An inclusive range of ports of one protocol.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PortRange {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The first port of the range.
    pub first: u16,
    /// The last port of the range, inclusive.
    pub last: u16,
}

impl PortRange {
    /// Creates the range `first..=last`.
    pub fn new(protocol: Protocol, first: u16, last: u16) -> Self {
        Self {
            protocol,
            first,
            last,
        }
    }
}

impl PolicyState {
    /// Creates a state that allows all traffic.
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

    /// Sets the policy of a pod.
    pub fn with_pod(mut self, address: IpAddr, policy: PodPolicy) -> Self {
        self.pods.insert(address, policy);
        self
    }

    /// Returns whether `from` may open a connection to `port` of `to`. This is the reference
    /// behaviour for every dataplane. A pod can always reach itself.
    pub fn allows(&self, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> bool {
        let any = |rules: Option<&Vec<AllowRule>>, peer| {
            rules.is_none_or(|r| r.iter().any(|a| self.matches(a, peer, protocol, port)))
        };
        let (sender, receiver) = (self.pods.get(&from), self.pods.get(&to));
        from == to
            || (any(sender.and_then(|p| p.egress.as_ref()), to)
                && any(receiver.and_then(|p| p.ingress.as_ref()), from))
    }

    fn matches(&self, allow: &AllowRule, peer: IpAddr, protocol: Protocol, port: u16) -> bool {
        let in_set = |set: &String| {
            let nets = self.peers.get(set);
            nets.is_some_and(|nets| nets.iter().any(|n| n.contains(&peer)))
        };
        let open = |r: &PortRange| r.protocol == protocol && (r.first..=r.last).contains(&port);
        allow.peers.as_ref().is_none_or(in_set)
            && (allow.ports.is_empty() || allow.ports.iter().any(open))
    }

    /// Returns the delta that turns this state into `next`.
    ///
    /// # Examples
    ///
    /// ```
    /// use luthier_net::{PodPolicy, PolicyState};
    ///
    /// let mut state = PolicyState::new(1).with_peers("web", vec![]);
    /// let next = PolicyState::new(2).with_pod([10, 42, 0, 2].into(), PodPolicy::default());
    /// state.apply(&state.delta(&next)).unwrap();
    /// assert_eq!(state, next);
    /// ```
    pub fn delta(&self, next: &Self) -> PolicyDelta {
        PolicyDelta {
            from: self.generation,
            to: next.generation,
            peers: difference(&self.peers, &next.peers),
            pods: difference(&self.pods, &next.pods),
        }
    }

    /// Applies a delta.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] if the delta does not start at this generation. Nothing is changed in
    /// that case.
    pub fn apply(&mut self, delta: &PolicyDelta) -> std::result::Result<(), ErrorKind> {
        check_generation(self.generation, delta.from)?;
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

fn difference<K: Ord + Clone, V: PartialEq + Clone>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let removed = old.keys().filter(|key| !new.contains_key(key));
    let changed = new.iter().filter(|(key, v)| old.get(key) != Some(v));
    let changed = changed.map(|(key, value)| (key.clone(), Some(value.clone())));
    removed.map(|k| (k.clone(), None)).chain(changed).collect()
}

/// The difference between two generations of a [`PolicyState`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyDelta {
    /// The generation that the delta applies to.
    pub from: u64,
    /// The generation after the delta.
    pub to: u64,
    /// The changed peer sets. `None` removes a set.
    pub peers: BTreeMap<String, Option<Vec<IpNet>>>,
    /// The changed pods. `None` means that no policy selects the pod any more.
    pub pods: BTreeMap<IpAddr, Option<PodPolicy>>,
}

impl PolicyDelta {
    /// Creates a delta that changes only the generation.
    pub fn new(from: u64, to: u64) -> Self {
        Self {
            from,
            to,
            ..Self::default()
        }
    }

    /// Replaces a peer set, or removes it if `peers` is `None`.
    pub fn with_peers(mut self, name: impl Into<String>, peers: Option<Vec<IpNet>>) -> Self {
        self.peers.insert(name.into(), peers);
        self
    }

    /// Replaces the policy of a pod, or removes it if `policy` is `None`.
    pub fn with_pod(mut self, address: IpAddr, policy: Option<PodPolicy>) -> Self {
        self.pods.insert(address, policy);
        self
    }
}
