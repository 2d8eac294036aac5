//! Node ports and load balancers on the further addresses of a node, and on a new one.

use super::lab::*;
use luthier_net::{Frontend, FrontendKind, NodeAddresses, Protocol::Tcp, ServiceDataplane};
use std::time::Duration;

const VPN: &str = "100.64.0.1";

async fn set_addresses(lab: &Lab, primary: &str, node_ports: &[&str]) {
    let node_ports = node_ports.iter().map(|address| ip(address));
    let addresses = NodeAddresses::new([ip(primary)]).with_node_ports(node_ports);
    lab.plane().set_node_addresses(&addresses).await.unwrap();
    lab.resync().await;
}

#[tokio::test]
async fn node_ports_and_load_balancers_answer_on_exactly_the_chosen_addresses() {
    let lab = Lab::start(NODE).await;
    run_ip(&format!("address add {VPN}/32 dev eth0"));
    let balancer = service(&PODS[1..2]).with_kind(FrontendKind::LoadBalancer);
    let external = service(&PODS[2..]).with_kind(FrontendKind::ExternalIp);
    lab.set(Frontend::node_port(Tcp, 30080), service(&PODS[..1]))
        .await;
    lab.set(frontend(Tcp, at(NODE, 80)), balancer.clone()).await;
    lab.set(frontend(Tcp, at(NODE, 81)), external.clone()).await;
    assert!(lab.is_refused(OUTSIDE, at(VPN, 30080)).await);

    set_addresses(&lab, NODE, &[NODE, VPN, LOOPBACK]).await;
    for client in [OUTSIDE, NODE, PODS[2]] {
        assert_eq!(lab.tcp(client, at(VPN, 30080)).await.0, server(PODS[0]));
        assert_eq!(lab.tcp(client, at(VPN, 80)).await.0, server(PODS[1]));
    }
    assert!(lab.is_refused(OUTSIDE, at(VPN, 81)).await);
    assert!(lab.is_refused(LOOPBACK, at(LOOPBACK, 80)).await);

    // A frontend of the address itself goes before the alias, and source ranges hold on an alias.
    lab.set(frontend(Tcp, at(VPN, 80)), external).await;
    assert_eq!(lab.tcp(OUTSIDE, at(VPN, 80)).await.0, server(PODS[2]));
    lab.set(frontend(Tcp, at(VPN, 80)), None).await;
    lab.set(
        frontend(Tcp, at(NODE, 80)),
        balancer.clone().with_source_ranges([]),
    )
    .await;
    assert!(lab.is_dropped(OUTSIDE, at(VPN, 80)).await);
    lab.set(frontend(Tcp, at(NODE, 80)), balancer).await;

    set_addresses(&lab, NODE, &[VPN]).await;
    assert_eq!(lab.tcp(OUTSIDE, at(VPN, 30080)).await.0, server(PODS[0]));
    assert_eq!(lab.tcp(OUTSIDE, at(NODE, 80)).await.0, server(PODS[1]));
    assert!(lab.is_refused(OUTSIDE, at(NODE, 30080)).await);
    assert!(lab.is_refused(LOOPBACK, at(LOOPBACK, 30080)).await);
}

#[tokio::test]
async fn further_address_keeps_session_affinity() {
    let lab = Lab::start(NODE).await;
    let cluster_ip = at(CLUSTER_IP, 80);
    let sticky = service(&PODS).with_affinity(Duration::from_secs(600));
    lab.set(frontend(Tcp, cluster_ip), sticky).await;
    let first = lab.reached(OUTSIDE, cluster_ip, 1).await;

    for last in 1..=10 {
        set_addresses(&lab, NODE, &[NODE, &format!("100.64.0.{last}")]).await;
        assert_eq!(lab.reached(OUTSIDE, cluster_ip, 1).await, first);
    }
}

#[tokio::test]
async fn endpoint_on_loopback_serves_pods_while_the_node_has_no_other_address() {
    let lab = Lab::start(NODE).await;
    let api = at(CLUSTER_IP, 443);
    lab.set(frontend(Tcp, api), service(&[LOOPBACK])).await;
    assert!(lab.is_refused(PODS[0], api).await);

    set_addresses(&lab, LOOPBACK, &[LOOPBACK]).await;
    assert_eq!(lab.tcp(PODS[0], api).await.0, server(LOOPBACK));

    set_addresses(&lab, NODE, &[NODE, LOOPBACK]).await;
    assert!(lab.is_refused(PODS[0], api).await);
}
