//! The upstream kube-proxy in place of Luthier's Services.

use super::{
    probe::Client,
    web::{self, Pod, Service, assert_spans},
};
use crate::testbed::Testbed;
use luthier_lab::{Daemon, Topology, require};
use serde_json::json;
use std::env;

fn kube_proxy(testbed: &Testbed, host: usize, mode: &str) -> Daemon {
    let config = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": { "kubeconfig": testbed.cluster.kubeconfig() },
        "hostnameOverride": format!("node-{host}"),
        "clusterCIDR": "10.42.0.0/16",
        "mode": mode,
        "oomScoreAdj": 0,
        // The size of the conntrack table belongs to the machine, not to a namespace.
        "conntrack": { "maxPerCore": 0 },
    });
    let file = format!("kube-proxy-{host}.json");
    testbed.file(&file, config.to_string());
    let mut command = testbed.cluster.network.command(host);
    command.arg(require::program("kube-proxy"));
    command.arg("--config").arg(testbed.path().join(file));
    command.env("PATH", env::var("PATH").unwrap() + ":/usr/sbin");
    let log = testbed.path().join(format!("kube-proxy-{host}.log"));
    Daemon::start(command, &log, "Caches are synced").unwrap()
}

#[test]
fn upstream_kube_proxy_serves_pods_when_ours_is_disabled() {
    let mut testbed = web::testbed(2, Topology::Routed, &["kube-proxy", "iptables"]);
    let flags = ["--disable-kube-proxy"];
    testbed.cluster.start_all(&flags).unwrap();
    let service = Service::create(&testbed, "web", json!({ "type": "NodePort" }));
    let pods = Pod::start(&testbed, [0, 1]);
    let cluster_ip = service.cluster_ips()[0];
    for (host, pod) in pods.iter().enumerate() {
        pod.reach(pods[1 - host].http());
        assert!(pod.connect(cluster_ip).is_err(), "{}", pod.name);
        let tables = testbed.on_host(host, "nft list tables");
        assert!(!tables.contains("services"), "{tables}");
    }

    let _proxies = [(0, "iptables"), (1, "nftables")].map(|(n, m)| kube_proxy(&testbed, n, m));
    for (host, pod) in pods.iter().enumerate() {
        assert_spans(pod, cluster_ip, &pods, Some(pod.addresses[0]));
        assert_spans(&Client::node(&testbed, host), cluster_ip, &pods, None);
        let node_port = (testbed.cluster.addresses(host)[0], service.node_port());
        assert_spans(&Client::outside(&testbed), node_port.into(), &pods, None);
    }
    // Cluster DNS does not depend on the proxy.
    testbed.sh("kubectl exec web-1 -- wget -qO- http://web:8000/cgi-bin/peer");
}
