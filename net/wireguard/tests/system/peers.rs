//! Peers that come, go and change their keys.

use super::lab::{
    Lab, MARKER, Node,
    Place::{BehindNat, Public},
    deliver,
};
use luthier_lab::{WireGuardGo, require};
use luthier_net::NodeRoute;
use luthier_net_wireguard::{Announcement, Implementation, PeerPath, PublicKey};
use std::{net::Ipv4Addr, time::Duration};

fn announced(route: NodeRoute, announcement: &Announcement) -> NodeRoute {
    let annotations = announcement.annotations().into_iter();
    route.with_annotations(annotations.filter_map(|(name, value)| Some((name, value?))))
}

fn key_of(node: &Node) -> PublicKey {
    Announcement::of(&node.route).unwrap().public_key
}

pub(super) fn removed_peer_loses_access_at_once(implementations: [Implementation; 2]) {
    let lab = Lab::start(implementations, &[Public, BehindNat, BehindNat]);
    let pods = [1, 2, 3].map(|n| lab.nodes[n - 1].pod.bind(&format!("10.42.{n}.9:0")));
    deliver(&pods[2], &pods[0], b"direct");
    deliver(&pods[2], &pods[1], b"relayed");

    // The removed node knows nothing of it, and still has its sessions. The relay learns last.
    let others = &lab.routes()[..2];
    for (victim, witness) in [(1, 0), (0, 1)] {
        lab.nodes[victim].reconcile(others);
        let receiver = lab.nodes[victim]
            .pod
            .bind(&format!("10.42.{}.9:0", victim + 1));
        pods[2]
            .send_to(MARKER, receiver.local_addr().unwrap())
            .unwrap();

        // A round trip through the same relay gives it the time to arrive.
        deliver(&pods[victim], &pods[witness], b"there");
        let sources = deliver(&pods[witness], &receiver, b"and back");
        assert!(!sources.contains(&pods[2].local_addr().unwrap().ip()));
    }
    for peer in ["n1", "n2"] {
        lab.nodes[2].await_peer(peer, |peer| peer.path == PeerPath::None);
    }
}

pub(super) fn connections_outlast_the_rotation_of_every_key(implementations: [Implementation; 2]) {
    let mut lab = Lab::start(implementations, &[Public, BehindNat, BehindNat]);
    let mut capture = lab.link.capture();
    let direct = lab.nodes[0].pod.dial(&lab.nodes[1].pod, "10.42.2.9");
    let relayed = lab.nodes[1].pod.dial(&lab.nodes[2].pod, "10.42.3.9");
    let key_in_use = |node: &Node| {
        node.host
            .run(async || node.mesh().status().await)
            .unwrap()
            .public_key
    };

    for index in 0..3 {
        let node = &mut lab.nodes[index];
        let old = key_of(node);
        let new = node
            .host
            .run(async || node.mesh().rotate_key().await)
            .unwrap();

        // The old key stays in use until the node sees that the new one is published.
        node.publish();
        assert_eq!([key_in_use(node), key_of(node)], [old, new]);
        lab.sync();
        assert_eq!(key_in_use(&lab.nodes[index]), new);
        direct.exchange();
        relayed.exchange();
    }
    assert!(!capture.has_marker());

    // A key also ends with its lifetime, and not with its process.
    let node = &mut lab.nodes[0];
    let old = key_of(node);
    node.kill();
    node.options = node.options.clone().with_key_lifetime(Some(Duration::ZERO));
    node.open();
    assert_eq!(key_in_use(node), old);
    node.publish();
    assert_ne!(key_of(node), old);
}

pub(super) fn wireguard_go_is_a_peer(implementations: [Implementation; 2]) {
    require::program("wireguard-go");
    let mut lab = Lab::new(implementations, &[Public]);
    lab.nodes[0].open();
    lab.sync();
    let node = &lab.nodes[0];

    // Each of the two starts one of the handshakes.
    let mut peers = vec![];
    let mut programs = vec![];
    for (identity, n) in [(0, 7), (1, 8)] {
        let host = lab.create_host(n);
        let log = lab.directory.path().join(format!("{n}.log"));
        let start = || WireGuardGo::start(identity, &format!("10.42.{n}.9/16"), &log);
        let program = host.enter(start).unwrap();
        let endpoint = "192.0.2.1:51820".parse().unwrap();
        program
            .add_peer(key_of(node).to_bytes(), endpoint, "10.42.1.0/24")
            .unwrap();
        programs.push((host, program));

        let endpoints = Vec::from_iter((n == 7).then(|| "192.0.2.7:51820".parse().unwrap()));
        let announcement = Announcement::new(WireGuardGo::public_key(identity).into(), endpoints);
        let pods = vec![format!("10.42.{n}.0/24").parse().unwrap()];
        peers.push(announced(
            NodeRoute::new(format!("go{n}"), pods, vec![]),
            &announcement,
        ));
    }
    node.reconcile(&peers);

    node.pod.dial(&programs[0].0, "10.42.7.9").exchange();
    programs[1].0.dial(&node.pod, "10.42.1.9").exchange();
    for name in ["go7", "go8"] {
        node.await_peer(name, |peer| peer.path == PeerPath::Direct);
    }
}

pub(super) fn node_works_among_a_thousand_silent_peers(implementations: [Implementation; 2]) {
    let lab = Lab::start(implementations, &[Public; 2]);
    let [a, b] = [&lab.nodes[0], &lab.nodes[1]];
    let mut peers = lab.routes();
    for n in 0..1000_u32 {
        let pods = format!("{}/28", Ipv4Addr::from(0x0a2a_8000 + n * 16));
        let address = Ipv4Addr::from(0xc612_0000 + n);
        let mut key = [9; 32];
        key[1..5].copy_from_slice(&n.to_be_bytes());
        let mut announcement = Announcement::new(key.into(), vec![(address, 51820).into()]);
        announcement.mesh_port = Some(51820);
        let route = NodeRoute::new(
            format!("s{n}"),
            vec![pods.parse().unwrap()],
            vec![address.into()],
        );
        peers.push(announced(route, &announcement));
    }
    a.reconcile(&peers);
    a.reconcile(&peers);
    a.pod.dial(&b.pod, "10.42.2.9").exchange();

    peers.pop();
    a.reconcile(&peers);
    let status = a.host.run(async || a.mesh().status().await).unwrap();
    assert_eq!(status.peers.len(), 1000);
    assert!(status.peers.iter().all(|peer| peer.problem.is_none()));
    let guards = a.host.sh("nft list ruleset; ip route show table all");
    assert_eq!(guards.matches("198.18.3.230").count(), 3);
    assert!(!guards.contains("198.18.3.231"));
}

pub(super) fn taken_port_is_reported_and_pod_ranges_stay_blocked(
    implementations: [Implementation; 2],
) {
    let lab = Lab::new(implementations, &[Public]);
    let node = &lab.nodes[0];
    let _other = node.host.bind("0.0.0.0:51820");
    let error = node.try_open().unwrap_err().to_string();
    assert!(
        error.contains("UDP port 51820") && error.contains("stop the program"),
        "{error}"
    );
    assert!(
        node.host
            .bind("0.0.0.0:0")
            .send_to(MARKER, "10.42.2.9:7")
            .is_err()
    );
}
