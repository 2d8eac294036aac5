use super::*;
use serde_json::{from_value, json};

/// Returns Nodes from lines of a name, a pod range and addresses, each older than the next.
fn nodes(lines: &[&str]) -> Vec<Arc<Node>> {
    let node = |(age, line): (usize, &&str)| {
        let words = Vec::from_iter(line.split(' '));
        let address = |text: &&str| json!({ "type": "InternalIP", "address": text });
        let mut node: Node = from_value(json!({
            "metadata": { "name": words[0], "creationTimestamp": format!("2026-01-01T00:00:0{age}Z") },
            "spec": { "podCIDRs": [words[1]] },
            "status": { "addresses": Vec::from_iter(words[2..].iter().map(address)) },
        }))
        .unwrap();
        if words[0] == "server" {
            node.labels_mut().insert(SERVER_LABEL.into(), "true".into());
        }
        Arc::new(node)
    };
    let mut all = Vec::from_iter(lines.iter().enumerate().map(node));
    all.sort_by_key(|node| node.name_any());
    all
}

fn limits() -> Limits {
    Limits {
        cluster: vec!["10.42.0.0/16".parse().unwrap()],
        ..Limits::default()
    }
}

fn plan(own: &str, lines: &[&str]) -> MeshPlan {
    MeshPlan::of(nodes(lines), own, &limits())
}

fn peers(plan: &MeshPlan) -> Vec<String> {
    let line = |peer: &NodeRoute| format!("{} {:?} {:?}", peer.node, peer.pods, peer.via);
    plan.peers.iter().map(line).collect()
}

/// Returns the address at which an endpoint on `node` is reached.
fn reached(plan: &MeshPlan, address: &str, node: Option<&str>) -> String {
    let endpoints = json!([{ "addresses": [address], "nodeName": node }]);
    let slice = from_value(json!({ "addressType": "IPv4", "endpoints": endpoints })).unwrap();
    let slice = plan.detours.apply(&Arc::new(slice));
    slice.endpoints.iter().flatten().next().unwrap().addresses[0].clone()
}

#[test]
fn equal_addresses_lead_to_no_node_and_their_endpoints_are_reached_inside_the_mesh() {
    let lines = [
        "server 10.42.0.0/24 192.0.2.1",
        "b 10.42.1.0/24 192.168.1.2",
        "a 10.42.2.0/24 192.168.1.2",
    ];
    let shared = BTreeSet::from([IpAddr::from([192, 168, 1, 2])]);

    let of_server = plan("server", &lines);
    assert_eq!(
        peers(&of_server),
        ["b [10.42.1.0/24] []", "a [10.42.2.0/24] []"]
    );
    assert_eq!(of_server.addresses, shared);
    assert_eq!(of_server.detours.shared, shared);
    assert_eq!(reached(&of_server, "192.168.1.2", Some("a")), "10.42.2.0");
    assert_eq!(reached(&of_server, "192.168.1.2", Some("b")), "10.42.1.0");

    let of_a = plan("a", &lines);
    assert_eq!(of_a.addresses, [IpAddr::from([192, 0, 2, 1])].into());
    assert!(of_a.detours.shared.is_empty());
    assert_eq!(reached(&of_a, "192.168.1.2", Some("a")), "192.168.1.2");
    assert_eq!(reached(&of_a, "192.168.1.2", Some("b")), "10.42.1.0");
    assert_eq!(reached(&of_a, "192.0.2.1", None), "192.0.2.1");
}

#[test]
fn server_keeps_an_address_that_an_older_node_reports_too() {
    let lines = [
        "a 10.42.1.0/24 192.168.1.2",
        "server 10.42.0.0/24 192.168.1.2",
        "b 10.42.2.0/24 192.168.7.2",
    ];

    let of_b = plan("b", &lines);
    assert_eq!(
        peers(&of_b),
        ["a [10.42.1.0/24] []", "server [10.42.0.0/24] [192.168.1.2]"]
    );
    assert!(of_b.detours.shared.is_empty());
    assert_eq!(
        reached(&plan("a", &lines), "192.168.1.2", None),
        "10.42.0.0"
    );
}

#[test]
fn addresses_and_ranges_that_would_divert_other_traffic_are_left_out() {
    let lines = [
        "server 10.42.0.0/24 192.0.2.1",
        "metadata 10.42.1.0/24 169.254.169.254",
        "pod 10.42.2.0/24 10.42.0.7",
        "many 10.42.3.0/24 192.0.2.3 192.0.2.4 fd00::3",
        "wide 192.0.0.0/8 198.51.100.1",
        "earlier 10.50.0.0/24 198.51.100.2",
    ];

    let expected = [
        "metadata [10.42.1.0/24] []",
        "pod [10.42.2.0/24] []",
        "many [10.42.3.0/24] [192.0.2.3, fd00::3]",
        "wide [] [198.51.100.1]",
        "earlier [10.50.0.0/24] [198.51.100.2]",
    ];
    assert_eq!(peers(&plan("server", &lines)), expected);
}

#[test]
fn deleted_node_has_no_peers_and_still_guards_their_addresses() {
    let plan = plan("deleted", &["server 10.42.0.0/24 192.0.2.1"]);

    assert!(plan.peers.is_empty());
    assert_eq!(plan.addresses.len(), 1);
}

#[test]
fn agent_neither_draws_nor_blocks_the_addresses_of_servers_services_pools_and_metadata() {
    let limits = Limits {
        reserved: vec![
            "10.43.0.0/16".parse().unwrap(),
            "192.0.2.100/32".parse().unwrap(),
        ],
        pool: "192.0.2.200-192.0.2.220".parse().unwrap(),
        api_servers: vec![
            "192.0.2.1/32".parse().unwrap(),
            "192.0.2.9/32".parse().unwrap(),
        ],
        ..limits()
    };
    let plan_with = |address: &str| {
        let claim = format!("a 10.42.2.0/24 {address}");
        let server = "server 10.42.0.0/24 192.0.2.1 203.0.113.1";
        let lines = [server, "own 10.42.1.0/24 192.0.2.2", claim.as_str()];
        MeshPlan::of(nodes(&lines), "own", &limits)
    };

    for address in [
        "192.0.2.1",
        "203.0.113.1",
        "192.0.2.9",
        "192.0.2.100",
        "192.0.2.210",
        "10.43.0.10",
        "100.100.100.200",
        "fd00:ec2::254",
    ] {
        let plan = plan_with(address);
        let expected = ["server [10.42.0.0/24] [192.0.2.1]", "a [10.42.2.0/24] []"];
        assert_eq!(peers(&plan), expected, "{address}");
        assert_eq!(plan.addresses.len(), 1, "{address}");
    }

    let plan = plan_with("192.0.2.9");
    assert_eq!(reached(&plan, "192.0.2.9", Some("a")), "10.42.2.0");
    assert_eq!(reached(&plan, "192.0.2.9", None), "192.0.2.9");
}

#[test]
fn holder_keeps_its_address_when_an_older_agent_reports_it_later() {
    let lines = [
        "server 10.42.0.0/24 192.0.2.1",
        "late 10.42.1.0/24 192.0.2.2",
        "holder 10.42.2.0/24 192.0.2.2",
    ];
    let limits = Limits {
        holders: [(IpAddr::from([192, 0, 2, 2]), "holder".to_owned())].into(),
        ..limits()
    };

    let plan = MeshPlan::of(nodes(&lines), "server", &limits);
    let expected = [
        "late [10.42.1.0/24] []",
        "holder [10.42.2.0/24] [192.0.2.2]",
    ];
    assert_eq!(peers(&plan), expected);
    assert!(plan.detours.shared.is_empty());
    assert_eq!(reached(&plan, "192.0.2.2", Some("late")), "10.42.1.0");
}
