//! Probed routing with real packets, between hosts with a strict `rp_filter`.

use super::*;
use std::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

const PATH_TIMEOUT: Duration = Duration::from_secs(60);

/// The process of a node that probes. Its tasks run until it is dropped.
struct Process<'a> {
    node: &'a Node,
    overlay: Vxlan,
    env: Env,
    /// The node as its peers see it.
    route: NodeRoute,
    runtime: Runtime,
}

impl<'a> Process<'a> {
    /// `published` is what the node has published so far.
    fn start(node: &'a Node, published: &NodeRoute) -> Self {
        let build = || {
            Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
        };
        let runtime = node.host.enter(build).unwrap();
        let (env, overlay) = runtime.block_on(async { (Env::real(), node.overlay()) });
        let mut process = Self {
            node,
            overlay: overlay.with_probed_routing().with_changing_addresses(),
            env,
            route: published.clone(),
            runtime,
        };
        process.configure();
        process
    }

    fn run<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        self.node.host.enter(|| self.runtime.block_on(work))
    }

    fn configure(&mut self) {
        let all = self.run(self.overlay.configure(&self.route)).unwrap();
        let set = all.into_iter().filter_map(|(k, v)| Some((k, v?)));
        self.route.annotations = set.collect();
    }

    fn reconcile(&self, peer: &NodeRoute) {
        let peers = [peer.clone()];
        self.run(self.overlay.reconcile(&peers)).unwrap();
    }

    /// Returns whether the IPv4 route and the IPv6 route to the peer are plain.
    fn direct(&self) -> [bool; 2] {
        ["-4", "-6"].map(|family| {
            let routes = self
                .node
                .host
                .sh(&format!("ip {family} route show proto 76"));
            assert_eq!(routes.lines().count(), 1, "{routes}");
            routes.contains("dev eth0")
        })
    }

    fn publishes_direct_routing(&self) -> bool {
        let value = self.route.annotations.get("luthier.dev/direct-routing");
        value.is_some_and(|value| value == "true")
    }

    fn wait_for(&self, direct: [bool; 2]) {
        while self.direct() != direct {
            let changed = self.run(self.env.timeout(PATH_TIMEOUT, self.overlay.paths_changed()));
            assert!(changed.is_ok(), "{direct:?}: {}", self.node.state());
        }
    }
}

fn connect<'a>(a: &'a Node, b: &'a Node) -> [Process<'a>; 2] {
    let both = [a, b].map(|node| Process::start(node, &node.route));
    both[0].reconcile(&both[1].route);
    both[1].reconcile(&both[0].route);
    both
}

/// Makes the link drop the packets that `selector` selects if their `field` is a pod's.
fn check_addresses(router: &Host, selector: &str, field: &str) {
    router.sh(&format!(
        "nft 'add table bridge cloud
        add chain bridge cloud c {{ type filter hook forward priority 0; }}
        add rule bridge cloud c {selector} ip {field} 10.42.0.0/16 drop
        add rule bridge cloud c {selector} ip6 {field} fd42::/16 drop'"
    ));
}

fn assert_carries((client, server): &mut (TcpStream, TcpStream)) {
    for (mut from, mut to) in [(&*client, &*server), (&*server, &*client)] {
        to.set_read_timeout(Some(DELIVERY_TIMEOUT)).unwrap();
        from.write_all(b"x").unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

#[test]
fn open_link_gets_plain_routes_that_a_restart_keeps_and_a_check_of_one_direction_ends() {
    let router = router();
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    for process in &connect(&a, &b) {
        process.wait_for([true; 2]);
    }
    let mut connections = ["10.42.2.2", "fd42:2::2"].map(|address| pod_a.dial(&pod_b, address));

    // With the link cut, no probe can be the source of the new process's routes.
    router.sh("ip link set port2 nomaster");
    let both = connect(&a, &b);
    assert_eq!(both.each_ref().map(Process::direct), [[true; 2]; 2]);
    router.sh("ip link set port2 master br1");

    check_addresses(&router, "iifname port2", "saddr");
    for process in &both {
        process.wait_for([false; 2]);
    }
    connections.iter_mut().for_each(assert_carries);
    assert_pods_connect(&pod_b, 2, &pod_a, 1);
}

#[test]
fn link_that_stops_checking_destinations_gets_plain_routes_unless_they_would_end_a_connection() {
    let router = router();
    check_addresses(&router, "", "daddr");
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    a.host.sh(
        "nft 'add table ip m; add chain ip m c { type nat hook postrouting priority 100; }
        add rule ip m c ip saddr 10.42.1.2 masquerade'",
    );
    let both = connect(&a, &b);
    let mut connections = ["10.42.2.2", "fd42:2::2"].map(|address| pod_a.dial(&pod_b, address));
    assert_eq!(both.each_ref().map(Process::direct), [[false; 2]; 2]);

    router.sh("nft delete table bridge cloud");

    for process in &both {
        process.wait_for([false, true]);
    }
    connections.iter_mut().for_each(assert_carries);
    assert_eq!(both.each_ref().map(Process::direct), [[false, true]; 2]);
}

#[test]
fn kernel_of_a_peer_that_routes_directly_answers_the_probe() {
    let router = router();
    let (mut a, mut b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    let fresh = a.route.clone();
    for node in [&mut a, &mut b] {
        node.direct = true;
        node.publish();
    }
    // Like flannel with DirectRouting, the peer routes directly whatever this node publishes.
    b.reconcile(&[&a]);

    let process = Process::start(&a, &fresh);
    assert!(!process.publishes_direct_routing());
    process.reconcile(&b.route);

    process.wait_for([true; 2]);
    assert_pods_connect(&pod_a, 1, &pod_b, 2);
}

#[test]
fn upgraded_node_keeps_its_routes_with_a_peer_of_the_former_release_that_drops_probes() {
    let router = router();
    let (mut a, mut b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    for node in [&mut a, &mut b] {
        node.direct = true;
        node.publish();
    }
    b.reconcile(&[&a]);
    b.host.sh(
        "nft 'add table inet f; add chain inet f c { type filter hook input priority 0; }
        add rule inet f c icmp type echo-request drop
        add rule inet f c icmpv6 type echo-request drop'",
    );

    // As after a reboot, the upgraded node finds no route.
    let process = Process::start(&a, &a.route);
    process.reconcile(&b.route);

    assert!(process.publishes_direct_routing());
    assert_eq!(process.direct(), [true; 2]);
    assert_pods_connect(&pod_a, 1, &pod_b, 2);
}

#[test]
fn route_to_a_node_that_was_still_joining_is_not_taken_for_a_probed_one() {
    let router = router();
    check_addresses(&router, "", "saddr");
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 1, 2));
    let [first, second] = [&a, &b].map(|node| Process::start(node, &node.route));

    first.reconcile(&second.route.clone().with_annotations([]));
    first.reconcile(&second.route);

    assert_eq!(first.direct(), [false; 2]);
}

#[test]
fn tunnel_follows_the_address_and_the_mtu_of_its_own_node() {
    let router = router();
    let (a, b) = (Node::new(&router, 1, 1), Node::new(&router, 2, 2));
    let (pod_a, pod_b) = (a.pod(), b.pod());
    let [mut moving, other] = connect(&a, &b);
    let mut connection = pod_a.dial(&pod_b, "10.42.2.2");

    a.host.sh(
        "ip -4 address flush dev eth0; ip address add 172.16.1.9/24 dev eth0
        ip route add default via 172.16.1.254",
    );
    moving.route.via[0] = ip("172.16.1.9");
    moving.configure();
    moving.reconcile(&other.route);
    other.reconcile(&moving.route);
    assert_carries(&mut connection);

    let tunnels = || a.host.sh("ip -o link show type vxlan");
    let before = tunnels();
    a.host.sh("ip link set eth0 mtu 1400");
    moving.reconcile(&other.route);
    assert_eq!(tunnels(), before.replace("mtu 1430", "mtu 1330"));
    assert_eq!(moving.run(moving.overlay.pod_mtu()).unwrap(), 1330);
}
