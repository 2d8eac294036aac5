//! A stand-in for Calico and Weave Net: a CNI network that ignores the Nodes' podCIDRs, routes
//! between the nodes itself, and filters what its pods send to their node.

use super::{
    modes::DEBIAN_PLUGINS,
    probe::Client,
    web::{self, Pod, Service, assert_spans, like},
};
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Families, Topology};
use serde_json::json;
use std::net::{IpAddr, UdpSocket};

/// The addresses of each host's pods. In each family, one block is a podCIDR and the other is not.
const BLOCKS: [[&str; 2]; 2] = [
    ["10.42.0.0/24", "fd42:0:0:c8::/64"],
    ["10.42.200.0/24", "fd42::/64"],
];

/// An egress policy that allows only port 53, and a firewall that forwards nothing by default.
const FILTERS: &str = r#"nft -f - <<'END'
table inet plugin {
  chain input {
    type filter hook input priority 0
    iifname "veth*" ct state new meta l4proto { tcp, udp } th dport != 53 drop
  }
}
table inet wall {
  chain forward { type filter hook forward priority 0; policy drop; }
}
END"#;

#[test]
fn pods_of_a_plugin_with_its_own_addresses_keep_them_and_resolve_names() {
    let mut testbed = web::testbed(2, Topology::Link, &["/usr/lib/cni/ptp"]);
    testbed.cluster.set_families(Families::Dual).unwrap();
    // The machine's own resolver keeps its port.
    let bind = || UdpSocket::bind("[::]:53").unwrap();
    let _resolver = testbed.cluster.network.within(0, bind).unwrap();
    for host in [0, 1] {
        start_node(&mut testbed, host);
    }
    testbed.cluster.wait_until_ready().unwrap();

    let service = Service::create(&testbed, "web", json!({ "type": "NodePort" }));
    let pods = Pod::start(&testbed, [0, 1, 1]);
    for client in &pods {
        for &server in pods.iter().flat_map(|pod| &pod.addresses) {
            let own = like(&client.addresses, server);
            assert_eq!(client.reach((server, 80)).source, own, "to {server}");
        }
        for server in service.cluster_ips() {
            let own = like(&client.addresses, server.ip());
            assert_spans(client, server, &pods, Some(own));
        }
    }
    for node in testbed.cluster.addresses(0) {
        let node_port = (node, service.node_port()).into();
        assert_spans(&Client::outside(&testbed), node_port, &pods, None);
    }

    local_policy_keeps_the_address_of_the_nodes_own_pod(&testbed, &pods[1]);
    dns_passes_the_policy(&testbed, &pods[0]);
    doctor_finds_a_network_with_another_range(&testbed);
    masquerading_and_policy_reports_follow_the_configuration(&testbed);
}

fn start_node(testbed: &mut Testbed, host: usize) {
    let directory = testbed.path().join(format!("cni-{host}"));
    let ipam = json!({
        "type": "host-local",
        "dataDir": directory,
        "ranges": BLOCKS[host].map(|block| json!([{ "subnet": block }])),
        "routes": [{ "dst": "0.0.0.0/0" }, { "dst": "::/0" }],
    });
    let config = json!({ "cniVersion": "1.0.0", "name": "pods", "type": "ptp", "ipam": ipam });
    testbed.file(&format!("cni-{host}/10-pods.conf"), config.to_string());

    let peer = 1 - host;
    for (block, via) in BLOCKS[peer].iter().zip(testbed.cluster.addresses(peer)) {
        testbed.on_host(host, &format!("ip route add {block} via {via}"));
    }
    testbed.on_host(host, FILTERS);

    let conf_dir = format!("--cni-conf-dir={}", directory.display());
    let bin_dir = format!("--cni-bin-dir={DEBIAN_PLUGINS}");
    let mut flags = vec!["--network=cni", &conf_dir, &bin_dir];
    if host == 0 {
        flags.extend([
            "--flannel-backend=none",
            "--cluster-cidr=10.42.0.0/16,fd42::/56",
            "--service-cidr=10.43.0.0/16,fd43::/112",
        ]);
    }
    testbed.cluster.start(host, &flags).unwrap();
}

/// `pod` runs on host 1.
fn local_policy_keeps_the_address_of_the_nodes_own_pod(testbed: &Testbed, pod: &Pod) {
    let spec = json!({
        "type": "NodePort",
        "externalTrafficPolicy": "Local",
        "selector": { "name": "web-0" },
    });
    let port = Service::create(testbed, "local", spec).node_port();
    for node in testbed.cluster.addresses(1) {
        assert_eq!(pod.reach((node, port)).source, like(&pod.addresses, node));
    }
}

/// `pod` runs on the server.
fn dns_passes_the_policy(testbed: &Testbed, pod: &Pod) {
    let api = (testbed.cluster.addresses(0)[0], 6443);
    assert!(pod.connect(api).is_err(), "the policy is not in force");

    for server in ["10.43.0.10", "fd43::a"] {
        let name = "kubernetes.default.svc.cluster.local";
        let lookup = format!(
            "kubectl exec {} -- nslookup -type=a {name} {server}",
            pod.name
        );
        let answer = testbed.sh(&lookup);
        assert!(answer.contains("Address: 10.43.0.1\n"), "{answer}");

        let server: IpAddr = server.parse().unwrap();
        eventually("DNS accepts TCP", || pod.connect((server, 53)));
    }
}

fn doctor_finds_a_network_with_another_range(testbed: &Testbed) {
    let doctor = |host: usize| {
        let directory = testbed.cluster.data_dir(host);
        let script = format!(
            "unset LUTHIER_NETWORK
            luthier doctor --verbose -d {} --node-name node-{host} --resolv-conf /dev/null || true",
            directory.display()
        );
        Vec::from_iter(testbed.on_host(host, &script).split_whitespace()).join(" ")
    };
    for host in [0, 1] {
        let report = doctor(host);
        assert!(report.contains(" ranges ok cni ok "), "{report}");
    }

    let mut weave = web::manifest(testbed, "weave-net", 1);
    weave["spec"]["hostNetwork"] = json!(true);
    weave["spec"]["containers"][0]["name"] = json!("weave");
    web::apply(testbed, &[weave]);
    eventually("the doctor names the flag", || {
        check(doctor(1), |text| {
            text.contains("--cluster-cidr 10.32.0.0/12")
        })
    });
}

/// The programs need not exist for this, so the server's node is not ready afterwards.
fn masquerading_and_policy_reports_follow_the_configuration(testbed: &Testbed) {
    testbed.apply(super::policy::DENY_INGRESS);
    let events = "kubectl get events --field-selector involvedObject.name=deny \
        -o jsonpath='{range .items[*]}{.type} {.reason},{end}'";
    let condition = r#"kubectl get node node-0 \
        -o jsonpath='{.status.conditions[?(@.type=="NetworkPolicyUnenforced")].status}'"#;

    for (program, event, status, is_masqueraded) in [
        ("weave-net", "Normal NetworkPolicyDelegated", "", false),
        ("multus", "Warning NetworkPolicyUnverified", "Unknown", true),
    ] {
        let config = json!({ "cniVersion": "1.0.0", "name": "pods", "type": program });
        testbed.file("cni-0/10-pods.conf", config.to_string());

        eventually(event, || {
            check(testbed.sh(events), |text| text.contains(event))
        });
        eventually("the condition follows", || {
            check(testbed.sh(condition), |text| text.trim() == status)
        });
        eventually("the masquerading follows", || {
            check(testbed.on_host(0, "nft list ruleset ip"), |text| {
                text.contains("masquerade") == is_masqueraded
            })
        });
    }
}
