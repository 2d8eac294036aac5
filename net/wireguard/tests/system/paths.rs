//! Direct and relayed paths, and the changes between them.

use super::lab::{
    Lab, MARKER,
    Place::{BehindNat, Public},
    deliver,
};
use luthier_net_wireguard::{Implementation, PeerPath};

/// The UDP payloads that fill a packet of 1420 bytes, for IPv4 and IPv6.
const FULL_PAYLOADS: [usize; 2] = [1392, 1372];

/// Checks TCP, and UDP in packets of the full size, between the pods of nodes `a` and `b`.
fn assert_pods_talk(lab: &Lab, a: usize, b: usize) {
    let [from, to] = [a, b].map(|n| &lab.nodes[n - 1].pod);
    let addresses = |n| [format!("10.42.{n}.9"), format!("fd42:0:0:{n}::9")];
    for (source, destination) in addresses(a).iter().zip(&addresses(b)) {
        let connection = from.dial(to, destination);
        assert_eq!(connection.source.to_string(), *source);
        connection.exchange();
    }

    let sockets = |n| [format!("10.42.{n}.9:0"), format!("[fd42:0:0:{n}::9]:0")];
    for ((source, destination), size) in sockets(a).iter().zip(&sockets(b)).zip(FULL_PAYLOADS) {
        deliver(
            &from.bind(source),
            &to.bind(destination),
            &MARKER.repeat(100)[..size],
        );
    }
    assert!(
        !from
            .sh(&format!("ip route get 10.42.{b}.9"))
            .contains("mtu")
    );
}

pub(super) fn pods_talk_directly_in_both_families_with_their_own_addresses(
    implementations: [Implementation; 2],
) {
    let lab = Lab::start(implementations, &[Public; 2]);
    let mut capture = lab.link.capture();
    assert_pods_talk(&lab, 1, 2);
    assert_pods_talk(&lab, 2, 1);

    // A node reaches pods, and a pod reaches a node's own addresses.
    let [a, b] = [&lab.nodes[0], &lab.nodes[1]];
    assert_eq!(
        a.host.dial(&b.pod, "10.42.2.9").source.to_string(),
        "10.42.1.0"
    );
    a.pod.dial(&b.host, "192.0.2.2").exchange();
    a.pod.dial(&b.host, "2001:db8::2").exchange();
    assert!(!capture.has_marker());

    let status = a.host.run(async || a.mesh().status().await).unwrap();
    assert_eq!(
        (status.implementation, status.mtu),
        (implementations[0], 1420)
    );
    let peer = a.await_peer("n2", |peer| peer.path == PeerPath::Direct);
    assert_eq!((peer.mtu, peer.relay, peer.problem), (1420, None, None));
    assert_eq!(peer.endpoint.unwrap().port(), 51820);
    assert!(peer.last_handshake.is_some());

    // The machines' own traffic is left alone, and the capture would have seen it.
    a.host.dial(&b.host, "192.0.2.2").exchange();
    assert!(capture.has_marker());

    // Without IPv4 on the link, both families go on over IPv6.
    a.host.sh("ip address del 192.0.2.1/24 dev eth0");
    a.await_peer("n2", |peer| {
        peer.path == PeerPath::Direct && peer.endpoint.is_some_and(|at| at.is_ipv6())
    });
    assert_pods_talk(&lab, 1, 2);
}

pub(super) fn nodes_behind_nat_talk_through_a_relay_that_sees_no_plaintext(
    implementations: [Implementation; 2],
) {
    let lab = Lab::start(implementations, &[Public, BehindNat, BehindNat]);
    let [server, a, b] = [&lab.nodes[0], &lab.nodes[1], &lab.nodes[2]];
    for (node, peer) in [(a, "n3"), (b, "n2")] {
        let status = node.await_peer(peer, |peer| peer.path == PeerPath::Relayed);
        assert_eq!((status.relay.as_deref(), status.mtu), (Some("n1"), 1360));
        assert!(status.last_handshake.is_some());
    }

    let mut capture = server.host.capture();
    assert_pods_talk(&lab, 2, 3);
    assert_pods_talk(&lab, 3, 2);
    a.pod.dial(&b.host, "192.168.3.2").exchange();
    assert!(!capture.has_marker());

    // The public node can start a connection to a pod behind NAT.
    assert_pods_talk(&lab, 1, 2);
    assert!(capture.has_marker());
}

pub(super) fn traffic_returns_after_a_nat_a_node_or_the_relay_has_changed(
    implementations: [Implementation; 2],
) {
    let mut lab = Lab::start(implementations, &[Public, BehindNat, BehindNat]);
    let pods = [1, 2, 3].map(|n| lab.nodes[n - 1].pod.bind(&format!("10.42.{n}.9:0")));
    let assert_reached = |payload: &[u8]| {
        deliver(&pods[0], &pods[1], payload);
        deliver(&pods[2], &pods[1], payload);
        deliver(&pods[1], &pods[2], payload);
    };

    // With its address, the router forgets its mappings.
    lab.nodes[1]
        .router
        .as_ref()
        .unwrap()
        .sh("ip address del 192.0.2.2/24 dev eth0; ip address add 192.0.2.102/24 dev eth0");
    assert_reached(b"another public address");

    lab.nodes[1].host.sh(
        "ip address del 192.168.2.2/24 dev eth0; ip address add 192.168.2.3/24 dev eth0
        ip route replace default via 192.168.2.1",
    );
    assert_reached(b"another private address");

    lab.nodes[0].kill();
    lab.nodes[0].open();
    lab.sync();
    assert_reached(b"another process on the relay");
}

pub(super) fn both_ends_leave_a_lost_relay_and_return_to_the_direct_path(
    implementations: [Implementation; 2],
) {
    let lab = Lab::start(implementations, &[Public; 4]);
    let [a, b] = [&lab.nodes[0], &lab.nodes[1]];
    let connection = a.pod.dial(&b.pod, "10.42.2.9");
    let await_relay = |lost: Option<&str>| {
        let status = a.await_peer("n2", |peer| {
            let is_shared = peer.relay == b.await_peer("n1", |_| true).relay;
            is_shared && peer.relay.is_some() && peer.relay.as_deref() != lost
        });
        status.relay.unwrap()
    };

    // A fault in one direction is enough.
    a.host.sh(
        "nft 'table inet wall { chain in { type filter hook input priority 0;
        ip saddr 192.0.2.2 drop; ip6 saddr 2001:db8::2 drop; }; }'",
    );
    let relay = await_relay(None);
    connection.exchange();

    lab.link
        .sh(&format!("ip link set port{} down", &relay[1..]));
    await_relay(Some(&relay));
    a.await_peer(&relay, |peer| peer.path == PeerPath::None);
    connection.exchange();

    a.host.sh("nft delete table inet wall");
    a.await_peer("n2", |peer| peer.path == PeerPath::Direct);
    b.await_peer("n1", |peer| peer.path == PeerPath::Direct);
    connection.exchange();
    assert!(a.host.sh("ip route get 10.42.2.9").contains("lwg"));
}
