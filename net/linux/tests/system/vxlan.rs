//! Overlays between nodes on one link and behind a router.

pub(crate) mod lab;
mod probes;

use lab::{DELIVERY_TIMEOUT, Host, sh};
use luthier_env::Env;
use luthier_net::{NodeRoute, Overlay, format_mac, parse_mac};
use luthier_net_linux::{HostGateway, Nft, NodeId, Vxlan};
use std::{
    io::{Read, Write},
    net::{IpAddr, UdpSocket},
    time::Duration,
};

const NO_DELIVERY_WAIT: Duration = Duration::from_millis(200);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A router with the links 1 and 2, which are 172.16.L.0/24 and fd00:L::/64. It has no route to
/// pods.
fn router() -> Host {
    let router = Host::new();
    router.sh(
        "for l in 1 2; do ip link add br$l up type bridge mcast_snooping 0
            ip address add 172.16.$l.254/24 dev br$l; ip address add fd00:$l::fe/64 dev br$l nodad
        done",
    );
    router
}

/// Node N has the addresses that end in N on its link, and the pods 10.42.N.0/24 and fd42:N::/64.
struct Node {
    host: Host,
    number: u32,
    route: NodeRoute,
    direct: bool,
}

impl Node {
    fn new(router: &Host, link: u32, n: u32) -> Self {
        let host = router.connect(&format!("port{n}"));
        router.sh(&format!(
            "ip link set port{n} master br{link}; ip link show br{link}"
        ));
        let pods = [format!("10.42.{n}.0/24"), format!("fd42:{n}::/64")];
        let pods = pods.map(|range| range.parse().unwrap()).into();
        let mut node = Self {
            host,
            number: n,
            route: NodeRoute::new(format!("n{n}"), pods, vec![]),
            direct: false,
        };
        node.set_address(link, n);
        node
    }

    fn set_address(&mut self, link: u32, last: u32) {
        let (v4, v6) = (
            format!("172.16.{link}.{last}"),
            format!("fd00:{link}::{last}"),
        );
        self.host.sh(&format!(
            "ip address flush dev eth0 scope global
            ip address add {v4}/24 dev eth0; ip address add {v6}/64 dev eth0 nodad
            ip route replace default via 172.16.{link}.254
            ip route replace default via fd00:{link}::fe"
        ));
        self.route.via = vec![ip(&v4), ip(&v6)];
        self.publish();
    }

    /// Creates the pod whose addresses end in 2.
    fn pod(&self) -> Host {
        let (pod, n) = (self.host.connect("pod"), self.number);
        self.host.sh(&format!(
            "ip address add 10.42.{n}.1/24 dev pod; ip address add fd42:{n}::1/64 dev pod nodad"
        ));
        pod.sh(&format!(
            "ip address add 10.42.{n}.2/24 dev eth0; ip address add fd42:{n}::2/64 dev eth0 nodad
            ip route add default via 10.42.{n}.1; ip route add default via fd42:{n}::1"
        ));
        pod
    }

    /// Each overlay is new, as after a restart of the process.
    fn overlay(&self) -> Vxlan {
        let env = Env::real();
        Vxlan::new(&env, NodeId::new(self.number), self.route.via.clone())
            .with_nft(Nft::find(&env).unwrap())
            .with_direct_routing(self.direct)
    }

    fn publish(&mut self) {
        let configure = async || self.overlay().configure(&self.route).await.unwrap();
        let all = self.host.run(configure).into_iter();
        self.route.annotations = all.filter_map(|(k, v)| Some((k, v?))).collect();
    }

    fn reconcile(&self, peers: &[&Self]) {
        let peers = Vec::from_iter(peers.iter().map(|peer| peer.route.clone()));
        self.host.run(async || {
            let overlay = self.overlay();
            overlay.configure(&self.route).await.unwrap();
            overlay.reconcile(&peers).await.unwrap();
        });
    }

    /// Returns the Ethernet address that the node has published for its IPv4 tunnel.
    fn tunnel_mac(&self) -> [u8; 6] {
        let data = &self.route.annotations["flannel.alpha.coreos.com/backend-data"];
        let data: serde_json::Value = serde_json::from_str(data).unwrap();
        parse_mac(data["VtepMAC"].as_str().unwrap()).unwrap()
    }

    fn state(&self) -> String {
        self.host.sh(
            "ip -o link show type vxlan; ip route show proto 76; ip -6 route show proto 76
            ip neigh show nud permanent | sort; bridge fdb | grep dst | sort; nft list ruleset",
        )
    }
}

fn assert_pods_connect(from: &Host, from_node: u32, to: &Host, to_node: u32) {
    for form in ["10.42.N.2", "fd42:N::2"] {
        let [source, target] = [from_node, to_node].map(|n| form.replace('N', &n.to_string()));
        assert_eq!(from.seen_by(to, &target), ip(&source));
    }
}

#[test]
fn tunnel_crosses_a_router_and_follows_a_peer_that_moves_and_leaves() {
    let router = router();
    let (a, mut b) = (Node::new(&router, 1, 1), Node::new(&router, 2, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    a.reconcile(&[]);
    assert_eq!(a.state(), "");
    a.reconcile(&[&b]);
    b.reconcile(&[&a]);
    assert_pods_connect(&pod_a, 1, &pod_b, 2);
    assert_eq!(a.host.seen_by(&pod_b, "10.42.2.2"), ip("10.42.1.0"));
    assert_eq!(a.host.seen_by(&pod_b, "fd42:2::2"), ip("fd42:1::"));

    // These pods have the MTU of the link, so full packets rely on path MTU discovery.
    for address in ["10.42.2.2", "fd42:2::2"] {
        let (mut client, mut server) = pod_a.dial(&pod_b, address);
        server.set_read_timeout(Some(DELIVERY_TIMEOUT)).unwrap();
        client.write_all(&[7; 8000]).unwrap();
        server.read_exact(&mut [0; 8000]).unwrap();
    }

    let before = a.state();
    assert!(before.contains("mtu 1430"), "{before}");
    a.reconcile(&[&b]);
    assert_eq!(a.state(), before);

    let old_mac = format_mac(b.tunnel_mac());
    b.set_address(2, 9);
    b.reconcile(&[&a]);
    a.reconcile(&[&b]);
    assert_pods_connect(&pod_b, 2, &pod_a, 1);
    let after = a.state();
    assert!(!after.contains(&old_mac), "{after}");

    a.reconcile(&[]);
    assert_eq!(a.state(), "");
    b.host.run(async || b.overlay().teardown().await.unwrap());
    assert_eq!(b.state(), "");
}

#[test]
fn flushed_table_routes_and_entries_are_restored() {
    let router = router();
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 2, 2));
    a.host.run(async || {
        let (overlay, peers) = (a.overlay(), [b.route.clone()]);
        overlay.configure(&a.route).await.unwrap();
        overlay.reconcile(&peers).await.unwrap();
        let before = a.state();
        for damage in [
            "nft flush ruleset; ip route flush proto 76; ip -6 route flush proto 76",
            "ip neigh flush nud permanent dev lvx400000001; ip link set lvx600000001 down",
            "bridge fdb del 0e:04:ac:10:02:02 dev lvx400000001",
        ] {
            sh(damage);
            overlay.reconcile(&peers).await.unwrap();
            assert_eq!(a.state(), before, "{damage}");
        }
    });
}

#[test]
fn direct_routing_tunnels_only_to_peers_that_are_remote_or_do_not_route_directly() {
    let router = router();
    let mut nodes = [(1, 1), (1, 2), (2, 3)].map(|(link, n)| Node::new(&router, link, n));
    let pods = nodes.each_ref().map(Node::pod);
    nodes[0].direct = true;
    nodes[0].publish();
    for (direct, link) in [(false, "lvx"), (true, "eth0"), (false, "lvx")] {
        nodes[1].direct = direct;
        nodes[1].publish();
        let [a, b, c] = &nodes;
        a.reconcile(&[b, c]);
        b.reconcile(&[a]);
        c.reconcile(&[a]);
        let routes = a
            .host
            .sh("ip route show 10.42.2.0/24; ip -6 route show fd42:2::/64");
        assert_eq!(routes.matches(" dev ").count(), 2, "{routes}");
        assert_eq!(routes.matches(link).count(), 2, "{routes}");
        assert_pods_connect(&pods[0], 1, &pods[1], 2);
        assert_pods_connect(&pods[0], 1, &pods[2], 3);
    }
}

#[test]
fn host_gateway_routes_both_families_and_follows_an_address_change() {
    let router = router();
    let (a, mut b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    for last in [2, 9] {
        b.set_address(1, last);
        for (node, peer) in [(&a, &b), (&b, &a)] {
            node.host.run(async || {
                let overlay = HostGateway::new(&Env::real(), NodeId::new(0));
                let peers = [peer.route.clone()];
                overlay.reconcile(&peers).await.unwrap();
            });
        }
        assert_eq!(a.state().lines().count(), 2, "{}", a.state());
        assert_pods_connect(&pod_a, 1, &pod_b, 2);
    }
}

/// The peer has the interface, entries and annotations that flannel gives a node.
#[test]
fn node_set_up_like_flannel_exchanges_traffic() {
    let router = router();
    let (mut a, mut b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    a.direct = true;
    a.publish();
    let published = |name: &str| &a.route.annotations[&format!("flannel.alpha.coreos.com/{name}")];
    assert_eq!(published("kube-subnet-manager"), "true");
    assert_eq!(published("backend-type"), "vxlan");
    let data: serde_json::Value = serde_json::from_str(published("backend-data")).unwrap();
    let (vni, mac) = (&data["VNI"], data["VtepMAC"].as_str().unwrap());
    b.host.sh(&format!(
        "ip link add flannel.1 address 5a:00:00:00:00:02 up type vxlan id {vni} dstport 8472 \
            local 172.16.1.2 dev eth0 nolearning noudpcsum
        ip address add 10.42.2.0/32 dev flannel.1
        ip neigh add 10.42.1.0 lladdr {mac} dev flannel.1 nud permanent
        bridge fdb add {mac} dev flannel.1 dst {} self permanent
        ip route add 10.42.1.0/24 via 10.42.1.0 dev flannel.1 onlink",
        published("public-ip")
    ));
    b.route = flannel_peer("172.16.1.2", r#"{"VNI":1,"VtepMAC":"5a:00:00:00:00:02"}"#);
    let (pod_a, pod_b) = (a.pod(), b.pod());
    a.reconcile(&[&b]);
    assert_eq!(pod_a.seen_by(&pod_b, "10.42.2.2"), ip("10.42.1.2"));
    assert_eq!(b.host.seen_by(&pod_a, "10.42.1.2"), ip("10.42.2.0"));

    // On flannel's own host the port is taken, and no table of ours may filter it.
    let error = b.host.run(async || {
        let overlay = b.overlay().with_direct_routing(false);
        overlay.reconcile(&[a.route.clone()]).await.unwrap_err()
    });
    assert!(format!("{error:?}").contains("flannel.1"), "{error}");
    assert_eq!(b.host.sh("nft list ruleset"), "");
}

fn flannel_peer(address: &str, data: &str) -> NodeRoute {
    let annotations = [
        ("backend-type", "vxlan"),
        ("public-ip", address),
        ("backend-data", data),
    ];
    let annotations = annotations.map(|(k, v)| (format!("flannel.alpha.coreos.com/{k}"), v.into()));
    let pods = vec!["10.42.2.0/24".parse().unwrap()];
    NodeRoute::new("flannel", pods, vec![ip("172.16.1.2")]).with_annotations(annotations)
}

#[test]
fn tunnel_accepts_packets_from_nodes_but_not_from_other_hosts_or_masqueraded_pods() {
    let router = router();
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 2, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    a.reconcile(&[&b]);
    b.reconcile(&[&a]);
    a.host.sh(
        "nft 'add table ip m; add chain ip m c { type nat hook postrouting priority 100; }
        add rule ip m c oifname eth0 ip saddr 10.42.1.0/24 masquerade'",
    );
    assert_eq!(pod_a.seen_by(&b.host, "172.16.2.2"), ip("172.16.1.1"));
    // VXLAN with VNI 1, Ethernet, IPv4 from 10.42.1.7 to 10.42.2.2, and UDP to port 9.
    let packet = [
        &[8, 0, 0, 0, 0, 0, 1, 0][..],
        &b.tunnel_mac(),
        &[2, 0, 0, 0, 0, 1, 8, 0],
        &[0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x63, 0x75],
        &[10, 42, 1, 7, 10, 42, 2, 2, 0, 9, 0, 9, 0, 8, 0, 0],
    ]
    .concat();
    let receiver = pod_b.enter(|| UdpSocket::bind("10.42.2.2:9").unwrap());
    let arrives = |from: &Host, wait| {
        let socket = from.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.send_to(&packet, "172.16.2.2:8472").unwrap();
        receiver.set_read_timeout(Some(wait)).unwrap();
        receiver.recv(&mut [0; 1]).is_ok()
    };
    assert!(arrives(&a.host, DELIVERY_TIMEOUT));
    assert!(!arrives(&router, NO_DELIVERY_WAIT));
    assert!(!arrives(&pod_a, NO_DELIVERY_WAIT));
}

#[test]
fn nodes_in_one_namespace_share_the_tunnel_and_need_none_among_themselves() {
    let router = router();
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 2, 2));
    let mut sibling = a.route.clone();
    sibling.pods = vec!["10.42.7.0/24".parse().unwrap()];
    let reconcile_sibling = |addresses: &[IpAddr], peers: &[NodeRoute]| {
        a.host.run(async || {
            let overlay = Vxlan::new(&Env::real(), NodeId::new(7), addresses.to_vec());
            let annotations = overlay.configure(&sibling).await.unwrap();
            overlay.reconcile(peers).await.unwrap();
            annotations
        })
    };
    let on_loopback = reconcile_sibling(&[ip("127.0.0.1")], std::slice::from_ref(&a.route));
    assert!(on_loopback.values().all(Option::is_none));
    reconcile_sibling(&a.route.via, std::slice::from_ref(&a.route));
    assert_eq!(a.state(), "");

    a.reconcile(&[&b]);
    let before = a.state();
    reconcile_sibling(&a.route.via, &[a.route.clone(), b.route.clone()]);
    assert_eq!(a.state(), before);
}
