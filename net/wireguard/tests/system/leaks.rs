//! Traffic that must not pass: plaintext, and packets with a forged source.

use super::lab::{Lab, MARKER, Node, Place::Public, deliver, id};
use luthier_env::Env;
use luthier_net::Overlay;
use luthier_net_linux::{HostGateway, Nft, Vxlan};
use luthier_net_wireguard::{Implementation, WireGuard};
use std::net::IpAddr;

/// Sends the marker from the pod and the machine of node 1 to the pod of node 2 and to an unknown
/// pod, and from the pod to `node_addresses`. The kernel forwards within the call.
fn send_markers(node: &Node, node_addresses: &[&str]) {
    let pods = [
        "10.42.2.9:7",
        "[fd42:0:0:2::9]:7",
        "10.42.77.9:7",
        "[fd42:0:0:77::9]:7",
    ];
    let [pod, machine] = [&node.pod, &node.host].map(|host| host.bind("[::]:0"));
    for address in pods.iter().chain(node_addresses) {
        pod.send_to(MARKER, *address).unwrap();
    }
    for address in pods {
        // A blackhole fails the call.
        let _ = machine.send_to(MARKER, address);
    }
}

/// Makes the neighbours known, so that no packet of the pod waits for them.
fn resolve_neighbours(lab: &Lab) {
    let node = &lab.nodes[0];
    for address in ["10.42.1.1", "fd42:0:0:1::1"] {
        node.pod.dial(&node.host, address);
    }
    for address in ["192.0.2.254", "2001:db8::254"] {
        node.host.dial(&lab.link, address);
    }
    for address in ["192.0.2.2", "2001:db8::2"] {
        node.host.dial(&lab.nodes[1].host, address);
    }
}

pub(super) fn marker_is_never_on_the_link_through_a_start_a_crash_and_lost_guards(
    implementations: [Implementation; 2],
) {
    let mut lab = Lab::new(implementations, &[Public; 2]);
    let mut capture = lab.link.capture();
    resolve_neighbours(&lab);
    send_markers(&lab.nodes[0], &[]);
    assert!(
        capture.has_marker(),
        "without the mesh, the default route takes them"
    );

    lab.nodes.iter_mut().for_each(Node::open);
    send_markers(&lab.nodes[0], &[]);
    lab.sync();
    let low_ports = ["192.0.2.2:7", "[2001:db8::2]:7"];
    let all_ports = [low_ports, ["192.0.2.2:50000", "[2001:db8::2]:50000"]].concat();
    send_markers(&lab.nodes[0], &all_ports);
    let connection = lab.nodes[0].pod.dial(&lab.nodes[1].pod, "10.42.2.9");
    connection.exchange();

    lab.nodes[0].kill();
    send_markers(&lab.nodes[0], &all_ports);
    let [direct, relayed] = WireGuard::interfaces(id());
    let delete_links = format!("ip link delete {direct}; ip link delete {relayed}");
    lab.nodes[0].host.sh(&delete_links);
    send_markers(&lab.nodes[0], &all_ports);

    // The routes hold without the table.
    lab.nodes[0].host.sh("nft flush ruleset");
    send_markers(&lab.nodes[0], &low_ports);
    lab.nodes[0].open();
    lab.sync();
    connection.exchange();

    // The table holds without the routes.
    lab.nodes[0].host.sh(&format!(
        "{delete_links}; ip route flush table all proto 77; ip -6 route flush table all proto 77"
    ));
    send_markers(&lab.nodes[0], &all_ports);

    // A running node repairs both.
    lab.nodes[0].host.sh("nft flush ruleset");
    lab.sync();
    assert!(
        lab.nodes[0]
            .host
            .sh("nft list tables")
            .contains(&format!("luthier-{}-wireguard", id()))
    );
    send_markers(&lab.nodes[0], &all_ports);
    connection.exchange();
    assert!(!capture.has_marker());
}

pub(super) fn change_from_vxlan_or_host_gateway_ends_traffic_in_the_clear(
    implementations: [Implementation; 2],
) {
    for is_vxlan in [true, false] {
        let mut lab = Lab::new(implementations, &[Public; 2]);
        for index in [0, 1, 0] {
            let peer = lab.nodes[1 - index].route.clone();
            let Node { host, route, .. } = &mut lab.nodes[index];
            host.run(async || {
                let env = Env::real();
                let overlay: Box<dyn Overlay> = if is_vxlan {
                    let vxlan = Vxlan::new(&env, id(), route.via.clone());
                    Box::new(vxlan.with_nft(Nft::find(&env).unwrap()))
                } else {
                    Box::new(HostGateway::new(&env, id()))
                };
                let published = overlay.configure(route).await.unwrap().into_iter();
                route.annotations = published.filter_map(|(k, v)| Some((k, v?))).collect();
                overlay.reconcile(&[peer]).await.unwrap();
            });
        }
        let mut capture = lab.link.capture();
        let connection = lab.nodes[0].pod.dial(&lab.nodes[1].pod, "10.42.2.9");
        connection.exchange();
        resolve_neighbours(&lab);
        assert!(capture.has_marker());

        // The other node still has the old overlay.
        lab.nodes[0].open();
        send_markers(&lab.nodes[0], &[]);
        lab.sync();
        send_markers(&lab.nodes[0], &["192.0.2.2:7"]);
        let peer = lab.nodes[0].await_peer("n2", |_| true);
        assert!(peer.problem.unwrap().contains("no WireGuard key"));

        lab.nodes[1].open();
        lab.sync();
        connection.exchange();
        assert!(!capture.has_marker());
    }
}

pub(super) fn forged_source_is_dropped_in_the_tunnel_and_on_the_link(
    implementations: [Implementation; 2],
) {
    let lab = Lab::start(implementations, &[Public; 3]);
    let [forger, victim] = [&lab.nodes[0], &lab.nodes[1]];
    let stranger = lab.create_host(9);
    let forged = ["10.42.3.9", "10.42.2.8", "fd42:0:0:3::9"];

    // The forger's own table would masquerade the packets.
    forger.host.sh("nft flush ruleset");
    victim
        .host
        .sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter");
    stranger.sh("ip route add 10.42.2.0/24 via 192.0.2.2; ip route add fd42::/48 via 2001:db8::2");
    for address in forged {
        forger.host.sh(&format!("ip address add {address} dev lo"));
        stranger.sh(&format!("ip address add {address} dev lo"));
    }
    stranger.dial(&victim.host, "192.0.2.2");
    stranger.dial(&victim.host, "2001:db8::2");

    for source in forged {
        let (source, honest, destination) = if source.contains(':') {
            (
                format!("[{source}]:0"),
                "[fd42:0:0:1::9]:0",
                "[fd42:0:0:2::9]:0",
            )
        } else {
            (format!("{source}:0"), "10.42.1.9:0", "10.42.2.9:0")
        };
        let receiver = victim.pod.bind(destination);
        for host in [&forger.host, &stranger] {
            host.bind(&source)
                .send_to(MARKER, receiver.local_addr().unwrap())
                .unwrap();
        }

        // Nor can the stranger reach the pod in the clear under its own address.
        let address = receiver.local_addr().unwrap();
        stranger
            .bind(if address.is_ipv6() {
                "[2001:db8::9]:0"
            } else {
                "192.0.2.9:0"
            })
            .send_to(MARKER, address)
            .unwrap();

        // It takes the same way after them.
        let honest = forger.pod.bind(honest);
        let expected: IpAddr = honest.local_addr().unwrap().ip();
        assert_eq!(deliver(&honest, &receiver, MARKER), [expected], "{source}");
    }
}

pub(super) fn teardown_leaves_the_namespace_as_it_was(implementations: [Implementation; 2]) {
    let mut lab = Lab::new(implementations, &[Public; 2]);
    let snapshot = |node: &Node| {
        node.host
            .sh("ip -brief link; ip rule; ip -6 rule; nft list ruleset
            ip route show table all proto 77; ip -6 route show table all proto 77")
    };
    let before = Vec::from_iter(lab.nodes.iter().map(snapshot));
    lab.nodes.iter_mut().for_each(Node::open);
    lab.sync();
    lab.await_paths();

    // An interface of the other implementation is replaced.
    lab.nodes[0].kill();
    let options = lab.nodes[0].options.clone();
    lab.nodes[0].options = options.with_implementation(implementations[1]);
    lab.nodes[0].open();
    lab.sync();
    lab.nodes[0]
        .pod
        .dial(&lab.nodes[1].pod, "10.42.2.9")
        .exchange();

    lab.nodes[1].kill();
    let [running, killed] = [&lab.nodes[0], &lab.nodes[1]];
    for _ in 0..2 {
        running
            .host
            .run(async || running.mesh().teardown().await)
            .unwrap();
        let purged = killed.host.run(async || {
            let env = Env::real();
            WireGuard::purge(&env, id(), Some(&Nft::find(&env)?)).await
        });
        purged.unwrap();
    }
    assert_eq!(Vec::from_iter(lab.nodes.iter().map(snapshot)), before);
}
