//! What changes, restarts and other programs do to the table and to traffic.

use super::lab::*;
use luthier_net::{
    Frontend,
    Protocol::{Tcp, Udp},
    Service, ServiceDataplane, ServiceDelta,
};
use luthier_net_linux::{NftServices, NodeId};
use std::{cell::Cell, collections::BTreeSet, net::SocketAddr, time::Duration};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn changes_resyncs_and_restarts_under_load_refuse_no_connection() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    let servers = Vec::from_iter((9000..9024).map(|port| at(PODS[1], port)));
    servers.iter().for_each(|address| lab.serve(*address));
    lab.set(frontend(Tcp, web), service(&[PODS[2]])).await;
    let mut long = lab.open_tcp(PODS[0], web).await.unwrap();
    let connections = Cell::new(0);
    let load = async {
        loop {
            lab.tcp(PODS[0], web).await;
            connections.set(connections.get() + 1);
        }
    };
    let changes = async {
        for round in (0..).take_while(|round| *round < 60 || connections.get() < 2000) {
            let endpoints = servers[round % 12..][..7 + round % 4].iter().copied();
            lab.set(frontend(Tcp, web), Service::new("web", endpoints))
                .await;
            if round % 20 == 0 {
                lab.reopen().await;
            }
            if round % 10 == 0 {
                lab.resync().await;
            }
        }
    };
    luthier_env::select! {
        () = changes => {}
        () = load => {}
    }
    assert_eq!(lab.ask_tcp(&mut long).await.0, server(PODS[2]));
}

#[tokio::test]
async fn affinity_survives_other_endpoints_and_restarts_but_not_its_endpoint() {
    let lab = Lab::start(NODE).await;
    for (pods, cluster_ip) in [(PODS, CLUSTER_IP), (PODS_V6, "fd43::5")] {
        let web = at(cluster_ip, 80);
        let set = |pods: &[&str]| lab.set(frontend(Tcp, web), service(pods).with_affinity(HOUR));
        let only = |pod| BTreeSet::from([server(pod)]);
        set(&[pods[2]]).await;
        assert_eq!(lab.reached(pods[0], web, 1).await, only(pods[2]));
        let listing = lab.nft.run("list ruleset").await.unwrap();
        assert!(
            listing.contains("update @affinity"),
            "nft can list the rule"
        );
        set(&pods).await;
        assert_eq!(lab.reached(pods[0], web, 30).await, only(pods[2]));
        lab.reopen().await;
        lab.resync().await;
        lab.plane().verify().await.unwrap();
        assert_eq!(lab.reached(pods[0], web, 30).await, only(pods[2]));
        set(&[pods[1]]).await;
        assert_eq!(lab.reached(pods[0], web, 30).await, only(pods[1]));
        lab.set(frontend(Tcp, web), service(&pods)).await;
        assert_eq!(lab.reached(pods[0], web, 60).await.len(), 3);
    }
    lab.plane().verify().await.unwrap();
    let listing = lab.nft.run("list ruleset").await.unwrap();
    assert!(!listing.contains("remember"), "unused chains are deleted");
}

#[tokio::test]
async fn affinity_to_an_endpoint_on_the_node_ends_after_its_timeout() {
    let lab = Lab::start(NODE).await;
    let (node_port, to) = (Frontend::node_port(Tcp, 30080), at(NODE, 30080));
    let servers = Vec::from_iter((9000..9008).map(|port| at(NODE, port)));
    servers.iter().for_each(|address| lab.serve(*address));
    let timeout = Duration::from_secs(2);
    lab.set(
        node_port,
        Service::new("web", servers).with_affinity(timeout),
    )
    .await;
    assert_eq!(lab.reached(OUTSIDE, to, 20).await.len(), 1);
    let entries = format!("list map inet {TABLE} affinity4");
    assert!(lab.nft.run(&entries).await.unwrap().contains(OUTSIDE));
    lab.env.sleep(timeout + Duration::from_millis(100)).await;
    assert!(!lab.nft.run(&entries).await.unwrap().contains(OUTSIDE));
}

#[tokio::test]
async fn udp_flow_stays_with_a_draining_endpoint_and_leaves_a_removed_one() {
    let lab = Lab::start(NODE).await;
    for (pods, cluster_ip) in [(PODS, CLUSTER_IP), (PODS_V6, "fd43::5")] {
        let dns = at(cluster_ip, 53);
        lab.set(frontend(Udp, dns), service(&[pods[1]])).await;
        let socket = lab.open_udp(pods[0], dns).await;
        assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(pods[1]));
        let mut draining = service(&[pods[2]]);
        draining.draining_endpoints = service(&[pods[1]]).endpoints;
        lab.set(frontend(Udp, dns), draining).await;
        assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(pods[1]));
        lab.set(frontend(Udp, dns), service(&[pods[2]])).await;
        assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(pods[2]));
    }
}

#[tokio::test]
async fn udp_flow_follows_a_node_port_that_comes_and_goes() {
    let lab = Lab::start(NODE).await;
    let node_port = Frontend::node_port(Udp, SERVER_PORT);
    lab.set(frontend(Udp, at(CLUSTER_IP, 53)), service(&PODS))
        .await;
    let socket = lab.open_udp(OUTSIDE, server(NODE)).await;
    assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(NODE));
    lab.set(node_port, service(&[PODS[0]])).await;
    assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(PODS[0]));
    // The Service is deleted while the agent is down.
    let plane = lab.reopen().await;
    plane.resync(&Default::default()).await.unwrap();
    assert_eq!(lab.ask_udp(&socket).await.unwrap().0, server(NODE));
}

#[tokio::test]
async fn verify_finds_every_loss_and_a_resync_repairs_it() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    lab.set(frontend(Tcp, web), service(&[PODS[1]]).with_affinity(HOUR))
        .await;
    for damage in [
        "flush ruleset".to_owned(),
        format!("flush table inet {TABLE}"),
        format!("flush chain inet {TABLE} prerouting"),
        format!("flush chain inet {TABLE} remember4-3600s"),
        format!("flush set inet {TABLE} frontends4"),
        format!("flush set inet {TABLE} pod-ranges4"),
    ] {
        lab.nft
            .run("add table ip other; delete table ip other")
            .await
            .unwrap();
        lab.plane().verify().await.unwrap();
        lab.nft.run(&damage).await.unwrap();
        assert!(lab.plane().verify().await.is_err(), "{damage}");
        lab.resync().await;
        assert_eq!(lab.tcp(PODS[0], web).await, (server(PODS[1]), ip(PODS[0])));
    }
}

#[tokio::test]
async fn change_to_a_flushed_ruleset_fails() {
    let lab = Lab::start(NODE).await;
    lab.nft.run("flush ruleset").await.unwrap();
    let change = (frontend(Tcp, at(CLUSTER_IP, 80)), Some(service(&PODS)));
    let error = lab.plane().apply(&ServiceDelta::new(0, 1, [change])).await;
    assert!(error.unwrap_err().to_string().contains(TABLE));
}

#[tokio::test]
async fn shared_elements_stay_until_their_last_frontend_goes() {
    let lab = Lab::start(NODE).await;
    let [first, second] = [80, 81].map(|port| at(CLUSTER_IP, port));
    for web in [first, second] {
        lab.set(frontend(Tcp, web), service(&[PODS[0]])).await;
    }
    lab.set(frontend(Tcp, first), None).await;
    assert!(lab.is_refused(PODS[0], first).await);
    assert_eq!(lab.tcp(PODS[0], second).await.1, ip(GATEWAY));
    lab.set(frontend(Tcp, second), None).await;
    lab.plane().verify().await.unwrap();
}

#[tokio::test]
async fn new_pod_ranges_take_effect_at_once() {
    let lab = Lab::start(NODE).await;
    let web = at(CLUSTER_IP, 80);
    lab.set(frontend(Tcp, web), service(&[PODS[0]])).await;
    for (ranges, source) in [
        (&["10.42.0.0/24"][..], GATEWAY),
        (
            &["10.42.1.0/24", "10.42.2.0/24", "10.42.1.0/25"],
            REMOTE_POD,
        ),
        (&[], GATEWAY),
        (&["0.0.0.0/0"], REMOTE_POD),
    ] {
        let ranges = ranges.iter().map(|range| range.parse().unwrap());
        lab.plane().set_ranges(ranges, []).await.unwrap();
        lab.plane().verify().await.unwrap();
        assert_eq!(lab.tcp(REMOTE_POD, web).await.1, ip(source));
    }
}

#[tokio::test]
async fn service_range_with_an_address_of_the_node_drops_nothing() {
    let lab = Lab::start(NODE).await;
    let ranges = ["10.43.0.0/16", "192.0.2.0/24"].map(|range| range.parse().unwrap());
    lab.plane().set_ranges([], ranges).await.unwrap();
    assert_eq!(lab.tcp(OUTSIDE, server(NODE)).await.1, ip(OUTSIDE));
    assert_eq!(lab.tcp(NODE, server(OUTSIDE)).await.1, ip(NODE));
    assert!(lab.is_dropped(PODS[0], at(CLUSTER_IP, 80)).await);
}

#[tokio::test]
async fn thousands_of_services_load_and_purge_leaves_nothing() {
    let lab = Lab::start(NODE).await;
    let address = |n: u16| SocketAddr::from(([10, 43, (n >> 8) as u8, n as u8], 80));
    let entry = |n| (frontend(Tcp, address(n)), Some(service(&PODS)));
    lab.change((1..=5000).map(entry)).await;
    lab.resync().await;
    lab.plane().verify().await.unwrap();
    assert_eq!(lab.reached(PODS[0], address(5000), 60).await.len(), 3);
    for _ in 0..2 {
        NftServices::purge(&lab.nft, NodeId::new(7)).await.unwrap();
    }
    assert_eq!(lab.nft.run("list ruleset").await.unwrap(), "");
}

#[tokio::test]
async fn rejected_script_changes_nothing_and_reports_the_message() {
    let lab = Lab::start(NODE).await;
    let script = "add table ip first\nflush chain ip first absent";
    let error = lab.nft.run(script).await.unwrap_err().to_string();
    assert!(error.contains("No such file or directory"), "{error}");
    assert!(!lab.nft.run("list tables").await.unwrap().contains("first"));
}
