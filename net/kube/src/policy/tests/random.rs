//! Random clusters, and an evaluation of their policies that shares no code with the compiler.
//! `tests/system` includes it too.

use super::{compile::compile, pods::pod_facts};
use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Pod, networking::v1::NetworkPolicy};
use luthier_env::Rng;
use luthier_net::{PolicyState, Protocol};
use serde_json::{Value, from_value, json};
use std::{net::IpAddr, sync::Arc};

/// The addresses of the pods on the node, then of a pod elsewhere and of a host outside.
pub(super) const HOSTS: [[&str; 2]; 6] = [
    ["10.42.0.2", "fd42::2"],
    ["10.42.0.3", "fd42::3"],
    ["10.42.0.4", "fd42::4"],
    ["10.42.0.5", "fd42::5"],
    ["10.42.1.2", "fd42:1::2"],
    ["192.0.2.2", "2001:db8::2"],
];
pub(super) const PORTS: [u16; 3] = [80, 81, 82];
const LOCAL_PODS: usize = 4;
const NAMESPACES: [&str; 2] = ["x", "y"];
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
/// Each block, and the exceptions that it may have.
const BLOCKS: [(&str, [&str; 2]); 5] = [
    ("0.0.0.0/0", ["10.42.0.3/32", "192.0.2.0/24"]),
    ("10.42.0.0/16", ["10.42.0.4/31", "10.42.0.0/24"]),
    ("10.42.0.3/30", ["10.42.0.2/32", "10.42.0.1/32"]),
    ("::/0", ["fd42::4/127", "2001:db8::/32"]),
    ("fd42::/16", ["fd42::2/128", "fd42:1::/64"]),
];

#[derive(Debug)]
pub(super) struct Cluster {
    namespaces: [Value; 2],
    pods: Vec<Value>,
    pub(super) policies: Vec<Value>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Probe {
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

/// Returns every connection between two of [`HOSTS`].
pub(super) fn probes(protocols: &[Protocol]) -> Vec<Probe> {
    let all = Vec::from_iter(HOSTS.as_flattened().iter().map(|a| a.parse().unwrap()));
    let pairs = all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b)));
    let pairs = pairs.filter(|(a, b): &(IpAddr, IpAddr)| a != b && a.is_ipv4() == b.is_ipv4());
    let mut probes = vec![];
    for (from, to) in pairs {
        for &protocol in protocols {
            probes.extend(PORTS.map(|port| Probe {
                from,
                to,
                protocol,
                port,
            }));
        }
    }
    probes
}

struct Dice(Rng);

impl Dice {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.0.below(items.len() as u64) as usize].clone()
    }

    /// Returns null, or a list of up to two items.
    fn list(&mut self, mut item: impl FnMut(&mut Self) -> Value) -> Value {
        match self.pick(&[None, Some(0), Some(1), Some(1), Some(2), Some(2)]) {
            Some(length) => (0..length).map(|_| item(self)).collect(),
            None => Value::Null,
        }
    }

    fn labels(&mut self) -> Value {
        let labels = ["a", "b"].map(|key| (key, self.pick(&["1", "2", ""])));
        labels.into_iter().filter(|(_, v)| !v.is_empty()).collect()
    }

    fn selector(&mut self) -> Value {
        let (key, value) = (self.pick(&["a", "b"]), self.pick(&["1", "2"]));
        let operator = self.pick(&["In", "NotIn", "Exists", "DoesNotExist"]);
        let values = operator.ends_with("In").then_some([value]);
        let expression = json!({ "key": key, "operator": operator, "values": values });
        self.pick(&[
            json!({}),
            json!({ "matchLabels": { key: value } }),
            json!({ "matchExpressions": [expression] }),
            json!({ "matchLabels": { "a": "1" }, "matchExpressions": [expression] }),
        ])
    }

    fn peer(&mut self) -> Value {
        let (pods, namespaces) = (self.selector(), self.selector());
        let (cidr, holes) = self.pick(&BLOCKS);
        let except = self.list(|dice| dice.pick(&holes).into());
        self.pick(&[
            json!({ "podSelector": pods }),
            json!({ "namespaceSelector": namespaces }),
            json!({ "podSelector": pods, "namespaceSelector": namespaces }),
            json!({ "ipBlock": { "cidr": cidr, "except": except } }),
        ])
    }

    fn port(&mut self) -> Value {
        let (protocol, port) = (self.pick(&PROTOCOLS), self.pick(&PORTS));
        let name = self.pick(&["web", "db"]);
        self.pick(&[
            json!({ "port": port }),
            json!({ "protocol": protocol }),
            json!({ "protocol": protocol, "port": port, "endPort": port + 1 }),
            json!({ "protocol": protocol, "port": name }),
            json!({ "port": name }),
        ])
    }

    fn rules(&mut self, peers: &str) -> Value {
        self.list(|dice| json!({ peers: dice.list(Self::peer), "ports": dice.list(Self::port) }))
    }

    fn policy(&mut self, n: usize) -> Value {
        let types: [&[&str]; 4] = [&[], &["Ingress"], &["Egress"], &["Ingress", "Egress"]];
        json!({
            "metadata": { "namespace": self.pick(&NAMESPACES), "name": format!("policy-{n}") },
            "spec": {
                "podSelector": self.selector(),
                "policyTypes": self.pick(&types),
                "ingress": self.rules("from"),
                "egress": self.rules("to"),
            },
        })
    }

    fn pod(&mut self, n: usize) -> Value {
        let ports = ["web", "db"].map(|name| {
            let (protocol, port) = (self.pick(&["TCP", "TCP", "UDP"]), self.pick(&PORTS));
            json!({ "name": name, "protocol": protocol, "containerPort": port })
        });
        let (node, count) = (if n < LOCAL_PODS { "a" } else { "b" }, self.pick(&[1, 2]));
        json!({
            "metadata": {
                "namespace": self.pick(&NAMESPACES),
                "name": format!("pod-{n}"),
                "labels": self.labels(),
            },
            "spec": { "nodeName": node, "containers": [{ "name": "c", "ports": ports[..count] }] },
            "status": { "podIPs": HOSTS[n].map(|ip| json!({ "ip": ip })) },
        })
    }
}

impl Cluster {
    pub(super) fn random(seed: u64, policies: usize) -> Self {
        let mut dice = Dice(Rng::new(seed));
        Self {
            namespaces: NAMESPACES.map(|_| dice.labels()),
            pods: (0..=LOCAL_PODS).map(|n| dice.pod(n)).collect(),
            policies: (0..policies).map(|n| dice.policy(n)).collect(),
        }
    }

    pub(super) fn compile(&self, node: &str) -> PolicyState {
        let pods: Vec<Pod> = from_value(json!(self.pods)).unwrap();
        let pods = pod_facts(node, [].iter(), pods.into_iter().map(Arc::new).collect());
        let policies: Vec<NetworkPolicy> = from_value(json!(self.policies)).unwrap();
        let policies = Vec::from_iter(policies.into_iter().map(Arc::new));
        let namespaces = NAMESPACES.iter().zip(&self.namespaces);
        let namespaces = namespaces.map(|(n, l)| ((*n).to_owned(), from_value(l.clone()).unwrap()));
        compile(&policies, &namespaces.collect(), &pods)
    }

    /// Returns whether the policies of the pods on `node` allow a connection.
    pub(super) fn allows(&self, node: &str, probe: Probe) -> bool {
        let ends = [
            ("Egress", "egress", "to", probe.from, probe.to),
            ("Ingress", "ingress", "from", probe.to, probe.from),
        ];
        ends.into_iter().all(|(kind, rules, peers, own, other)| {
            let Some(pod) = self.pod(own).filter(|p| p["spec"]["nodeName"] == node) else {
                return true;
            };
            let namespace = &pod["metadata"]["namespace"];
            let specs = self.policies.iter();
            let specs = specs.filter(|p| p["metadata"]["namespace"] == *namespace);
            let specs = Vec::from_iter(specs.map(|p| &p["spec"]).filter(|spec| {
                let has_kind = match items(&spec["policyTypes"]) {
                    [] => kind == "Ingress" || !items(&spec["egress"]).is_empty(),
                    types => types.iter().any(|t| t == kind),
                };
                has_kind && selects(&spec["podSelector"], &pod["metadata"]["labels"])
            }));
            specs.is_empty()
                || specs.iter().flat_map(|s| items(&s[rules])).any(|rule| {
                    empty_or_any(&rule[peers], |peer| self.is_peer(peer, namespace, other))
                        && empty_or_any(&rule["ports"], |port| self.is_port(port, probe))
                })
        })
    }

    fn pod(&self, address: IpAddr) -> Option<&Value> {
        let is = |text: &&str| text.parse() == Ok(address);
        self.pods
            .get(HOSTS.iter().position(|host| host.iter().any(is))?)
    }

    fn is_peer(&self, peer: &Value, namespace: &Value, address: IpAddr) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            let has = |v: &Value| {
                v.as_str()
                    .unwrap()
                    .parse::<IpNet>()
                    .unwrap()
                    .contains(&address)
            };
            return has(&block["cidr"]) && !items(&block["except"]).iter().any(has);
        }
        let Some(meta) = self.pod(address).map(|pod| &pod["metadata"]) else {
            return false;
        };
        let in_namespace = match peer.get("namespaceSelector") {
            Some(s) => selects(s, &self.namespaces[usize::from(meta["namespace"] == "y")]),
            None => meta["namespace"] == *namespace,
        };
        in_namespace && selects(&peer["podSelector"], &meta["labels"])
    }

    fn is_port(&self, port: &Value, probe: Probe) -> bool {
        let protocol = format!("{:?}", probe.protocol).to_uppercase();
        let has_number = match &port["port"] {
            Value::Null => true,
            Value::String(name) => self.pod(probe.to).is_some_and(|pod| {
                let wanted =
                    json!({ "name": name, "protocol": protocol, "containerPort": probe.port });
                items(&pod["spec"]["containers"][0]["ports"]).contains(&wanted)
            }),
            first => {
                let last = port.get("endPort").unwrap_or(first);
                (first.as_u64()..=last.as_u64()).contains(&Some(probe.port.into()))
            }
        };
        has_number && port["protocol"].as_str().unwrap_or("TCP") == protocol
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn empty_or_any(list: &Value, matches: impl Fn(&Value) -> bool) -> bool {
    items(list).is_empty() || items(list).iter().any(matches)
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    wanted.all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"]).iter().all(|e| {
            let value = &labels[e["key"].as_str().unwrap()];
            match e["operator"].as_str().unwrap() {
                "In" => items(&e["values"]).contains(value),
                "NotIn" => !items(&e["values"]).contains(value),
                "Exists" => !value.is_null(),
                _ => value.is_null(),
            }
        })
}
