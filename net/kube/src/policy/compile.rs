//! Turns NetworkPolicies into the rules of one node's pods. It does no I/O.
//!
//! Whatever cannot be parsed allows nothing.
//!
//! Source: `NetworkPolicySpec` in `k8s.io/api/networking/v1/types.go`.

use super::pods::{Labels, PodFacts, protocol};
use ipnet::IpNet;
use k8s_openapi::{
    api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use kube::core::{Selector, SelectorExt};
use luthier_kube::key_of;
use luthier_net::{AllowRule, PolicyState, PortRange, Protocol};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Returns the state, at generation 0, that enforces `policies` for the local ones of `pods`.
pub(super) fn compile(
    policies: &[Arc<NetworkPolicy>],
    namespaces: &BTreeMap<String, Labels>,
    pods: &[PodFacts],
) -> PolicyState {
    let mut compiler = Compiler {
        namespaces,
        pods: BTreeMap::new(),
        state: PolicyState::default(),
    };
    for pod in pods {
        compiler.pods.entry(&pod.namespace).or_default().push(pod);
    }
    for policy in policies {
        compiler.add(policy);
    }
    compiler.state
}

struct Compiler<'a> {
    namespaces: &'a BTreeMap<String, Labels>,
    /// By namespace.
    pods: BTreeMap<&'a str, Vec<&'a PodFacts>>,
    state: PolicyState,
}

/// One ingress or egress rule, with its selectors resolved.
struct Rule<'a> {
    /// The name of its set of peers. `None` if it matches all peers.
    set: Option<String>,
    /// The pods that its selectors match.
    pods: Vec<&'a PodFacts>,
    blocks: Vec<IpNet>,
    /// `None` if it matches all ports.
    ranges: Option<Vec<PortRange>>,
    named_ports: Vec<(&'a str, Protocol)>,
}

impl<'a> Compiler<'a> {
    fn add(&mut self, policy: &'a NetworkPolicy) {
        let Some(spec) = &policy.spec else { return };
        let key = key_of(policy);
        let subject = selector(spec.pod_selector.as_ref());
        let pods = self.pods.get(key.namespace.as_str()).into_iter().flatten();
        let selected =
            Vec::from_iter(pods.copied().filter(|pod| {
                pod.is_local && subject.as_ref().is_none_or(|s| s.matches(&pod.labels))
            }));
        if selected.is_empty() {
            return;
        }
        let ingress = spec.ingress.as_deref().unwrap_or_default();
        let egress = spec.egress.as_deref().unwrap_or_default();
        let has_type = |name: &str, default: bool| match spec.policy_types.as_deref() {
            None | Some([]) => default,
            Some(types) => types.iter().any(|t| t == name),
        };
        if has_type("Ingress", true) {
            let rules = ingress.iter().filter(|_| subject.is_some()).enumerate();
            let rules = Vec::from_iter(rules.map(|(n, rule)| {
                let (peers, ports) = (rule.from.as_deref(), rule.ports.as_deref());
                self.rule(format!("{key}/ingress/{n}"), &key.namespace, peers, ports)
            }));
            for pod in &selected {
                for address in &pod.addresses {
                    let policy = self.state.pods.entry(*address).or_default();
                    let allowed = rules.iter().filter_map(|rule| rule.allow(Some(pod)));
                    policy.ingress.get_or_insert_default().extend(allowed);
                }
            }
        }
        if has_type("Egress", !egress.is_empty()) {
            let mut allowed = vec![];
            for (n, rule) in egress.iter().filter(|_| subject.is_some()).enumerate() {
                let (peers, ports) = (rule.to.as_deref(), rule.ports.as_deref());
                let name = format!("{key}/egress/{n}");
                let rule = self.rule(name.clone(), &key.namespace, peers, ports);
                allowed.extend(rule.allow(None));
                allowed.extend(self.named_egress(&name, &rule));
            }
            for address in selected.iter().flat_map(|pod| &pod.addresses) {
                let policy = self.state.pods.entry(*address).or_default();
                let rules = policy.egress.get_or_insert_default();
                rules.extend_from_slice(&allowed);
            }
        }
    }

    /// Resolves a rule, and adds its peers to the state as the set `name`.
    fn rule(
        &mut self,
        name: String,
        namespace: &str,
        peers: Option<&[NetworkPolicyPeer]>,
        ports: Option<&'a [NetworkPolicyPort]>,
    ) -> Rule<'a> {
        let (peers, ports) = (peers.unwrap_or_default(), ports.unwrap_or_default());
        let blocks = peers.iter().filter_map(|p| block(p.ip_block.as_ref()?));
        let rule = Rule {
            set: (!peers.is_empty()).then_some(name),
            pods: Vec::from_iter(peers.iter().flat_map(|p| self.select(namespace, p))),
            blocks: blocks.flatten().collect(),
            ranges: (!ports.is_empty()).then(|| ports.iter().filter_map(range).collect()),
            named_ports: ports.iter().filter_map(named_port).collect(),
        };
        if let Some(name) = &rule.set {
            let addresses = rule.pods.iter().flat_map(|pod| &pod.addresses);
            let nets = addresses.map(|a| IpNet::from(*a));
            let nets = BTreeSet::from_iter(nets.chain(rule.blocks.iter().copied()));
            self.state.peers.insert(name.clone(), Vec::from_iter(nets));
        }
        rule
    }

    /// Returns the pods that a peer of a policy in `own` selects.
    fn select(&self, own: &str, peer: &NetworkPolicyPeer) -> Vec<&'a PodFacts> {
        let (of_pods, of_namespaces) = (&peer.pod_selector, &peer.namespace_selector);
        let (Some(pods), Some(namespaces)) =
            (selector(of_pods.as_ref()), selector(of_namespaces.as_ref()))
        else {
            return vec![];
        };
        let matches = |name: &str| {
            let labels = self.namespaces.get(name);
            namespaces.selects_all() || labels.is_some_and(|labels| namespaces.matches(labels))
        };
        let groups = match (of_pods, of_namespaces) {
            (None, None) => vec![],
            (Some(_), None) => Vec::from_iter(self.pods.get(own)),
            (_, Some(_)) => {
                let groups = self.pods.iter().filter(|(name, _)| matches(name));
                groups.map(|(_, pods)| pods).collect()
            }
        };
        let candidates = groups.into_iter().flatten().copied();
        candidates.filter(|pod| pods.matches(&pod.labels)).collect()
    }

    /// A named port has a number of its own on each destination, so the destinations are grouped
    /// by number.
    fn named_egress(&mut self, name: &str, rule: &Rule<'a>) -> Vec<AllowRule> {
        if rule.named_ports.is_empty() {
            return vec![];
        }
        let selected = BTreeSet::from_iter(rule.pods.iter().flat_map(|pod| &pod.addresses));
        let mut groups: BTreeMap<(Protocol, u16), BTreeSet<IpNet>> = BTreeMap::new();
        for pod in self.pods.values().flatten() {
            let addresses = pod.addresses.iter().filter(|address| {
                rule.set.is_none()
                    || selected.contains(address)
                    || rule.blocks.iter().any(|block| block.contains(*address))
            });
            for address in addresses {
                for port in rule.ports_of(pod) {
                    groups.entry(port).or_default().insert((*address).into());
                }
            }
        }
        let allow = |((protocol, port), peers)| {
            let set = format!("{name}/{protocol:?}/{port}");
            self.state.peers.insert(set.clone(), Vec::from_iter(peers));
            AllowRule::peers(set).with_ports(PortRange::new(protocol, port, port))
        };
        groups.into_iter().map(allow).collect()
    }
}

impl Rule<'_> {
    /// Returns the rule with its named ports as `server` numbers them, or without them. `None` if
    /// that leaves no port.
    fn allow(&self, server: Option<&PodFacts>) -> Option<AllowRule> {
        let mut rule = self.set.clone().map(AllowRule::peers).unwrap_or_default();
        let Some(ranges) = &self.ranges else {
            return Some(rule);
        };
        let named = server.into_iter().flat_map(|pod| self.ports_of(pod));
        let named = named.map(|(protocol, port)| PortRange::new(protocol, port, port));
        rule.ports = ranges.iter().copied().chain(named).collect();
        (!rule.ports.is_empty()).then_some(rule)
    }

    fn ports_of(&self, pod: &PodFacts) -> impl Iterator<Item = (Protocol, u16)> {
        let names = self.named_ports.iter();
        names.flat_map(move |&(name, protocol)| {
            pod.ports(name, protocol).map(move |n| (protocol, n))
        })
    }
}

/// An absent selector matches everything. Returns `None` for an invalid one.
pub(super) fn selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    selector.cloned().unwrap_or_default().try_into().ok()
}

fn range(port: &NetworkPolicyPort) -> Option<PortRange> {
    let (first, last) = match &port.port {
        None => (1, u16::MAX),
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(*first);
            (u16::try_from(*first).ok()?, u16::try_from(last).ok()?)
        }
        Some(IntOrString::String(_)) => return None,
    };
    let protocol = protocol(port.protocol.as_deref())?;
    Some(PortRange::new(protocol, first, last))
}

fn named_port(port: &NetworkPolicyPort) -> Option<(&str, Protocol)> {
    match port.port.as_ref()? {
        IntOrString::String(name) => Some((name, protocol(port.protocol.as_deref())?)),
        IntOrString::Int(_) => None,
    }
}

/// Returns the networks that make up a block without its exceptions.
pub(super) fn block(block: &IPBlock) -> Option<Vec<IpNet>> {
    let parse = |text: &String| text.parse::<IpNet>().ok().map(|net| net.trunc());
    let holes = block.except.iter().flatten().map(parse);
    let holes = holes.collect::<Option<Vec<_>>>()?;
    // Each half takes only the holes that overlap it, which keeps the work linear in the holes.
    let (mut pending, mut whole) = (vec![(parse(&block.cidr)?, holes)], vec![]);
    while let Some((net, mut holes)) = pending.pop() {
        if holes.iter().any(|hole| hole.contains(&net)) {
            continue;
        }
        holes.retain(|hole| net.contains(hole));
        if holes.is_empty() {
            whole.push(net);
        } else {
            let halves = net.subnets(net.prefix_len() + 1).ok()?;
            pending.extend(halves.map(|half| (half, holes.clone())));
        }
    }
    Some(whole)
}
