//! Policies on nftables, with real packets.

use super::{
    lab::{ANSWER_TIMEOUT, GATEWAY, Lab, SILENCE, ip},
    random::{Cluster, HOSTS, Probe, probes},
};
use async_trait::async_trait;
use luthier_net::{
    AllowRule, PodPolicy, PolicyDataplane, PolicyState, PortRange,
    Protocol::{self, Tcp, Udp},
    testing::{self, policy},
};
use luthier_net_linux::NftPolicies;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const DB: &str = HOSTS[0][0];
const WEB: &str = HOSTS[1][0];
const OTHER: &str = HOSTS[2][0];

fn probe(from: &str, to: &str, protocol: Protocol, port: u16) -> Probe {
    let (from, to) = (ip(from), ip(to));
    Probe {
        from,
        to,
        protocol,
        port,
    }
}

fn ingress_from(generation: u64, pod: &str, peers: &[&str]) -> PolicyState {
    PolicyState::new(generation)
        .with_peers("peers", peers.iter().map(|a| ip(a).into()).collect())
        .with_pod(
            ip(pod),
            PodPolicy::new(Some(vec![AllowRule::peers("peers")]), None),
        )
}

async fn carries(lab: &Lab, from: &mut TcpStream, to: &mut TcpStream, wait: Duration) -> bool {
    from.write_all(b"?").await.unwrap();
    matches!(lab.env.timeout(wait, to.read_u8()).await, Ok(Ok(_)))
}

#[async_trait]
impl policy::Fixture for Lab {
    async fn open(&self) -> Arc<dyn PolicyDataplane> {
        Arc::new(Lab::open(self))
    }

    fn pods(&self) -> [IpAddr; 3] {
        [DB, WEB, OTHER].map(ip)
    }

    async fn connects(&self, from: IpAddr, to: IpAddr, port: u16) -> bool {
        let connect = self.probe(Probe {
            from,
            to,
            protocol: Tcp,
            port,
        });
        self.env.timeout(SILENCE * 5, connect).await.is_ok()
    }
}

#[tokio::test]
async fn nftables_dataplane_passes_the_contract() {
    let lab = Lab::start().await;
    let report = testing::verify(policy::test_cases(), &lab).await;
    report.assert_passed();
}

#[tokio::test]
async fn fifty_random_policies_on_nftables_agree_with_a_plain_evaluation() {
    let lab = Lab::start().await;
    let (dataplane, probes) = (lab.open(), probes(&[Tcp, Udp]));
    let mut state = PolicyState::new(0);
    dataplane.resync(&state).await.unwrap();
    for seed in 0..25 {
        let cluster = Cluster::random(10_000 + seed, 2);
        let mut next = cluster.compile("a");
        next.generation = state.generation + 1;
        dataplane.apply(&state.delta(&next)).await.unwrap();
        state = next;
        eprintln!("seed {seed}: {:?}", cluster.policies);
        lab.expect(&probes, |p| cluster.allows("a", p)).await;
    }
}

#[tokio::test]
async fn revoked_connection_ends_in_both_directions_and_others_go_on() {
    let lab = Lab::start().await;
    let dataplane = lab.open();
    for family in 0..2 {
        let [db, web, other] = [0, 1, 2].map(|n| HOSTS[n][family]);
        let (before, after) = (
            ingress_from(1, db, &[web, other]),
            ingress_from(2, db, &[web]),
        );
        dataplane.resync(&before).await.unwrap();
        let [mut client, mut server] = lab.connection(other, db).await;
        let kept = [
            lab.connection(web, db).await,
            lab.connection(GATEWAY[family], db).await,
        ];
        dataplane.apply(&before.delta(&after)).await.unwrap();
        assert!(!carries(&lab, &mut server, &mut client, SILENCE).await);
        assert!(!carries(&lab, &mut client, &mut server, SILENCE).await);
        // A new process takes the table over.
        lab.open().resync(&after).await.unwrap();
        for [mut client, mut server] in kept {
            assert!(carries(&lab, &mut server, &mut client, ANSWER_TIMEOUT).await);
            assert!(carries(&lab, &mut client, &mut server, ANSWER_TIMEOUT).await);
        }
    }
}

#[tokio::test]
async fn revoked_connection_to_the_node_is_not_resumed_by_the_node() {
    let lab = Lab::start().await;
    let [mut client, mut server] = lab.connection(DB, GATEWAY[0]).await;
    let state = PolicyState::new(1).with_pod(ip(DB), PodPolicy::new(None, Some(vec![])));
    lab.open().resync(&state).await.unwrap();
    assert!(!carries(&lab, &mut server, &mut client, SILENCE).await);
    assert!(!carries(&lab, &mut client, &mut server, SILENCE).await);
}

#[tokio::test]
async fn isolated_pod_is_reached_by_its_node_and_itself_and_reaches_only_allowed_dns() {
    let lab = Lab::start().await;
    let dns = AllowRule::peers("dns").with_ports(PortRange::new(Udp, 53, 53));
    let closed = PodPolicy::new(Some(vec![]), Some(vec![]));
    let state = PolicyState::new(1)
        .with_peers(NftPolicies::CLUSTER_DNS, vec![ip("10.43.0.10").into()])
        .with_peers("dns", vec!["10.43.0.0/24".parse().unwrap()])
        .with_pod(ip(DB), closed.clone())
        .with_pod(ip(HOSTS[0][1]), closed)
        .with_pod(ip(WEB), PodPolicy::new(None, Some(vec![dns])));
    lab.open().resync(&state).await.unwrap();
    let allowed = [
        probe(GATEWAY[0], DB, Tcp, 80),
        probe(GATEWAY[1], HOSTS[0][1], Tcp, 80),
        probe(DB, "10.43.0.5", Tcp, 80),
        probe(WEB, "10.43.0.10", Udp, 53),
    ];
    let denied = [
        probe(OTHER, "10.43.0.5", Tcp, 80),
        probe(DB, GATEWAY[0], Tcp, 80),
        probe(HOSTS[0][1], GATEWAY[1], Tcp, 80),
        probe(DB, "10.43.0.10", Udp, 53),
        probe(WEB, "10.43.0.10", Tcp, 53),
        probe(WEB, GATEWAY[0], Udp, 82),
        probe(WEB, "10.43.0.6", Udp, 53),
    ];
    let all = [&allowed[..], &denied[..]].concat();
    lab.expect(&all, |p| allowed.contains(&p)).await;
}

#[tokio::test]
async fn changed_table_fails_verify_and_is_restored_and_clear_removes_it() {
    let lab = Lab::start().await;
    let (dataplane, state) = (lab.open(), ingress_from(1, DB, &[WEB]));
    let probes = [probe(WEB, DB, Tcp, 80), probe(OTHER, DB, Tcp, 80)];
    dataplane.resync(&state).await.unwrap();
    lab.nft.run("add table ip another\n").await.unwrap();
    dataplane.verify().await.unwrap();
    let flush_chain = "flush chain inet luthier-00000007-policy forward\n";
    for damage in [flush_chain, "flush ruleset\n"] {
        lab.nft.run(damage).await.unwrap();
        assert!(dataplane.verify().await.is_err(), "{damage}");
        dataplane.resync(&state).await.unwrap();
        lab.expect(&probes, |p| p == probes[0]).await;
    }
    // A change must not hide damage that came before it.
    lab.nft.run(flush_chain).await.unwrap();
    let delta = state.delta(&ingress_from(2, DB, &[OTHER]));
    dataplane.apply(&delta).await.unwrap();
    lab.expect(&probes, |p| p == probes[1]).await;
    dataplane.clear().await.unwrap();
    assert_eq!(lab.nft.run("list ruleset\n").await.unwrap(), "");
}

#[tokio::test]
async fn many_ports_are_merged_and_too_many_close_only_their_pod() {
    let lab = Lab::start().await;
    let ports = |step, last: u16| {
        let mut rule = AllowRule::all();
        let ports = (80..last).step_by(step);
        rule.ports = ports.map(|n| PortRange::new(Tcp, n, n)).collect();
        PodPolicy::new(Some(vec![rule]), None)
    };
    let state = PolicyState::new(1)
        .with_pod(ip(DB), ports(1, 30_000))
        .with_pod(ip(WEB), ports(3, 6_000))
        .with_pod(ip(OTHER), ports(2, 60_000));
    lab.open().resync(&state).await.unwrap();
    let probes = [
        probe(OTHER, DB, Tcp, 82),
        probe(OTHER, WEB, Tcp, 80),
        probe(OTHER, WEB, Tcp, 82),
        probe(WEB, OTHER, Tcp, 80),
    ];
    lab.expect(&probes, |p| probes[..2].contains(&p)).await;
}
