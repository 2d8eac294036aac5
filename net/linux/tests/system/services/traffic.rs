//! Where packets go, and which source their endpoint sees.

use super::lab::*;
use async_trait::async_trait;
use luthier_net::{
    Frontend, FrontendKind, NodeRanges, NodeRoute,
    Protocol::{Sctp, Tcp, Udp},
    Service, ServiceDataplane, testing,
};
use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

#[async_trait]
impl testing::service::Fixture for Lab {
    async fn open(&self) -> Arc<dyn ServiceDataplane> {
        self.plane().clear().await.unwrap();
        self.reopen().await
    }
    fn frontends(&self) -> [Frontend; 2] {
        [30080, 30081].map(|port| Frontend::node_port(Tcp, port))
    }
    fn endpoints(&self) -> [SocketAddr; 3] {
        PODS.map(server)
    }
    async fn connect(&self, _: IpAddr, to: &Frontend) -> Option<SocketAddr> {
        let mut stream = self.open_tcp(OUTSIDE, at(NODE, to.port)).await.ok()?;
        Some(self.ask_tcp(&mut stream).await.0)
    }
}

#[tokio::test]
async fn nft_services_keep_the_contract() {
    let lab = Lab::start(NODE).await;
    for outcome in testing::run(testing::service::test_cases(), &lab).await {
        assert!(outcome.result.is_ok(), "{outcome}");
        let name = outcome.name;
        eprintln!("CLAUSE ServiceDataplane | nftables | yes | {name}");
    }
}

/// Checks rows of client, frontend, endpoint and the source that the endpoint sees.
async fn check_sources(lab: &Lab, kind: FrontendKind, rows: &[(&str, &str, &str, &str)]) {
    for (from, to, endpoint, source) in rows {
        let (to, service) = (at(to, 30080), service(&[endpoint]).with_kind(kind));
        let frontends = [Tcp, Udp].map(|protocol| match kind {
            FrontendKind::NodePort => Frontend::node_port(protocol, to.port()),
            _ => frontend(protocol, to),
        });
        lab.change(frontends.map(|f| (f, Some(service.clone()))))
            .await;
        eprintln!("{from} to {to}, which leads to {endpoint}");
        let expected = (server(endpoint), ip(source));
        assert_eq!(lab.tcp(from, to).await, expected);
        let socket = lab.open_udp(from, to).await;
        assert_eq!(lab.ask_udp(&socket).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn cluster_ip_keeps_the_source_of_other_pods_alone() {
    let lab = Lab::start(NODE).await;
    let rows = [
        (PODS[0], CLUSTER_IP, PODS[1], PODS[0]),
        (PODS[0], CLUSTER_IP, REMOTE_POD, PODS[0]),
        (PODS[0], CLUSTER_IP, NODE, PODS[0]),
        (PODS[0], CLUSTER_IP, PODS[0], GATEWAY),
        (GATEWAY, CLUSTER_IP, PODS[0], GATEWAY),
        (GATEWAY, CLUSTER_IP, OUTSIDE, NODE),
        (GATEWAY, CLUSTER_IP, NODE, GATEWAY),
        (OUTSIDE, CLUSTER_IP, PODS[0], GATEWAY),
        (OUTSIDE, CLUSTER_IP, REMOTE_POD, NODE),
        (PODS_V6[0], "fd43::5", PODS_V6[1], PODS_V6[0]),
        (PODS_V6[0], "fd43::5", PODS_V6[0], "fd42::1"),
    ];
    check_sources(&lab, FrontendKind::ClusterIp, &rows).await;
}

#[tokio::test]
async fn node_port_and_external_ip_masquerade_every_client() {
    let lab = Lab::start(NODE).await;
    let rows = [
        (OUTSIDE, NODE, PODS[0], GATEWAY),
        (OUTSIDE, NODE, REMOTE_POD, NODE),
        (REMOTE_POD, NODE, OUTSIDE, NODE),
        (PODS[0], NODE, PODS[1], GATEWAY),
        (NODE, NODE, PODS[0], GATEWAY),
        (LOOPBACK, LOOPBACK, PODS[0], GATEWAY),
        (LOOPBACK, LOOPBACK, REMOTE_POD, NODE),
        (LOOPBACK, LOOPBACK, NODE, NODE),
    ];
    check_sources(&lab, FrontendKind::NodePort, &rows).await;
    let rows = [
        (OUTSIDE, INGRESS, PODS[0], GATEWAY),
        (NODE, INGRESS, REMOTE_POD, NODE),
    ];
    check_sources(&lab, FrontendKind::ExternalIp, &rows).await;
}

#[tokio::test]
async fn loopback_endpoint_serves_on_a_node_with_loopback_alone() {
    let lab = Lab::start(LOOPBACK).await;
    let rows = [
        (PODS[0], CLUSTER_IP, LOOPBACK, PODS[0]),
        (GATEWAY, CLUSTER_IP, LOOPBACK, GATEWAY),
    ];
    check_sources(&lab, FrontendKind::ClusterIp, &rows).await;
    let rows = [
        (LOOPBACK, LOOPBACK, LOOPBACK, LOOPBACK),
        (LOOPBACK, LOOPBACK, PODS[0], GATEWAY),
    ];
    check_sources(&lab, FrontendKind::NodePort, &rows).await;
}

#[tokio::test]
async fn loopback_endpoint_is_unused_on_a_node_with_an_address() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    lab.set(frontend(Tcp, web), service(&[LOOPBACK])).await;
    assert!(lab.is_refused(PODS[0], web).await);
}

#[tokio::test]
async fn endpoint_at_its_own_node_port_is_reached() {
    let lab = Lab::start(NODE).await;
    let node_port = Frontend::node_port(Tcp, SERVER_PORT);
    lab.set(node_port, service(&[NODE])).await;
    for (from, to) in [(OUTSIDE, NODE), (NODE, NODE), (LOOPBACK, LOOPBACK)] {
        assert_eq!(lab.tcp(from, server(to)).await.0, server(NODE));
    }
}

#[tokio::test]
async fn frontend_without_endpoints_and_unknown_port_are_refused() {
    let lab = Lab::start(NODE).await;
    for protocol in [Tcp, Udp, Sctp] {
        let cluster_ip = frontend(protocol, at(CLUSTER_IP, 80));
        lab.set(cluster_ip, service(&[])).await;
        // The node's own servers on this port must not answer.
        let node_port = Frontend::node_port(protocol, SERVER_PORT);
        lab.set(node_port, service(&[])).await;
    }
    for (from, to) in [
        (PODS[0], at(CLUSTER_IP, 80)),
        (PODS[1], at(CLUSTER_IP, 81)),
        (GATEWAY, at(CLUSTER_IP, 80)),
        (GATEWAY, at(CLUSTER_IP, 81)),
        (OUTSIDE, server(NODE)),
        (LOOPBACK, server(LOOPBACK)),
    ] {
        assert!(lab.is_refused(from, to).await, "{from} to {to}");
        // A sender on the node itself learns at once that its packet was dropped.
        let error = lab
            .ask_udp(&lab.open_udp(from, to).await)
            .await
            .unwrap_err();
        let refusals = [ErrorKind::ConnectionRefused, ErrorKind::PermissionDenied];
        assert!(refusals.contains(&error.kind()), "{from} to {to}: {error}");
    }
}

#[tokio::test]
async fn connection_that_precedes_its_service_succeeds_on_retransmission() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    let mut early = std::pin::pin!(lab.tcp(PODS[0], web));
    let wait = Duration::from_millis(50);
    assert!(lab.env.timeout(wait, &mut early).await.is_err());
    lab.set(frontend(Tcp, web), service(&[PODS[1]])).await;
    assert_eq!(early.await.0, server(PODS[1]));
}

#[tokio::test]
async fn external_policy_local_keeps_the_client_and_spares_the_cluster() {
    let lab = Lab::start(NODE).await;
    let (node_port, to) = (Frontend::node_port(Tcp, 30080), at(NODE, 30080));
    let with_local = |local: &[&str]| {
        let mut target = service(local).with_client_address();
        target.internal_endpoints = Some(service(&[REMOTE_POD]).endpoints);
        target
    };
    lab.set(node_port, with_local(&[PODS[0]])).await;
    assert_eq!(lab.tcp(OUTSIDE, to).await, (server(PODS[0]), ip(OUTSIDE)));
    lab.set(node_port, with_local(&[])).await;
    assert!(lab.is_dropped(OUTSIDE, to).await);
    for from in [PODS[1], NODE, REMOTE_POD] {
        assert_eq!(lab.tcp(from, to).await.0, server(REMOTE_POD));
    }

    // Once the node knows whose pods are whose, only its own are spared.
    let [own, remote] = ["10.42.0.0/24", "10.42.1.0/24"].map(|r| vec![r.parse().unwrap()]);
    let peer = NodeRoute::new("peer", remote, vec![ip(OUTSIDE)]);
    let ranges = NodeRanges::new(own).with_peers(vec![peer]);
    lab.plane().set_node_ranges(&ranges).await.unwrap();
    lab.plane().verify().await.unwrap();
    assert!(lab.is_dropped(REMOTE_POD, to).await);
    assert_eq!(
        lab.tcp(PODS[1], to).await,
        (server(REMOTE_POD), ip(PODS[1]))
    );
    assert_eq!(lab.tcp(NODE, to).await.0, server(REMOTE_POD));
    lab.set(node_port, with_local(&[PODS[0]])).await;
    assert_eq!(
        lab.tcp(REMOTE_POD, to).await,
        (server(PODS[0]), ip(REMOTE_POD))
    );
}

#[tokio::test]
async fn internal_policy_local_without_local_endpoints_drops() {
    let lab = Lab::start(NODE).await;
    let (web, mut target) = (at(CLUSTER_IP, 80), service(&[]));
    target.drop_when_empty = true;
    lab.set(frontend(Tcp, web), target).await;
    assert!(lab.is_dropped(PODS[0], web).await);
}

#[tokio::test]
async fn source_ranges_admit_their_clients_alone() {
    let lab = Lab::start(NODE).await;
    let web = at(INGRESS, 80);
    for (ranges, admitted) in [
        (&["192.0.2.0/24", "192.0.2.2/31", "fd00::/8"][..], true),
        (&["192.0.2.0/31"], false),
        (&["192.0.2.2/32"], true),
        (&["fd00::/8"], false),
        (&["0.0.0.0/0"], true),
    ] {
        let target = service(&[PODS[0]]).with_kind(FrontendKind::LoadBalancer);
        let target = target.with_source_ranges(ranges.iter().map(|r| r.parse().unwrap()));
        lab.set(frontend(Tcp, web), target).await;
        lab.plane().verify().await.unwrap();
        if admitted {
            assert_eq!(lab.tcp(OUTSIDE, web).await.0, server(PODS[0]));
        } else {
            assert!(lab.is_dropped(OUTSIDE, web).await, "{ranges:?}");
        }
    }
}

#[tokio::test]
async fn connections_spread_over_lists_of_every_size_class() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    let servers = Vec::from_iter((9000..9017).map(|port| at(PODS[1], port)));
    servers.iter().for_each(|address| lab.serve(*address));
    for count in [2, 8, 9, 17, 16, 1] {
        let endpoints = servers[..count].iter().copied();
        lab.set(frontend(Tcp, web), Service::new("web", endpoints.clone()))
            .await;
        let reached = lab.reached(PODS[0], web, 25 * count).await;
        assert_eq!(reached, BTreeSet::from_iter(endpoints));
    }
}
