mod labels;

use super::*;
use crate::endpoints::{LocalNode, frontends};
use k8s_openapi::api::{core::v1::Node, discovery::v1::EndpointSlice};
use luthier_core::{Cache, MemoryCache};
use luthier_env::Env;
use luthier_kube::ObjectKey;
use luthier_net::Frontend;
use serde_json::{Value, json};
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// A cluster of the dual-stack nodes `n1` to `n3`, with the API server on port 6443.
struct Harness {
    services: Arc<MemoryCache<ObjectKey, Service>>,
    slices: Arc<MemoryCache<ObjectKey, EndpointSlice>>,
    nodes: Arc<MemoryCache<ObjectKey, Node>>,
    pods: Arc<MemoryCache<ObjectKey, TrimmedPod>>,
    settings: Settings,
}

impl Harness {
    fn new(pool: &str) -> Self {
        let harness = Self {
            services: Arc::new(MemoryCache::synced()),
            slices: Arc::new(luthier_kube::indexed()),
            nodes: Arc::new(MemoryCache::synced()),
            pods: Arc::new(MemoryCache::synced()),
            settings: Settings {
                disabled: false,
                pool: pool.parse().unwrap(),
                reserved: [(Protocol::Tcp, 6444)].into(),
            },
        };
        (1..=3).for_each(|n| harness.node(n, "True"));
        harness.slice("kubernetes", 6443, json!([]));
        harness
    }

    fn cluster(&self) -> Cluster {
        Cluster {
            services: self.services.clone(),
            slices: self.slices.clone(),
            nodes: self.nodes.clone(),
        }
    }

    fn node(&self, n: u8, ready: &str) {
        let addresses = [format!("192.0.2.{n}"), format!("2001:db8::{n}")];
        let annotations = json!({
            cluster::ANNOUNCER_ANNOTATION: "true", cluster::SELECTS_ANNOTATION: "true",
        });
        let node = json!({
            "metadata": { "name": format!("n{n}"), "annotations": annotations },
            "status": {
                "addresses": addresses.map(|a| json!({ "type": "InternalIP", "address": a })),
                "conditions": [{ "type": "Ready", "status": ready }],
                "daemonEndpoints": { "kubeletEndpoint": { "Port": 10250 } },
            },
        });
        let node: Node = serde_json::from_value(node).unwrap();
        self.nodes.put(key_of(&node), node);
    }

    fn slice(&self, service: &str, port: u16, endpoints: Value) {
        let labels = json!({ "kubernetes.io/service-name": service });
        let slice = json!({
            "metadata": { "name": service, "namespace": "default", "labels": labels },
            "addressType": "IPv4", "ports": [{ "port": port }], "endpoints": endpoints,
        });
        let slice = serde_json::from_value(slice).unwrap();
        self.slices.put(key(service), slice);
    }

    /// Writes the spec of a LoadBalancer on port 80 with `changes`, and keeps its status.
    fn service(&self, name: &str, changes: Value) {
        let mut spec = json!({
            "type": "LoadBalancer", "clusterIPs": ["10.43.0.5"], "ports": [{ "port": 80 }],
        });
        for (field, value) in changes.as_object().unwrap() {
            spec[field] = value.clone();
        }
        let status = self.services.get(&key(name)).and_then(|s| s.status.clone());
        let metadata = json!({ "name": name, "namespace": "default" });
        let service = json!({ "metadata": metadata, "spec": spec, "status": status });
        let service = serde_json::from_value(service).unwrap();
        self.services.put(key(name), service);
    }

    fn get(&self, name: &str) -> Arc<Service> {
        self.services.get(&key(name)).unwrap()
    }

    /// Writes the statuses, and checks that a second pass writes none.
    fn settle(&self) {
        let env = Env::simulated(1);
        let pods: luthier_kube::Objects<TrimmedPod> = self.pods.clone();
        let pass = || {
            let mut all = self.services.list();
            all.retain(|service| plan::is_relevant(service));
            let plan = plan::plan(&self.settings, &self.cluster(), &all, Some(&pods)).into_iter();
            Vec::from_iter(plan.filter_map(|(s, outcome)| status::updated(&env, &s, &outcome)))
        };
        for service in pass() {
            self.services.put(key_of(&service), service);
        }
        assert_eq!(pass(), []);
    }

    /// Returns the ingress addresses of a settled Service, or else the reason of its condition.
    fn outcome(&self, name: &str) -> String {
        self.settle();
        let service = self.get(name);
        match (
            &status::addresses(&service)[..],
            status::condition(&service),
        ) {
            ([], Some(condition)) => condition.reason.clone(),
            (addresses, _) => status::join(addresses),
        }
    }

    fn announced_by(&self, node: &str, subnet: &str) -> BTreeSet<IpAddr> {
        let (services, subnets) = (self.services.list(), [subnet.parse().unwrap()]);
        announcements::elect(&self.cluster(), &services, node, &subnets)
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

fn on_node(node: &str, ready: bool) -> Value {
    let conditions = json!({ "ready": ready, "serving": true, "terminating": !ready });
    json!({ "addresses": ["10.42.0.2"], "nodeName": node, "conditions": conditions })
}

const ALL_NODES: &str = "192.0.2.1, 192.0.2.2, 192.0.2.3";

#[tokio::test]
async fn ingress_follows_the_ready_nodes_in_both_families() {
    let harness = Harness::new("");
    harness.service("web", json!({}));
    assert_eq!(harness.outcome("web"), ALL_NODES);
    harness.node(2, "Unknown");
    harness.service("web", json!({ "clusterIPs": ["fd43::5", "10.43.0.5"] }));
    let expected = "2001:db8::1, 2001:db8::3, 192.0.2.1, 192.0.2.3";
    assert_eq!(harness.outcome("web"), expected);
}

#[tokio::test]
async fn local_policy_lists_nodes_with_ready_then_draining_endpoints() {
    let harness = Harness::new("");
    harness.service("web", json!({ "externalTrafficPolicy": "Local" }));
    assert_eq!(harness.outcome("web"), ALL_NODES);
    harness.slice("web", 80, json!([on_node("n1", false)]));
    assert_eq!(harness.outcome("web"), "192.0.2.1");
    let endpoints = json!([on_node("n1", false), on_node("n3", true)]);
    harness.slice("web", 80, endpoints);
    assert_eq!(harness.outcome("web"), "192.0.2.3");
}

#[tokio::test]
async fn local_policy_reads_no_slice_of_another_service_or_namespace() {
    let harness = Harness::new("");
    harness.service("web", json!({ "externalTrafficPolicy": "Local" }));
    harness.slice("web", 80, json!([on_node("n1", true)]));
    let mut foreign = EndpointSlice::clone(&harness.slices.get(&key("web")).unwrap());
    foreign.metadata.namespace = Some("other".into());
    harness.slices.put(key_of(&foreign), foreign);
    harness.slice("db", 80, json!([on_node("n2", true)]));

    harness.slice("web", 80, json!([on_node("n3", true)]));
    assert_eq!(harness.outcome("web"), "192.0.2.3");
}

#[tokio::test]
async fn port_stays_with_its_holder_and_passes_on_when_that_leaves() {
    let harness = Harness::new("");
    harness.service("a", json!({ "ports": [{ "port": 81 }] }));
    harness.service("b", json!({}));
    harness.service("c", json!({ "ports": [{ "port": 80, "protocol": "UDP" }] }));
    assert_eq!(harness.outcome("c"), ALL_NODES);
    harness.service("a", json!({}));
    assert_eq!(harness.outcome("a"), "PortConflict");
    assert_eq!(harness.outcome("b"), ALL_NODES);
    harness.service("b", json!({ "type": "ClusterIP" }));
    assert_eq!(harness.outcome("a"), ALL_NODES);
    assert_eq!(harness.outcome("b"), "");
}

#[tokio::test]
async fn ports_of_the_nodes_are_refused_and_not_served_before_the_refusal() {
    let harness = Harness::new("");
    let ports = json!([{ "port": 80, "nodePort": 30080 }]);
    harness.service("other", json!({ "type": "NodePort", "ports": ports }));
    for port in [22, 2379, 6444, 6443, 10250, 30080] {
        harness.service("web", json!({}));
        assert_eq!(harness.outcome("web"), ALL_NODES);
        let ports = json!([{ "port": 80 }, { "port": port }]);
        harness.service("web", json!({ "ports": ports }));
        let served = frontends(&harness.get("web"), [].iter(), &LocalNode::default());
        let on_node = |port| Frontend::address([192, 0, 2, 1].into(), Protocol::Tcp, port);
        assert!(served.contains_key(&on_node(80)) && !served.contains_key(&on_node(port)));
        assert_eq!(harness.outcome("web"), "PortConflict", "{port}");
    }
}

#[tokio::test]
async fn pool_skips_node_addresses_and_reuses_what_is_released() {
    let harness = Harness::new("192.0.2.3-192.0.2.5");
    for (name, outcome) in [("c", "192.0.2.4"), ("b", "192.0.2.5"), ("a", "NoAddress")] {
        harness.service(name, json!({}));
        assert_eq!(harness.outcome(name), outcome);
    }
    harness.services.remove(&key("c"));
    assert_eq!(harness.outcome("a"), "192.0.2.4");
    assert_eq!(harness.outcome("b"), "192.0.2.5");
}

#[tokio::test]
async fn requested_address_is_given_only_if_it_is_free_and_in_the_pool() {
    let harness = Harness::new("192.0.2.240/28");
    harness.service("a", json!({}));
    harness.service("b", json!({ "loadBalancerIP": "192.0.2.241" }));
    assert_eq!(harness.outcome("b"), "192.0.2.241");
    for address in ["192.0.2.242", "192.0.2.255", "2001:db8::9", "nonsense"] {
        harness.service("b", json!({ "loadBalancerIP": address }));
        assert_eq!(harness.outcome("b"), "AddressUnavailable", "{address}");
    }
    assert_eq!(harness.outcome("a"), "192.0.2.242");
}

#[tokio::test]
async fn missing_family_refuses_only_a_service_that_requires_both() {
    let harness = Harness::new("2001:db8::100/120");
    for (policy, outcome) in [
        ("PreferDualStack", "2001:db8::101"),
        ("RequireDualStack", "NoAddress"),
    ] {
        let spec = json!({ "clusterIPs": ["10.43.0.5", "fd43::5"], "ipFamilyPolicy": policy });
        harness.service("web", spec);
        assert_eq!(harness.outcome("web"), outcome);
    }
}

#[tokio::test]
async fn class_and_ingress_of_another_program_are_left_alone() {
    let harness = Harness::new("192.0.2.240/28");
    harness.service("classed", json!({ "loadBalancerClass": "example.com/lb" }));
    harness.service("web", json!({}));
    assert_eq!(harness.outcome("classed"), "");
    let mut web = Service::clone(&harness.get("web"));
    let theirs = serde_json::from_value(json!({ "ingress": [{ "ip": "192.0.2.242" }] }));
    web.status.as_mut().unwrap().load_balancer = Some(theirs.unwrap());
    harness.services.put(key("web"), web);
    assert_eq!(harness.outcome("web"), "192.0.2.242");
    assert_eq!(status::condition(&harness.get("web")), None);
    harness.service("next", json!({ "loadBalancerIP": "192.0.2.242" }));
    assert_eq!(harness.outcome("next"), "AddressUnavailable");
}

#[tokio::test]
async fn each_address_has_one_announcer_and_moves_only_with_its_node() {
    let harness = Harness::new("192.0.2.128/25");
    (0..60).for_each(|n| harness.service(&format!("web-{n}"), json!({})));
    harness.settle();
    let shares = || ["n1", "n2", "n3"].map(|node| harness.announced_by(node, "192.0.2.0/24"));
    let before = shares();
    assert!(before.iter().all(|share| share.len() >= 10), "{before:?}");
    assert_eq!(before.iter().flatten().count(), 60);
    // A node with a link of its own cannot rely on the others.
    assert_eq!(harness.announced_by("n1", "192.0.2.1/32").len(), 60);
    harness.node(3, "False");
    let after = shares();
    assert!(after[0].is_superset(&before[0]) && after[1].is_superset(&before[1]));
    assert_eq!((after[0].len() + after[1].len(), after[2].len()), (60, 0));
}

#[tokio::test]
async fn announcer_under_local_policy_has_an_endpoint() {
    let harness = Harness::new("192.0.2.240");
    harness.service("web", json!({ "externalTrafficPolicy": "Local" }));
    harness.settle();
    for node in ["n1", "n2", "n3"] {
        harness.slice("web", 80, json!([on_node(node, true)]));
        assert_eq!(harness.announced_by(node, "192.0.2.0/24").len(), 1);
    }
}

#[tokio::test]
async fn node_without_an_announcer_is_not_elected() {
    let harness = Harness::new("192.0.2.128/25");
    (0..20).for_each(|n| harness.service(&format!("web-{n}"), json!({})));
    harness.settle();
    for node in &harness.nodes.list()[1..] {
        let mut node = Node::clone(node);
        node.metadata.annotations = None;
        harness.nodes.put(key_of(&node), node);
    }
    assert_eq!(harness.announced_by("n1", "192.0.2.0/24").len(), 20);
}

#[tokio::test]
async fn port_stays_with_its_holder_while_no_node_is_ready() {
    let harness = Harness::new("");
    harness.service("b", json!({}));
    harness.settle();
    harness.service("a", json!({ "loadBalancerIP": "192.0.2.1" }));
    (1..=3).for_each(|n| harness.node(n, "Unknown"));
    assert_eq!(harness.outcome("a"), "PortConflict");
    assert_eq!(harness.outcome("b"), ALL_NODES);
}

#[tokio::test]
async fn host_port_of_another_namespace_blocks_only_a_new_grant() {
    let harness = Harness::new("");
    let put_pod = |namespace: &str| {
        let ports = json!([{ "containerPort": 8080, "hostPort": 80 }]);
        let pod = json!({
            "metadata": { "name": "proxy", "namespace": namespace },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": ports }] },
        });
        let pod = serde_json::from_value(pod).unwrap();
        harness.pods.put(key("proxy"), pod);
    };
    harness.service("web", json!({}));
    put_pod("other");
    assert_eq!(harness.outcome("web"), "PortConflict");
    for namespace in ["default", "other"] {
        put_pod(namespace);
        assert_eq!(harness.outcome("web"), ALL_NODES);
    }
}

#[tokio::test]
async fn disabled_loop_withdraws_its_addresses() {
    let mut harness = Harness::new("");
    harness.service("web", json!({}));
    harness.settle();
    harness.settings.disabled = true;
    assert_eq!(harness.outcome("web"), "");
}

#[test]
fn pool_survives_printing_and_rejects_malformed_ranges() {
    let pool: AddressPool = "192.0.2.8/31, 2001:db8::/64".parse().unwrap();
    assert_eq!(pool.to_string().parse::<AddressPool>().unwrap(), pool);
    assert!(pool.contains([192, 0, 2, 8].into()));
    assert!(!pool.overlaps("10.0.0.0/8".parse().unwrap()));
    let bad = "x 192.0.2.9/24 192.0.2.9-192.0.2.1 192.0.2.1-fd00::1 127.0.0.2 ::/0 192.0.2.1,";
    for text in bad.split(' ') {
        assert!(text.parse::<AddressPool>().is_err(), "{text}");
    }
}

#[test]
fn only_pods_with_host_ports_are_kept_and_only_a_change_of_ports_is_planned() {
    let holders = MemoryCache::new();
    let is_planned = |phase: &str, host_port: Option<u16>| {
        let ports = json!([{ "containerPort": 8080, "hostPort": host_port }]);
        let pod = json!({
            "metadata": { "namespace": "x", "name": format!("{host_port:?}") },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": ports }] },
            "status": { "phase": phase },
        });
        let new = Arc::new(serde_json::from_value(pod).unwrap());
        follow_ports(&holders, Delta::Upsert { old: None, new })
    };

    assert!(!is_planned("Running", None));
    assert!(is_planned("Pending", Some(80)));
    assert!(!is_planned("Running", Some(80)));
    assert_eq!(holders.list().len(), 1);
    assert!(is_planned("Succeeded", Some(80)));
    assert!(holders.list().is_empty());
}

#[tokio::test]
async fn load_balancer_on_the_health_port_of_the_proxy_gets_the_nodes_addresses() {
    let harness = Harness::new("");
    harness.service("web", json!({ "ports": [{ "port": 10256 }] }));
    assert_eq!(harness.outcome("web"), ALL_NODES);
}
