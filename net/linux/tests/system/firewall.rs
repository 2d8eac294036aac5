//! Tests against the kernel need root, `ip`, `nft` and iptables with both backends.

use crate::{
    pod_network::lab::{Host, ip, isolated, net, node, options, ranges, sh},
    private::nfnetlink::Socket,
};
use luthier_env::Env;
use luthier_lab::require;
use luthier_net::{HostPort, NetworkPlugin, NodeRoute, Protocol, Result};
use luthier_net_linux::{
    ClusterTraffic, FirewallState, HostFirewall, Mode, NodeId, PodNetwork, check_nftables,
    find_firewalls,
};
use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
};

const IPTABLES: [&str; 4] = [
    "iptables-nft",
    "iptables-legacy",
    "ip6tables-nft",
    "ip6tables-legacy",
];

const NATIVE: &str = "nft -f - <<END
    table inet wall {
        chain input {
            type filter hook input priority 0; policy drop
            ct state established,related accept
            iif lo accept
        }
        chain forward {
            type filter hook forward priority 10
            tcp dport 81 drop
            meta l4proto tcp reject with tcp reset
            counter reject
        }
    }
END";

/// Returns a script that makes one backend of iptables deny by default, as `NATIVE` does.
fn with_iptables(backend: &str) -> String {
    format!(
        "for iptables in iptables-{backend} ip6tables-{backend}; do
            $iptables -w -P INPUT DROP
            $iptables -w -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
            $iptables -w -A INPUT -i lo -j ACCEPT
            $iptables -w -A FORWARD -p tcp --dport 81 -j DROP
            $iptables -w -A FORWARD -j REJECT
        done"
    )
}

fn all_rules() -> String {
    sh("nft -s list ruleset 2>/dev/null
        for family in ip ip6; do
            if grep -q filter /proc/thread-self/net/${family}_tables_names; then
                ${family}tables-legacy -w -S
            fi
        done")
}

fn traffic(mode: Mode) -> ClusterTraffic {
    let mut ranges = ranges("10.42.0.0/24");
    ranges.services.push(net("fd00:43::/112"));
    let mut traffic = ClusterTraffic::new(mode, ranges);
    traffic.member_ports.insert((Protocol::Tcp, 10250));
    traffic.endpoint_ports.insert((Protocol::Udp, 9100));
    traffic.public_ports.insert((Protocol::Tcp, 30001));
    traffic.mesh_ports.insert(51820);
    traffic.external_endpoints.insert(ip("2001:db8::7"));
    traffic
}

/// Syncs as a new process does, which reads every firewall at once.
async fn sync(id: u32, directory: &Path, traffic: &ClusterTraffic) -> Result<()> {
    let mut firewall = HostFirewall::new(&Env::real(), NodeId::new(id), directory);
    firewall.sync(|| traffic.clone()).await
}

async fn states() -> Vec<FirewallState> {
    let reports = find_firewalls(&Env::real()).await.unwrap();
    let mut states = Vec::from_iter(reports.into_iter().map(|report| report.state));
    states.dedup();
    states
}

fn only_the_clusters_traffic_passes(wall: &str, mode: Mode) {
    require::programs(&IPTABLES);
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let neighbour = Host::neighbour();
        neighbour.sh("ip route add 10.42.0.0/15 via 192.0.2.1");
        let options = options(1, directory).with_mode(mode);
        let options = options.with_node_address(ip("192.0.2.1"));
        let network = PodNetwork::open(&Env::real(), options).await.unwrap();
        network.configure(&ranges("10.42.0.0/24")).await.unwrap();
        let host_port = [HostPort::new(Protocol::Tcp, 8080, 80)];
        let (server, address) = Host::pod(&network, "server", &host_port).await;
        let (client, _) = Host::pod(&network, "client", &[]).await;
        let web = server.listen("0.0.0.0:80");
        let _denied = server.listen("0.0.0.0:81");
        let outside = neighbour.listen("0.0.0.0:80");
        let own = Host::current();
        let kubelet = own.listen("0.0.0.0:10250");
        let health = own.listen("0.0.0.0:30001");
        let _database = own.listen("0.0.0.0:5432");
        sh(&format!(
            "nft 'add table ip other; add chain ip other nat {{ type nat hook prerouting priority -120; }}
             add rule ip other nat ip daddr 10.43.0.5 dnat to {address}'"
        ));
        sh(wall);
        let before = all_rules();
        assert_eq!(states().await, [FirewallState::Closed]);
        assert!(client.cannot_reach("192.0.2.2:80"));

        let mut traffic = traffic(mode);
        sync(1, directory, &traffic).await.unwrap();

        assert_eq!(states().await, [FirewallState::Opened]);
        client.seen_as(&format!("{address}:80"), &web);
        client.seen_as("192.0.2.2:80", &outside);
        client.seen_as("192.0.2.1:10250", &kubelet);
        neighbour.seen_as("192.0.2.1:8080", &web);
        neighbour.seen_as("192.0.2.1:30001", &health);
        assert!(client.cannot_reach("192.0.2.1:5432"));
        assert!(client.cannot_reach(&format!("{address}:81")));
        assert!(neighbour.cannot_reach(&format!("{address}:80")));
        assert!(neighbour.cannot_reach("10.43.0.5:80"));
        assert!(neighbour.cannot_reach("192.0.2.1:10250"));

        let peer = NodeRoute::new("b", vec![net("10.42.1.0/24")], vec![ip("192.0.2.2")]);
        traffic.ranges.peers.push(peer);
        sync(1, directory, &traffic).await.unwrap();
        neighbour.seen_as(&format!("{address}:80"), &web);
        neighbour.seen_as("192.0.2.1:10250", &kubelet);
        assert!(neighbour.cannot_reach("192.0.2.1:5432"));

        HostFirewall::purge(&Env::real(), NodeId::new(1), directory)
            .await
            .unwrap();
        assert_eq!(all_rules(), before);
    });
}

#[test]
fn native_table_passes_only_the_clusters_traffic() {
    only_the_clusters_traffic_passes(NATIVE, Mode::Ptp);
}

#[test]
fn iptables_nft_passes_only_the_clusters_traffic() {
    only_the_clusters_traffic_passes(&with_iptables("nft"), Mode::Ptp);
}

#[test]
fn iptables_legacy_passes_only_the_clusters_traffic_of_a_bridge() {
    only_the_clusters_traffic_passes(&with_iptables("legacy"), Mode::Bridge);
}

#[test]
fn firewall_that_starts_later_or_reloads_is_opened_at_the_next_sync() {
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let mut firewall = HostFirewall::new(&Env::real(), NodeId::new(1), directory.path());
        firewall
            .sync(|| unreachable!("there is no firewall"))
            .await
            .unwrap();

        for _ in 0..2 {
            sh("nft flush ruleset");
            sh(NATIVE);
            firewall.sync(|| traffic(Mode::External)).await.unwrap();
            assert_eq!(states().await, [FirewallState::Opened]);
        }
    });
}

#[test]
fn iptables_legacy_that_reloads_right_after_the_edit_is_opened_again() {
    require::programs(&IPTABLES);
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let mut firewall = HostFirewall::new(&Env::real(), NodeId::new(1), directory.path());

        for _ in 0..2 {
            sh("for step in -F -X '-P FORWARD DROP'; do iptables-legacy -w $step; done");
            firewall.sync(|| traffic(Mode::Ptp)).await.unwrap();
            assert_eq!(states().await, [FirewallState::Opened]);
        }
    });
}

#[test]
fn two_nodes_open_one_firewall_and_then_change_nothing() {
    require::programs(&IPTABLES);
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let traffic = traffic(Mode::Ptp);
        sh(NATIVE);
        sh(&with_iptables("nft"));
        let mut generations = vec![];

        for id in [1, 2, 1, 2] {
            sync(id, directory.path(), &traffic).await.unwrap();
            generations.push(Socket::open().unwrap().generation().unwrap());
        }

        assert_eq!(generations[1..], [generations[1]; 3]);
        HostFirewall::purge(&Env::real(), NodeId::new(1), directory.path())
            .await
            .unwrap();
        let rules = all_rules();
        assert!(
            !rules.contains("luthier-00000001") && rules.contains("jump luthier-00000002-input")
        );
    });
}

#[test]
fn jump_moves_behind_a_rule_that_was_appended() {
    require::programs(&IPTABLES);
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        sh("iptables-nft -P FORWARD DROP");
        sync(1, directory.path(), &traffic(Mode::Ptp))
            .await
            .unwrap();
        sh("iptables-nft -A FORWARD -s 203.0.113.9 -j DROP; iptables-nft -A FORWARD -j LOG");

        sync(1, directory.path(), &traffic(Mode::Ptp))
            .await
            .unwrap();

        let expected = "-P FORWARD DROP\n-A FORWARD -s 203.0.113.9/32 -j DROP\n\
            -A FORWARD -j luthier-00000001-forward\n-A FORWARD -j LOG\n";
        assert_eq!(sh("iptables-nft -S FORWARD"), expected);
    });
}

#[test]
fn without_rules_earlier_ones_are_removed_and_a_closed_firewall_is_reported() {
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        sh(NATIVE);
        let before = all_rules();
        sync(1, directory.path(), &traffic(Mode::Ptp))
            .await
            .unwrap();
        let firewall = HostFirewall::new(&Env::real(), NodeId::new(1), directory.path());
        let mut firewall = firewall.without_rules();

        let error = firewall.sync(|| traffic(Mode::Ptp)).await.unwrap_err();

        assert!(
            error.to_string().contains("inet wall denies by default"),
            "{error}"
        );
        assert_eq!(all_rules(), before);
        sh("nft insert rule inet wall forward ip saddr 10.42.0.0/16 accept");
        firewall.sync(|| traffic(Mode::Ptp)).await.unwrap();
    });
}

#[test]
fn table_that_its_program_owns_is_reported_with_a_remedy() {
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let mut owner = Command::new("sh");
        owner.args(["-c", "PATH=$PATH:/usr/sbin:/sbin; exec stdbuf -oL nft -i"]);
        let mut owner = owner
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = owner.stdin.take().unwrap();
        let chain = "chain f { type filter hook forward priority 0; policy drop; }";
        writeln!(
            input,
            "add table inet wall {{ flags owner; {chain}; }}\nlist tables"
        )
        .unwrap();
        let mut output = BufReader::new(owner.stdout.take().unwrap()).lines();
        assert!(output.any(|line| line.unwrap().trim() == "table inet wall"));

        let error = sync(1, directory.path(), &traffic(Mode::Ptp))
            .await
            .unwrap_err();

        assert!(
            error.to_string().contains("let that program accept"),
            "{error}"
        );
        assert!(matches!(states().await[..], [FirewallState::Blocked(_)]));
        drop(input);
        owner.wait().unwrap();
    });
}

#[test]
fn checks_of_a_plain_machine_pass_and_change_nothing() {
    isolated(async || {
        check_nftables(&Env::real()).await.unwrap();
        assert_eq!(states().await, []);
        assert_eq!(all_rules(), "");
    });
}

#[test]
fn conntrack_has_at_least_the_timeouts_of_kube_proxy_until_the_teardown() {
    isolated(async || {
        let directory = tempfile::tempdir().unwrap();
        let files = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout";
        let timeouts = || sh(&format!("cat {files}_established {files}_close_wait"));
        let network = node(directory.path()).await;
        assert_eq!(timeouts(), "432000\n3600\n");

        sh(&format!("echo 7200 >{files}_established"));
        network.configure(&ranges("10.42.0.0/24")).await.unwrap();
        PodNetwork::purge(&Env::real(), &options(1, directory.path()))
            .await
            .unwrap();

        assert_eq!(timeouts(), "7200\n60\n");
    });
}
