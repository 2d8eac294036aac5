//! Three hosts with each attachment, overlay and IP family.

use super::{
    probe::{Client, get},
    web::{self, LARGE_BYTES, Pod, Service, assert_spans, like},
};
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Families, Topology};
use serde_json::json;
use std::{
    collections::BTreeSet,
    net::{IpAddr, TcpListener},
};

const HOSTS: [usize; 3] = [0, 1, 2];
pub(super) const DEBIAN_PLUGINS: &str = "/usr/lib/cni";

/// A script that prints a host's links, routes and rules, without those that the kernel adds late.
const NETWORK_STATE: &str = "
    ip -o link | cut -d: -f2; ip -o address show scope global; ip -4 route show table all
    ip -6 route | grep -v ^fe80; nft list ruleset
    cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding";

struct Case {
    network: &'static str,
    backend: &'static str,
    topology: Topology,
    families: Families,
    /// Whether load balancers get addresses from a pool on host 0's link, or else the nodes'.
    pool: bool,
}

const HOST_GW: Case = Case {
    network: "ptp",
    backend: "host-gw",
    topology: Topology::Link,
    families: Families::V4,
    pool: true,
};

const VXLAN: Case = Case {
    backend: "vxlan",
    topology: Topology::Routed,
    pool: false,
    ..HOST_GW
};

#[test]
fn ptp_over_host_gw_connects_pods_nodes_and_services() {
    run(HOST_GW);
}

#[test]
fn ptp_over_vxlan_connects_pods_nodes_and_services() {
    run(VXLAN);
}

#[test]
fn bridge_over_host_gw_connects_pods_nodes_and_services() {
    run(Case {
        network: "bridge",
        ..HOST_GW
    });
}

#[test]
fn bridge_over_vxlan_connects_pods_nodes_and_services() {
    run(Case {
        network: "bridge",
        ..VXLAN
    });
}

#[test]
fn macvlan_on_one_link_connects_pods_nodes_and_services() {
    run(Case {
        network: "macvlan",
        ..HOST_GW
    });
}

#[test]
fn macvlan_over_vxlan_connects_pods_nodes_and_services() {
    run(Case {
        network: "macvlan",
        ..VXLAN
    });
}

#[test]
fn cni_plugins_over_host_gw_connect_pods_nodes_and_services() {
    run(Case {
        network: "cni",
        ..HOST_GW
    });
}

#[test]
fn cni_plugins_over_vxlan_connect_pods_nodes_and_services() {
    run(Case {
        network: "cni",
        ..VXLAN
    });
}

#[test]
fn hosts_without_ipv4_connect_pods_nodes_and_services_across_a_router() {
    run(Case {
        backend: "auto",
        topology: Topology::Mixed,
        families: Families::V6,
        ..VXLAN
    });
}

#[test]
fn dual_stack_connects_pods_nodes_and_services_on_a_link_and_across_a_router() {
    run(Case {
        backend: "auto",
        topology: Topology::Mixed,
        families: Families::Dual,
        ..HOST_GW
    });
}

fn run(case: Case) {
    let programs: &[&str] = match case.network {
        "cni" => &["/usr/lib/cni/bridge", "cni/bridge", "iptables"],
        _ => &[],
    };
    let mut testbed = web::testbed(HOSTS.len(), case.topology, programs);
    testbed.cluster.set_families(case.families).unwrap();
    let before = HOSTS.map(|host| testbed.on_host(host, NETWORK_STATE));
    for host in HOSTS {
        let flags = flags(&testbed, &case, host);
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        testbed.cluster.start(host, &flags).unwrap();
    }
    testbed.cluster.wait_until_ready().unwrap();

    // The fourth pod shares a node with the second.
    let pods = Pod::start(&testbed, [0, 1, 2, 1]);
    pods_and_nodes_reach_all_pods(&testbed, &pods);
    let service = Service::create(&testbed, "web", json!({ "type": "LoadBalancer" }));
    cluster_ips_span_all_hosts(&testbed, &service, &pods);
    outside_reaches_node_ports_and_load_balancer(&testbed, &case, &service, &pods);
    local_traffic_policy_keeps_the_client_address(&testbed, &case, &pods);
    proxies_report_their_health(&testbed);
    further_service_cidr_is_served_and_cuts_no_node_off(&testbed, &case, &pods);
    source_ranges_admit_only_their_clients(&testbed, &case);
    unenforced_policy_is_reported(&testbed, &case);

    for host in HOSTS.into_iter().rev() {
        testbed.assert_clean_uninstall(host, 0);
        // The bridges and rules of CNI plugins are theirs, and stay.
        if case.network != "cni" {
            assert_eq!(testbed.on_host(host, NETWORK_STATE), before[host]);
        }
    }
}

fn flags(testbed: &Testbed, case: &Case, host: usize) -> Vec<String> {
    let mut flags = vec![format!("--network={}", case.network)];
    if case.network == "cni" {
        flags.extend(cni_flags(testbed, case, host));
    }
    // Agents get the rest from the server.
    if host == 0 {
        let mut ranges = |flag: &str, ipv4: &str, ipv6: &str| {
            flags.push(match case.families {
                Families::V4 => format!("--{flag}={ipv4}"),
                Families::V6 => format!("--{flag}={ipv6}"),
                Families::Dual => format!("--{flag}={ipv4},{ipv6}"),
            });
        };
        ranges("cluster-cidr", "10.42.0.0/16", "fd42::/56");
        ranges("service-cidr", "10.43.0.0/16", "fd43::/112");
        if case.pool {
            let ipv4 = "10.77.0.200-10.77.0.209";
            ranges("load-balancer-pool", ipv4, "fd77::200/124");
        }
        if case.backend != "auto" {
            flags.push(format!("--flannel-backend={}", case.backend));
        }
    }
    flags
}

/// Gives host 0 Debian's ptp, host 1 Debian's bridge, and host 2 conda-forge's bridge.
fn cni_flags(testbed: &Testbed, case: &Case, host: usize) -> [String; 2] {
    let directory = testbed.path().join(format!("cni-{host}"));
    let main = json!({
        "type": if host == 0 { "ptp" } else { "bridge" },
        "isGateway": true,
        "hairpinMode": true,
        "mtu": if case.backend == "vxlan" { 1450 } else { 1500 },
        "capabilities": { "ipRanges": true },
        "ipam": {
            "type": "host-local",
            "dataDir": directory.join("leases"),
            "routes": [{ "dst": "0.0.0.0/0" }],
        },
    });
    let portmap = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
    let list = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [main, portmap] });
    testbed.file(&format!("cni-{host}/10-pods.conflist"), list.to_string());
    let plugins = match host {
        2 => luthier_lab::tools_dir().join("cni").display().to_string(),
        _ => DEBIAN_PLUGINS.to_owned(),
    };
    [
        format!("--cni-conf-dir={}", directory.display()),
        format!("--cni-bin-dir={plugins}"),
    ]
}

fn pods_and_nodes_reach_all_pods(testbed: &Testbed, pods: &[Pod]) {
    let families = testbed.cluster.addresses(0).len();
    let addresses: BTreeSet<_> = pods.iter().flat_map(|pod| &pod.addresses).collect();
    assert_eq!(addresses.len(), pods.len() * families, "{pods:?}");
    let servers =
        || (pods.iter()).flat_map(|pod| pod.addresses.iter().map(move |&a| (&pod.name, a)));
    for client in pods {
        for (name, address) in servers() {
            let reply = client.reach((address, 80));
            let expected = (name, like(&client.addresses, address));
            assert_eq!((&reply.pod, reply.source), expected, "{}", client.name);
            // Full packets pass only if the MTU leaves room for the encapsulation.
            let large = eventually("a connection", || client.connect((address, 80)));
            assert_eq!(get(large, "/large").unwrap().1.len(), LARGE_BYTES);
        }
    }
    for host in HOSTS {
        let own = testbed.on_host(host, "ip -o address");
        for (name, address) in servers() {
            let reply = Client::node(testbed, host).reach((address, 80));
            assert_eq!(&reply.pod, name);
            let source = format!(" {}/", reply.source);
            assert!(own.contains(&source), "node-{host}: {reply:?}\n{own}");
        }
        for node in testbed.cluster.addresses(host) {
            let listen = || TcpListener::bind((node, 0)).unwrap();
            let listener = testbed.cluster.network.within(host, listen).unwrap();
            for client in pods {
                let what = format!("{} reaches {node}", client.name);
                eventually(&what, || client.connect(listener.local_addr().unwrap()));
            }
        }
    }
}

fn cluster_ips_span_all_hosts(testbed: &Testbed, service: &Service, pods: &[Pod]) {
    let cluster_ips = service.cluster_ips();
    assert_eq!(cluster_ips.len(), testbed.cluster.addresses(0).len());
    for &server in &cluster_ips {
        for client in pods {
            let source = like(&client.addresses, server.ip());
            assert_spans(client, server, pods, Some(source));
        }
        for host in HOSTS {
            assert_spans(&Client::node(testbed, host), server, pods, None);
        }
    }
    let lookup = "kubectl exec web-2 -- nslookup web.default.svc.cluster.local 2>&1 || true";
    let lists_all = |text: &str| {
        cluster_ips
            .iter()
            .all(|a| text.contains(&a.ip().to_string()))
    };
    eventually("the Service's name resolves", || {
        check(testbed.sh(lookup), lists_all)
    });
}

fn outside_reaches_node_ports_and_load_balancer(
    testbed: &Testbed,
    case: &Case,
    service: &Service,
    pods: &[Pod],
) {
    let nodes = HOSTS.map(|host| testbed.cluster.addresses(host)).concat();
    let outside = Client::outside(testbed);
    for &node in &nodes {
        assert_spans(&outside, (node, service.node_port()).into(), pods, None);
    }
    let count = nodes.len() / if case.pool { HOSTS.len() } else { 1 };
    for server in service.ingress(testbed, count) {
        assert_eq!(nodes.contains(&server.ip()), !case.pool, "{server}");
        assert_spans(&outside, server, pods, None);
    }
}

fn local_traffic_policy_keeps_the_client_address(testbed: &Testbed, case: &Case, pods: &[Pod]) {
    let spec = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "selector": { "name": "web-1" },
        "ports": [{ "port": 8001, "targetPort": 80 }],
    });
    let service = Service::create(testbed, "local", spec);
    let (outside, nodes) = (Client::outside(testbed), testbed.cluster.addresses(1));
    let (ipv4, ipv6) = testbed.cluster.network.gateway(1);
    let client: [IpAddr; 2] = [ipv4.into(), ipv6.into()];
    let ingress = service.ingress(testbed, nodes.len());
    let node_ports = nodes.iter().map(|&a| (a, service.node_port()).into());
    for server in node_ports.chain(ingress.iter().copied()) {
        let reply = outside.reach(server);
        assert_eq!(reply.pod, "web-1");
        assert_eq!(reply.source, like(&client, server.ip()), "{server}");
    }
    assert_eq!(nodes.contains(&ingress[0].ip()), !case.pool, "{ingress:?}");
    for (host, expected) in [(0, 503), (1, 200), (2, 503)] {
        for node in testbed.cluster.addresses(host) {
            eventually(&format!("{node} reports {expected}"), || {
                let stream = outside.connect((node, service.health_check_port()));
                match stream.and_then(|stream| get(stream, "/healthz")) {
                    Ok((status, _)) if status == expected => Ok(()),
                    other => Err(other),
                }
            });
        }
    }

    // Each drop takes a second to observe.
    if case.families == Families::Dual {
        let node_port = |host| (testbed.cluster.addresses(host)[0], service.node_port());
        assert_eq!(pods[0].reach(node_port(0)).source, pods[0].addresses[0]);
        assert_eq!(pods[0].reach(node_port(1)).pod, "web-1");
        pods[0].lose(node_port(2));
    }
}

fn proxies_report_their_health(testbed: &Testbed) {
    for host in HOSTS {
        let address = testbed.cluster.addresses(host)[0];
        let stream = Client::outside(testbed).open((address, 10256));
        let (status, body) = get(stream, "/healthz").unwrap();
        assert!(status == 200 && body.contains("lastUpdated"), "{body}");

        let stream = Client::node(testbed, host).open(([127, 0, 0, 1], 10249));
        let mode = get(stream, "/proxyMode").unwrap();
        assert_eq!(mode, (200, "nftables".to_owned()));
    }
}

fn further_service_cidr_is_served_and_cuts_no_node_off(
    testbed: &Testbed,
    case: &Case,
    pods: &[Pod],
) {
    if case.families != Families::Dual {
        return;
    }
    let server = testbed.cluster.addresses(0)[0];
    let around_server = ipnet::IpNet::new(server, 24).unwrap().trunc().to_string();
    let cidr = |name: &str, cidrs: &[&str]| {
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "ServiceCIDR",
            "metadata": { "name": name },
            "spec": { "cidrs": cidrs },
        })
    };
    let more = cidr("more", &["203.0.113.0/24", "fd44::/112"]);
    web::apply(testbed, &[cidr("overlap", &[&around_server]), more]);
    testbed.sh("kubectl wait --for=condition=Ready servicecidr/more");

    Service::create(testbed, "overlap", json!({ "clusterIP": server }));
    let spec = json!({ "clusterIP": "203.0.113.10", "clusterIPs": ["203.0.113.10", "fd44::a"] });
    for cluster_ip in Service::create(testbed, "further", spec).cluster_ips() {
        for host in HOSTS {
            assert_spans(&pods[host], cluster_ip, pods, None);
            Client::node(testbed, host).reach(cluster_ip);
        }
    }
    for host in HOSTS {
        Client::node(testbed, host).open((server, 6443));
    }
}

fn source_ranges_admit_only_their_clients(testbed: &Testbed, case: &Case) {
    // The rules are the same for every attachment, and each drop takes a second to observe.
    if case.families != Families::Dual {
        return;
    }
    let (ipv4, ipv6) = testbed.cluster.network.gateway(0);
    let create = |ranges: [String; 2]| {
        let spec = json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": ranges });
        Service::create(testbed, "guarded", spec).ingress(testbed, 2)
    };
    let outside = Client::outside(testbed);
    for server in create([format!("{ipv4}/32"), format!("{ipv6}/128")]) {
        outside.reach(server);
    }
    for server in create(["10.78.0.0/16", "fd78::/64"].map(str::to_owned)) {
        outside.lose(server);
    }
}

fn unenforced_policy_is_reported(testbed: &Testbed, case: &Case) {
    if !matches!(case.network, "macvlan" | "cni") {
        return;
    }
    testbed.apply(super::policy::DENY_INGRESS);
    testbed.sh("kubectl wait --for=condition=NetworkPolicyUnenforced nodes --all --timeout 1m");
    let warnings = "kubectl get events --field-selector involvedObject.name=deny,type=Warning";
    eventually("the policy has a warning", || {
        check(testbed.sh(warnings), |text| {
            text.contains("NetworkPolicyUnenforced")
        })
    });
}
