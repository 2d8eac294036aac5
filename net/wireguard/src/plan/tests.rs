use super::*;
use luthier_net_linux::NodeId;

const OWN_KEY: PublicKey = PublicKey([0; 32]);

fn node(name: &str, key: u8, pods: &str, via: &str) -> NodeRoute {
    let pods = pods.split_whitespace().map(|range| range.parse().unwrap());
    let via = via
        .split_whitespace()
        .map(|address| address.parse().unwrap());
    let route = NodeRoute::new(name, pods.collect(), via.collect());
    let annotations = Announcement::of_own(PublicKey([key; 32]), &route, &[], 51820).annotations();
    route.with_annotations(annotations.into_iter().filter_map(|(k, v)| Some((k, v?))))
}

fn plan(nodes: &[NodeRoute], previous: &Plan) -> Plan {
    let options = WireGuardOptions::new(NodeId::new(1), "", vec!["10.42.0.0/16".parse().unwrap()]);
    let own = node("m", 0, "10.42.0.0/24", "192.168.1.2");
    Plan::new(&options, Some(&own), OWN_KEY, nodes, previous)
}

fn allowed(plan: &Plan, name: &str) -> String {
    let config = plan.peers[name].config(Lane::Direct);
    let ranges = config.iter().flat_map(|(_, config)| &config.allowed);
    Vec::from_iter(ranges.map(IpNet::to_string)).join(" ")
}

#[test]
fn peer_gets_nothing_that_belongs_to_another_node() {
    let honest = node("z", 1, "10.42.1.0/24", "192.0.2.1");
    let before = plan(std::slice::from_ref(&honest), &Plan::default());
    for (other, granted, problem) in [
        (node("a", 1, "10.42.2.0/24", ""), "", "the key of z"),
        (node("a", 0, "10.42.2.0/24", ""), "", "the key of m"),
        (node("a", 2, "10.42.1.128/25", ""), "", "overlaps that of z"),
        (node("a", 2, "10.42.0.0/23", ""), "", "overlaps that of"),
        (
            node("a", 2, "0.0.0.0/0", ""),
            "",
            "a whole range of the cluster",
        ),
        (
            node("a", 2, "192.0.2.0/24", ""),
            "",
            "the node address 192.0.2.1",
        ),
        (
            node("a", 2, "10.42.2.0/24 10.42.2.0/23", ""),
            "10.42.2.0/24",
            "of its own",
        ),
        (
            node("a", 2, "10.42.2.0/24 fd42::/64", ""),
            "10.42.2.0/24",
            "IP family",
        ),
        (
            node("a", 2, "", "192.0.2.1 10.42.1.9 192.168.1.2 127.0.0.1"),
            "",
            "",
        ),
    ] {
        // The newcomer is first, and still loses.
        let plan = plan(&[other, honest.clone()], &before);
        assert_eq!(plan.peers["z"], before.peers["z"]);
        assert_eq!(allowed(&plan, "a"), granted);
        let found = plan.peers["a"].problem.clone().unwrap_or_default();
        assert!(
            found.contains(problem) && found.is_empty() == problem.is_empty(),
            "{found}"
        );
    }
}

#[test]
fn range_passes_to_another_node_when_its_owner_is_gone() {
    let [old, new] = [
        node("a", 1, "10.42.1.0/24", ""),
        node("b", 2, "10.42.1.0/24", ""),
    ];
    let both = plan(&[old, new.clone()], &Plan::default());
    assert_eq!(
        [allowed(&both, "a"), allowed(&both, "b")],
        ["10.42.1.0/24", ""]
    );
    assert_eq!(allowed(&plan(&[new], &both), "b"), "10.42.1.0/24");
}

#[test]
fn addresses_of_peers_without_a_key_are_guarded_and_lead_nowhere() {
    let unknown = NodeRoute::new("a", vec![], vec![[192, 0, 2, 1].into()]);
    let former = NodeRoute::new(
        "",
        vec![],
        (0..20).map(|n| [198, 51, 100, n].into()).collect(),
    );
    let plan = plan(&[unknown, former], &Plan::default());
    assert_eq!(plan.addresses().count(), 21);
    assert!(
        plan.peers
            .values()
            .all(|peer| peer.config(Lane::Direct).is_none())
    );
    assert!(plan.peers["a"].problem.is_some() && plan.peers[""].problem.is_none());
}

#[test]
fn node_with_the_smaller_name_chooses_the_relay_and_does_not_send_to_itself() {
    let nodes = [
        node("a", 1, "10.42.1.0/24", "192.168.1.2"),
        node("z", 2, "10.50.0.0/24", ""),
    ];
    let plan = plan(&nodes, &Plan::default());
    let [a, z] = ["a", "z"].map(|name| plan.peers[name].target.clone().unwrap());
    assert_eq!([a.is_follower, z.is_follower], [false, true]);
    assert_eq!(a.endpoints, []);
    assert_eq!(z.address.to_string(), "10.50.0.0:51820");
}
