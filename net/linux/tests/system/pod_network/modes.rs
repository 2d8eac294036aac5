//! Tests of every mode with IPv4, IPv6 and both.

use super::lab::*;
use async_trait::async_trait;
use luthier_env::Env;
use luthier_net::{
    AttachTarget, Attachment, Bandwidth, ErrorKind, HostPort, NetworkPlugin, NodeRanges, NodeRoute,
    Protocol,
    testing::attach::{Fixture, verify_strict},
};
use luthier_net_linux::{Mode, PodNetwork, PodNetworkOptions};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex},
};

const MODES: [Mode; 3] = [Mode::Ptp, Mode::Bridge, Mode::Macvlan];

/// The addresses of one IP family.
#[derive(Copy, Clone)]
struct Family {
    ip: &'static str,
    pods: &'static str,
    services: &'static str,
    gateway: &'static str,
    service: &'static str,
    dns: &'static str,
    node: &'static str,
    outside: &'static str,
}

const IPV4: Family = Family {
    ip: "ip",
    pods: "10.42.0.0/24",
    services: "10.43.0.0/16",
    gateway: "10.42.0.1",
    service: "10.43.0.7",
    dns: "10.43.0.10",
    node: "192.0.2.1",
    outside: "192.0.2.2",
};
const IPV6: Family = Family {
    ip: "ip6",
    pods: "fd42::/64",
    services: "fd43::/112",
    gateway: "fd42::1",
    service: "fd43::7",
    dns: "fd43::a",
    node: "2001:db8::1",
    outside: "2001:db8::2",
};

fn at(address: impl ToString, port: u16) -> String {
    SocketAddr::new(ip(&address.to_string()), port).to_string()
}

/// Creates a neighbour with both families.
fn outside() -> Host {
    let host = Host::neighbour();
    sh("ip address add 2001:db8::1/64 dev uplink nodad");
    host.sh("ip address add 2001:db8::2/64 dev uplink nodad");
    // Neighbour solicitations need link-local addresses that are not tentative.
    let link_local =
        |n| format!("ip address add fe80::{n}/64 dev uplink nodad; ip link show uplink");
    sh(&link_local(1));
    host.sh(&link_local(2));
    host
}

fn settings(mode: Mode, families: &[Family], directory: &Path) -> PodNetworkOptions {
    options(1, directory)
        .with_mode(mode)
        .with_node_addresses(families.iter().map(|f| ip(f.node)).collect())
        .with_dns_addresses(families.iter().map(|f| ip(f.dns)).collect())
        .with_service_ranges(families.iter().map(|f| net(f.services)).collect())
}

async fn open(mode: Mode, families: &[Family], directory: &Path) -> PodNetwork {
    let network = PodNetwork::open(&Env::real(), settings(mode, families, directory)).await;
    let network = network.unwrap();
    let pods = families.iter().map(|f| net(f.pods)).collect();
    network.configure(&NodeRanges::new(pods)).await.unwrap();
    network
}

async fn attach(network: &PodNetwork, name: &str, ports: &[HostPort]) -> (Host, Attachment) {
    let pod = Host::new();
    let mut request = pod.request(name);
    request.host_ports = ports.to_vec();
    let attachment = network.attach(&request).await.unwrap();
    (pod, attachment)
}

fn carries_traffic(mode: Mode, families: &'static [Family]) {
    isolated(async || {
        let (dir, outside, here) = (tempfile::tempdir().unwrap(), outside(), Host::current());
        let before = machine_state();
        let network = open(mode, families, dir.path()).await;
        let (a, of_a) = attach(&network, "a", &[]).await;
        let (b, of_b) = attach(&network, "b", &[HostPort::new(Protocol::Tcp, 8080, 80)]).await;
        assert_eq!(
            (of_a.addresses.len(), of_a.mtu),
            (families.len(), Some(1400))
        );
        let [in_b, on_node, beyond] = [&b, &here, &outside].map(|host| host.listen("[::]:80"));
        let seen = |from: &Host, to: String, by| from.seen_as(&to, by).to_canonical();
        let gateways = network.next_gateways(&[]).await;
        let servers = gateways.iter().map(|a| SocketAddr::new(*a, 80)).collect();
        network.redirect_dns_to(servers).await.unwrap();
        for (n, f) in families.iter().enumerate() {
            let (from, to) = (of_a.addresses[n].addr(), of_b.addresses[n].addr());
            assert_eq!(seen(&a, at(to, 80), &in_b), from);
            assert_eq!(seen(&here, at(to, 80), &in_b), ip(f.gateway));
            assert_eq!(seen(&a, at(f.node, 80), &on_node), from);
            assert_eq!(seen(&a, at(f.dns, 53), &on_node), from);
            assert_eq!(seen(&a, at(f.outside, 80), &beyond), ip(f.node));
            assert_eq!(seen(&outside, at(f.node, 8080), &in_b), ip(f.outside));
            assert_eq!(seen(&b, at(f.node, 8080), &in_b), ip(f.gateway));
            sh(&format!(
                "nft 'table {0} service {{ chain c {{ type nat hook prerouting priority -110;
                {0} daddr {1} dnat to {to}; }}; }}'",
                f.ip, f.service
            ));
            assert_eq!(seen(&a, at(f.service, 80), &in_b), from);
        }

        sh("ip link delete luthier00000001");
        network.resync().await.unwrap();
        drop(network);
        sh("nft flush ruleset");
        let network = open(mode, families, dir.path()).await;
        network.check(&of_b).await.unwrap();
        for (n, f) in families.iter().enumerate() {
            assert_eq!(seen(&a, at(f.node, 8080), &in_b), of_a.addresses[n].addr());
        }
        assert_eq!(network.attach(&a.request("a")).await.unwrap(), of_a);
        network.gc(&[key("b")].into()).await.unwrap();
        assert!(!a.sh("ip link").contains("eth0"));
        network.check(&of_a).await.unwrap_err();
        network.teardown().await.unwrap();
        assert!(!b.sh("ip link").contains("eth0"));
        assert_eq!(machine_state(), before);
    });
}

#[test]
fn dual_stack_ptp_carries_traffic_across_a_restart() {
    carries_traffic(Mode::Ptp, &[IPV6, IPV4]);
}

#[test]
fn dual_stack_bridge_carries_traffic_across_a_restart() {
    carries_traffic(Mode::Bridge, &[IPV4, IPV6]);
}

#[test]
fn dual_stack_macvlan_carries_traffic_across_a_restart() {
    carries_traffic(Mode::Macvlan, &[IPV4, IPV6]);
}

#[test]
fn every_mode_carries_traffic_with_ipv6_alone() {
    for mode in MODES {
        carries_traffic(mode, &[IPV6]);
    }
}

#[test]
fn ptp_and_bridge_drop_forged_sources_and_broadcasts() {
    for mode in [Mode::Ptp, Mode::Bridge] {
        isolated(async || {
            let dir = tempfile::tempdir().unwrap();
            let network = open(mode, &[IPV4, IPV6], dir.path()).await;
            assert!(network.capabilities().network_policy);
            let (a, of_a) = attach(&network, "a", &[]).await;
            let (_b, of_b) = attach(&network, "b", &[]).await;
            let (c, of_c) = attach(&network, "c", &[]).await;
            let receiver = c.udp("[::]:53");
            for n in 0..2 {
                let [own, other, to] = [&of_a, &of_b, &of_c].map(|of| of.addresses[n].addr());
                a.sh(&format!("ip address add {other} dev lo nodad"));
                let sent = |from, wait| arrives(&a.udp(&at(from, 0)), &at(to, 53), &receiver, wait);
                assert!(sent(own, DELIVERY_TIMEOUT), "{mode} {own}");
                assert!(!sent(other, NO_RESPONSE_WAIT), "{mode} {other}");
            }
            let sender = a.udp("0.0.0.0:0");
            sender.set_broadcast(true).unwrap();
            assert!(!arrives(
                &sender,
                "10.42.0.255:53",
                &receiver,
                NO_RESPONSE_WAIT
            ));
        });
    }
}

#[test]
fn bridged_packets_pass_the_forward_hook_whatever_the_sysctls_say() {
    isolated(async || {
        sh("cd /proc/sys/net/bridge; echo 0 | tee bridge-nf-call-iptables");
        let dir = tempfile::tempdir().unwrap();
        let network = open(Mode::Bridge, &[IPV4], dir.path()).await;
        sh("nft flush ruleset");
        let (a, from) = Host::pod(&network, "a", &[]).await;
        let (b, to) = Host::pod(&network, "b", &[]).await;
        let (env, c) = (Env::real(), Host::new());
        let start = env.now();
        network.attach(&c.request("c")).await.unwrap();
        eprintln!("attach to a bridge: {:?}", env.now() - start);
        let server = b.listen("0.0.0.0:80");
        assert_eq!(a.seen_as(&at(to, 80), &server), from);
        assert!(!a.sh(&format!("ip route get {to}")).contains("via"));
        sh("nft 'table ip wall { chain c { type filter hook forward priority 0; drop; }; }'");
        assert!(a.cannot_reach(&at(to, 80)));
        network.detach(&key("b"), None, None).await.unwrap();
        assert!(!sh("nft list ruleset; ip neighbour").contains(&to.to_string()));
    });
}

#[test]
fn bandwidth_is_limited_on_a_veth_and_refused_on_a_macvlan() {
    luthier_lab::require::program("tc");
    for mode in MODES {
        isolated(async || {
            let (dir, _outside, pod) = (tempfile::tempdir().unwrap(), outside(), Host::new());
            let network = open(mode, &[IPV4], dir.path()).await;
            let limits = Bandwidth::new(Some(8_000_000), Some(16_000_000));
            let attached = network
                .attach(&pod.request("a").with_bandwidth(limits))
                .await;
            assert_eq!(attached.is_ok(), network.capabilities().bandwidth);
            if mode == Mode::Macvlan {
                let refused = attached.unwrap_err();
                return assert!(matches!(refused.kind, ErrorKind::Unsupported(_)));
            }
            let queues = sh("tc qdisc");
            assert!(
                queues.contains("rate 8Mbit") && queues.contains("rate 16Mbit"),
                "{queues}"
            );
            let server = Host::current().listen("0.0.0.0:80");
            assert_eq!(pod.seen_as("10.42.0.1:80", &server), ip("10.42.0.2"));
            network.detach(&key("a"), None, None).await.unwrap();
            assert!(!sh("tc qdisc").contains("tbf"));
        });
    }
}

#[test]
fn external_mode_serves_the_pods_of_another_plugin() {
    isolated(async || {
        let (dir, outside, pod) = (tempfile::tempdir().unwrap(), outside(), Host::new());
        sh(&format!(
            "ip link add cni0 type veth peer name eth0 netns {}
             ip address add 10.42.0.1/24 dev cni0; ip link set cni0 up",
            pod.path()
        ));
        pod.sh(
            "ip address add 10.42.0.2/24 dev eth0; ip link set eth0 up; ip link show eth0
                ip route add default via 10.42.0.1",
        );
        let network = open(Mode::External, &[IPV4], dir.path()).await;
        network.status().await.unwrap();
        network.attach(&pod.request("a")).await.unwrap_err();
        assert_eq!(network.next_gateways(&[]).await, [ip(IPV4.node)]);
        assert!(sh("ip route get 10.43.0.1").contains("src 192.0.2.1"));
        let (dns, beyond) = (
            Host::current().listen("192.0.2.1:1053"),
            outside.listen("0.0.0.0:80"),
        );
        network
            .redirect_dns("192.0.2.1:1053".parse().unwrap())
            .await
            .unwrap();
        assert_eq!(pod.seen_as("10.43.0.10:53", &dns), ip("10.42.0.2"));
        assert_eq!(
            Host::current().seen_as("10.43.0.10:53", &dns),
            ip(IPV4.node)
        );
        assert!(outside.cannot_reach("192.0.2.1:1053"));
        assert_eq!(pod.seen_as("192.0.2.2:80", &beyond), ip(IPV4.node));

        // A plugin with its own addresses decides about their egress, also after a restart.
        outside.sh("ip route add 10.42.0.0/24 via 192.0.2.1");
        network.set_plugin_subnets(Some(vec![])).await.unwrap();
        assert_eq!(pod.seen_as("192.0.2.2:80", &beyond), ip("10.42.0.2"));
        drop(network);
        let network = open(Mode::External, &[IPV4], dir.path()).await;
        assert_eq!(pod.seen_as("192.0.2.2:80", &beyond), ip("10.42.0.2"));

        network.set_plugin_subnets(None).await.unwrap();
        assert_eq!(pod.seen_as("192.0.2.2:80", &beyond), ip(IPV4.node));
    });
}

#[test]
fn node_on_the_link_sees_a_pods_ipv6_address_and_advertisements_stay_accepted() {
    isolated(async || {
        let (dir, peer) = (tempfile::tempdir().unwrap(), outside());
        peer.sh("ip route add fd42::/64 via 2001:db8::1");
        let network = open(Mode::Ptp, &[IPV6], dir.path()).await;
        assert_eq!(sh("cat /proc/sys/net/ipv6/conf/uplink/accept_ra"), "2\n");
        let route = NodeRoute::new("peer", vec![net("fd42:0:0:1::/64")], vec![ip(IPV6.outside)]);
        let ranges = NodeRanges::new(vec![net(IPV6.pods)]).with_peers(vec![route]);
        network.configure(&ranges).await.unwrap();
        let (pod, address) = Host::pod(&network, "a", &[]).await;
        let server = peer.listen("[::]:80");
        assert_eq!(pod.seen_as(&at(IPV6.outside, 80), &server), address);
    });
}

#[test]
fn mode_changes_only_while_no_pod_is_attached() {
    isolated(async || {
        let (dir, _outside, env) = (tempfile::tempdir().unwrap(), outside(), Env::real());
        for mode in [Mode::Bridge, Mode::Macvlan, Mode::Ptp] {
            let network = open(mode, &[IPV4], dir.path()).await;
            let (pod, address) = Host::pod(&network, "a", &[]).await;
            let server = pod.listen("0.0.0.0:80");
            assert_eq!(
                Host::current().seen_as(&at(address, 80), &server),
                ip(IPV4.gateway)
            );
            drop(network);
            let other = settings(Mode::External, &[IPV4], dir.path());
            let refused = PodNetwork::open(&env, other).await.unwrap_err().to_string();
            assert!(
                refused.contains(&format!("in the mode {mode}")),
                "{refused}"
            );
            let network = open(mode, &[IPV4], dir.path()).await;
            network.gc(&BTreeSet::new()).await.unwrap();
        }
    });
}

#[test]
fn corrupt_leases_and_a_full_range_are_named_and_running_pods_stay_connected() {
    isolated(async || {
        let small = Family {
            pods: "10.42.0.0/30",
            ..IPV4
        };
        let (dir, late) = (tempfile::tempdir().unwrap(), Host::new());
        let network = open(Mode::Bridge, &[small], dir.path()).await;
        let (pod, address) = Host::pod(&network, "a", &[]).await;
        let full = network.attach(&late.request("b")).await.unwrap_err();
        assert!(full.to_string().contains("10.42.0.0/30"), "{full}");
        drop(network);

        std::fs::write(dir.path().join("1/ipam/leases"), "{").unwrap();
        let network = open(Mode::Bridge, &[small], dir.path()).await;
        network.status().await.unwrap_err();
        let refused = network.attach(&late.request("b")).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::Corrupt(_)), "{refused}");
        assert!(refused.to_string().contains("1/ipam"), "{refused}");
        let server = Host::current().listen("0.0.0.0:80");
        assert_eq!(pod.seen_as("10.42.0.1:80", &server), address);
        drop(network);

        luthier_fstree::remove(dir.path().join("1/ipam")).unwrap();
        let network = open(Mode::Bridge, &[small], dir.path()).await;
        let again = network.attach(&late.request("b")).await.unwrap();
        assert_eq!(
            Vec::<IpAddr>::from_iter(again.addresses.iter().map(|a| a.addr())),
            [address]
        );
        assert!(!pod.sh("ip link").contains("eth0"));
    });
}

#[derive(Debug)]
struct InMode(Mode, tempfile::TempDir, Mutex<Vec<Host>>);

#[async_trait]
impl Fixture for InMode {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        let options = settings(self.0, &[IPV4], self.1.path());
        PodNetwork::purge(&Env::real(), &options).await.unwrap();
        Arc::new(open(self.0, &[IPV4], self.1.path()).await)
    }

    async fn place(&self, _: &str) -> AttachTarget {
        let pod = Host::new();
        let place = AttachTarget::Netns(pod.path().into());
        self.2.lock().unwrap().push(pod);
        place
    }

    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        Some(Arc::new(open(self.0, &[IPV4], self.1.path()).await))
    }
}

#[test]
fn bridge_and_macvlan_keep_the_contract() {
    for mode in [Mode::Bridge, Mode::Macvlan] {
        isolated(async || {
            let _outside = outside();
            let fixture = InMode(mode, tempfile::tempdir().unwrap(), Mutex::default());
            verify_strict(&fixture).await.assert_passed();
        });
    }
}
