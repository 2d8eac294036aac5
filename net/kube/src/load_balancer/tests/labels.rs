use super::*;
use kube::ResourceExt;

impl Harness {
    fn label_node(&self, name: &str, label: &str, value: &str) {
        let mut node = Node::clone(&self.nodes.get(&ObjectKey::new("", name)).unwrap());
        let label = format!("svccontroller.k3s.cattle.io/{label}");
        node.labels_mut().insert(label, value.into());
        self.nodes.put(key_of(&node), node);
    }

    fn service_in(&self, name: &str, pool: &str) {
        self.service(name, json!({}));
        let mut service = Service::clone(&self.get(name));
        let label = "svccontroller.k3s.cattle.io/lbpool";
        service.labels_mut().insert(label.into(), pool.into());
        self.services.put(key(name), service);
    }

    /// Returns a cluster with `n1` in the node pool `one` and `n2` in `two`. `n3` is not enabled.
    fn with_node_pools(addresses: &str) -> Self {
        let harness = Self::new(addresses);
        for (node, pool) in [("n1", "one"), ("n2", "two")] {
            harness.label_node(node, "enablelb", "true");
            harness.label_node(node, "lbpool", pool);
        }
        harness.label_node("n3", "lbpool", "one");
        harness
    }
}

#[tokio::test]
async fn first_enablelb_label_leaves_only_the_nodes_where_it_is_true() {
    let harness = Harness::new("");
    harness.service_in("web", "one");
    assert_eq!(harness.outcome("web"), ALL_NODES);

    harness.service("web", json!({}));
    harness.label_node("n1", "enablelb", "false");
    assert_eq!(harness.outcome("web"), "NoAddress");
    let web = harness.get("web");
    assert!(
        status::condition(&web)
            .unwrap()
            .message
            .contains("enablelb=true")
    );

    harness.label_node("n2", "enablelb", "true");
    assert_eq!(harness.outcome("web"), "192.0.2.2");
    let served = frontends(&harness.get("web"), [].iter(), &LocalNode::default());
    let at = |n| Frontend::address([192, 0, 2, n].into(), Protocol::Tcp, 80);
    assert!(served.contains_key(&at(2)) && !served.contains_key(&at(1)));

    harness.service("web", json!({ "loadBalancerIP": "192.0.2.1" }));
    assert_eq!(harness.outcome("web"), "AddressUnavailable");
}

#[tokio::test]
async fn node_pools_share_a_port_and_a_service_that_moves_evicts_none() {
    for destination in ["two", ""] {
        let harness = Harness::with_node_pools("");
        harness.service_in("a", "one");
        harness.service_in("b", "two");
        assert_eq!(harness.outcome("a"), "192.0.2.1");

        harness.service_in("a", destination);
        assert_eq!(harness.outcome("a"), "PortConflict");
        assert_eq!(harness.outcome("b"), "192.0.2.2");
    }
}

#[tokio::test]
async fn host_port_blocks_only_the_node_pool_of_its_pod() {
    let harness = Harness::with_node_pools("");
    let ports = json!([{ "containerPort": 80, "hostPort": 80 }]);
    let pod = json!({
        "metadata": { "name": "proxy", "namespace": "other" },
        "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": ports }] },
    });
    harness
        .pods
        .put(key("proxy"), serde_json::from_value(pod).unwrap());

    for (pool, outcome) in [("one", "PortConflict"), ("two", "192.0.2.2")] {
        harness.service_in("web", pool);
        assert_eq!(harness.outcome("web"), outcome);
    }
}

#[tokio::test]
async fn load_balancer_is_withdrawn_once_all_nodes_are_excluded() {
    let harness = Harness::new("");
    harness.service("web", json!({}));
    harness.settle();

    for node in harness.nodes.list() {
        let mut node = Node::clone(&node);
        let label = "node.kubernetes.io/exclude-from-external-load-balancers";
        node.labels_mut().insert(label.into(), String::new());
        harness.nodes.put(key_of(&node), node);
    }
    assert_eq!(harness.outcome("web"), "NoAddress");

    harness.service("web", json!({ "loadBalancerIP": "192.0.2.1" }));
    assert_eq!(harness.outcome("web"), "AddressUnavailable");
}

#[tokio::test]
async fn pool_address_is_announced_by_a_selected_node_or_refused() {
    let harness = Harness::with_node_pools("192.0.2.240");
    for (pool, outcome, shares) in [
        ("one", "192.0.2.240", [1, 0, 0]),
        ("two", "192.0.2.240", [0, 1, 0]),
        ("none", "NoAddress", [0; 3]),
    ] {
        harness.service_in("web", pool);
        assert_eq!(harness.outcome("web"), outcome);

        let share = |node| harness.announced_by(node, "192.0.2.0/24").len();
        assert_eq!(["n1", "n2", "n3"].map(share), shares);
    }
}

#[tokio::test]
async fn election_ignores_the_labels_while_an_announcer_does() {
    let shares = |harness: &Harness, pool: &str| {
        harness.service_in("web", pool);
        harness.settle();
        ["n1", "n2", "n3"].map(|node| harness.announced_by(node, "192.0.2.0/24").len())
    };
    let unlabelled = Harness::new("192.0.2.240");
    unlabelled.node(3, "True");
    let expected = shares(&unlabelled, "one");

    let mixed = Harness::with_node_pools("192.0.2.240");
    let mut older = Node::clone(&mixed.nodes.get(&ObjectKey::new("", "n1")).unwrap());
    older.annotations_mut().remove(cluster::SELECTS_ANNOTATION);
    mixed.nodes.put(key_of(&older), older);

    assert_eq!(expected.iter().sum::<usize>(), 1);
    assert_eq!(shares(&mixed, "one"), expected);
    assert_eq!(shares(&mixed, "two"), expected);
}
