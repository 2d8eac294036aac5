use super::*;
use crate::tracker::ChangeTracker;
use luthier_core::Delta;
use serde_json::{Value, from_value, json};

fn added<T>(object: serde_json::Result<T>) -> Delta<T> {
    Delta::Upsert {
        old: None,
        new: Arc::new(object.unwrap()),
    }
}

fn node(name: &str, address: &str) -> Delta<Node> {
    added(from_value(json!({
        "metadata": { "name": name },
        "spec": { "podCIDR": "10.42.0.0/24" },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": address }],
            "daemonEndpoints": { "kubeletEndpoint": { "Port": 10250 } },
        },
    })))
}

fn service(name: &str, spec: Value) -> Delta<Service> {
    let metadata = json!({ "namespace": "default", "name": name });
    added(from_value(json!({ "metadata": metadata, "spec": spec })))
}

fn slice(name: &str, service: &str, address: &str, port: u16) -> Delta<EndpointSlice> {
    let labels = json!({ "kubernetes.io/service-name": service });
    added(from_value(json!({
        "metadata": { "namespace": "default", "name": name, "labels": labels },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": [address] }],
        "ports": [{ "port": port }],
    })))
}

/// Returns the tracker of the node 192.0.2.2, whose server is 192.0.2.1.
fn cluster() -> ChangeTracker {
    let given = Reservations::default()
        .with_ports(|| vec![(Protocol::Tcp, 2380)])
        .with_service_ranges(vec!["10.43.0.0/16".parse().unwrap()])
        .with_addresses([IpAddr::from([192, 0, 2, 100])])
        .with_sockets(|| vec!["192.0.2.50:4001".parse().unwrap()]);
    let mut reserved = Reserved::new("own".into(), given);
    reserved.refresh([IpAddr::from([198, 51, 100, 2])].into());

    let mut tracker = ChangeTracker::default();
    tracker.reserved = Some(reserved);
    tracker.reserve_node(node("own", "192.0.2.2"));
    let api = json!({ "clusterIPs": ["10.43.0.1"], "ports": [{ "port": 443 }] });
    tracker.service(service("kubernetes", api));
    tracker.slice(slice("kubernetes", "kubernetes", "192.0.2.1", 6443));
    tracker.reserve_node(Delta::Synced);
    tracker.service(Delta::Synced);
    tracker.slice(Delta::Synced);
    tracker
}

fn external(address: &str, port: u16) -> Delta<Service> {
    let ports = json!([{ "port": port }]);
    let spec = json!({ "clusterIPs": ["10.43.0.5"], "externalIPs": [address], "ports": ports });
    service("web", spec)
}

fn at(address: &str, port: u16) -> Frontend {
    Frontend::address(address.parse().unwrap(), Protocol::Tcp, port)
}

/// Returns the number of a frontend's endpoints, if it is served.
fn served(tracker: &mut ChangeTracker, frontend: Frontend) -> Option<usize> {
    tracker.take_delta();
    Some(tracker.full().services.get(&frontend)?.endpoints.len())
}

#[test]
fn external_ip_takes_no_address_and_port_of_the_cluster() {
    for (address, port, is_free) in [
        ("192.0.2.1", 6443, false),
        ("192.0.2.1", 2380, false),
        ("192.0.2.100", 6443, false),
        ("192.0.2.50", 4001, false),
        ("192.0.2.2", 10250, false),
        ("198.51.100.2", 10250, false),
        ("10.42.0.1", 40000, false),
        ("10.43.0.1", 80, false),
        ("192.0.2.1", 443, true),
        ("192.0.2.9", 6443, true),
    ] {
        let mut tracker = cluster();
        tracker.service(external(address, port));

        let frontend = at(address, port);
        assert_eq!(
            served(&mut tracker, frontend).is_some(),
            is_free,
            "{frontend}"
        );
        assert_eq!(tracker.unreported.is_empty(), is_free, "{frontend}");
    }
}

#[test]
fn external_ip_yields_while_a_node_has_its_address() {
    let mut tracker = cluster();
    tracker.service(external("192.0.2.9", 10250));

    for (address, expected) in [
        ("192.0.2.8", Some(0)),
        ("192.0.2.9", None),
        ("192.0.2.8", Some(0)),
    ] {
        assert!(tracker.reserve_node(node("other", address)));
        assert_eq!(served(&mut tracker, at("192.0.2.9", 10250)), expected);
    }
}

#[test]
fn node_ports_neither_take_nor_publish_a_port_of_the_cluster() {
    let mut tracker = cluster();
    let ports = json!([{ "port": 80, "nodePort": 30080 }, { "port": 81, "nodePort": 10250 }]);
    let spec = json!({ "clusterIPs": ["10.43.0.5"], "healthCheckNodePort": 2380, "ports": ports });
    tracker.service(service("web", spec));
    tracker.slice(slice("web", "web", "192.0.2.1", 6443));

    let node_port = |port| Frontend::node_port(Protocol::Tcp, port);
    assert_eq!(served(&mut tracker, node_port(10250)), None);
    assert_eq!(served(&mut tracker, node_port(30080)), Some(0));
    assert_eq!(served(&mut tracker, at("10.43.0.5", 80)), Some(1));
    assert!(tracker.health_checks.is_empty());

    tracker.recompute_all();
    tracker.take_delta();
    assert_eq!(tracker.unreported.len(), 1);
}

#[test]
fn further_slice_adds_no_endpoint_to_the_api() {
    let mut tracker = cluster();
    tracker.slice(slice("further", "kubernetes", "10.42.0.7", 6443));

    assert_eq!(served(&mut tracker, at("10.43.0.1", 443)), Some(1));
}

#[test]
fn server_on_a_further_port_is_an_endpoint_of_the_api_and_reserved() {
    let mut tracker = cluster();
    tracker.service(external("192.0.2.3", 7443));
    tracker.slice(slice("kubernetes-7443", "kubernetes", "192.0.2.3", 7443));

    assert_eq!(served(&mut tracker, at("10.43.0.1", 443)), Some(2));
    assert_eq!(served(&mut tracker, at("192.0.2.3", 7443)), None);
}

#[test]
fn external_ip_yields_to_a_member_that_the_servers_publish() {
    let mut tracker = cluster();
    tracker.service(external("192.0.2.1", 7000));
    assert_eq!(served(&mut tracker, at("192.0.2.1", 7000)), Some(0));

    let annotations = json!({ Reservations::STORE_ANNOTATION: "192.0.2.1:7000" });
    tracker.slice(added(from_value(json!({
        "metadata": { "namespace": "default", "name": "kubernetes", "annotations": annotations },
        "addressType": "IPv4",
    }))));
    assert_eq!(served(&mut tracker, at("192.0.2.1", 7000)), None);
}

#[test]
fn external_ip_leads_to_a_program_on_a_node_but_not_to_another_service() {
    for (address, port, expected) in [("192.0.2.2", 22, 1), ("10.43.0.6", 80, 0)] {
        let mut tracker = cluster();
        tracker.service(external("192.0.2.9", 80));
        tracker.slice(slice("web", "web", address, port));

        assert_eq!(served(&mut tracker, at("192.0.2.9", 80)), Some(expected));
    }
}

#[test]
fn outside_clients_reach_a_restricted_machine_only_at_the_ports_of_its_pods() {
    for (address, port, endpoints) in [
        ("192.0.2.2", 5432, 0),
        ("198.51.100.2", 5432, 0),
        ("10.42.0.1", 5432, 0),
        ("192.0.2.2", 9100, 1),
        ("10.42.0.7", 5432, 1),
    ] {
        let mut tracker = cluster();
        let reserved = tracker.reserved.as_mut().unwrap();
        reserved.given.pod_ports = Some(Arc::new(|| BTreeSet::from([(Protocol::Tcp, 9100)])));
        reserved.refresh(reserved.machine.clone());
        tracker.service(external("192.0.2.9", 80));
        tracker.slice(slice("web-1", "web", address, port));

        let found = served(&mut tracker, at("192.0.2.9", 80));
        assert_eq!(found, Some(endpoints), "{address}:{port}");
    }
}

#[test]
fn pod_of_a_plugin_is_published_at_the_start_of_an_ignored_pod_range() {
    for (address, endpoints) in [("10.42.0.0", 1), ("10.42.0.1", 1), ("192.0.2.2", 0)] {
        let mut tracker = cluster();
        tracker.service(external("192.0.2.9", 80));
        tracker.slice(slice("web-1", "web", address, 6443));
        assert_eq!(served(&mut tracker, at("192.0.2.9", 80)), Some(0));

        let reserved = tracker.reserved.as_mut().unwrap();
        reserved.given = reserved.given.clone().ignoring_pod_ranges(|| true);
        reserved.refresh(reserved.machine.clone());

        let found = served(&mut tracker, at("192.0.2.9", 80));
        assert_eq!(found, Some(endpoints), "{address}");
    }
}
