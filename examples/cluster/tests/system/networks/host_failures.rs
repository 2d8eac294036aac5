//! Hosts that die, move, reboot or lose their rules and leases.

use super::{
    policy::DENY_INGRESS,
    probe::Client,
    web::{self, Pod, Service, assert_spans, await_event},
};
use crate::{
    testbed::Testbed,
    wait::{check, eventually, within},
};
use luthier::env::{Env, RealDisk};
use luthier_lab::Topology;
use luthier_net::DiskIpam;
use serde_json::json;
use std::{collections::BTreeSet, fs, net::IpAddr, sync::Arc, time::Duration};

/// A script that prints a host's routes and the remote ends of its tunnels.
const ROUTES: &str = "ip route; bridge fdb | grep ' dst ' || true";

#[test]
fn routes_go_with_a_killed_host_and_follow_it_to_another_address() {
    // Host 1 has a direct route from host 0, and a tunnel from host 2.
    let mut testbed = web::testbed(3, Topology::Mixed, &[]);
    let flags = ["--node-monitor-grace-period=20s"];
    testbed.cluster.start_all(&flags).unwrap();
    let [first, _, third] = Pod::start(&testbed, [0, 1, 2]);
    let service = Service::create(&testbed, "web", json!({ "type": "LoadBalancer" }));
    service.ingress(&testbed, 3);
    let range = testbed.sh("kubectl get node node-1 -o jsonpath={.spec.podCIDR}");
    let await_routes = |testbed: &Testbed, what: &str, holds: &dyn Fn(&str) -> bool| {
        for host in [0, 2] {
            let what = format!("node-{host} {what}");
            eventually(&what, || check(testbed.on_host(host, ROUTES), holds));
        }
    };
    let old = format!(" {} ", testbed.cluster.network.ipv4(1));
    await_routes(&testbed, "has a route", &|routes| {
        routes.contains(&range) && routes.contains(&old)
    });

    testbed.cluster.power_cycle(1).unwrap();
    await_routes(&testbed, "drops the route", &|routes| {
        !routes.contains(&range) && !routes.contains(&old)
    });
    service.ingress(&testbed, 2);
    first.ask(third.http());

    testbed.cluster.network.renumber(1).unwrap();
    testbed.cluster.start(1, &[]).unwrap();
    let address = testbed.cluster.addresses(1)[0];
    await_routes(&testbed, "has the new route", &|routes| {
        routes.contains(&range) && routes.contains(&format!(" {address} "))
    });
    let pods = [first, Pod::running(&testbed, "web-1"), third];
    for client in &pods {
        assert_eq!(client.reach(pods[1].http()).pod, "web-1");
        let source = Some(client.addresses[0]);
        assert_spans(client, service.cluster_ips()[0], &pods, source);
    }
    let ingress = service.ingress(&testbed, 3);
    assert!(ingress.iter().any(|a| a.ip() == address), "{ingress:?}");
    // The API server verifies the kubelet's certificate for the new address.
    testbed.sh("kubectl exec web-1 -- true");
}

#[test]
fn flushed_ruleset_is_repaired_within_30_seconds() {
    let mut testbed = web::testbed(2, Topology::Routed, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let [client, server, isolated] = Pod::start(&testbed, [0, 1, 1]);
    let spec = json!({ "type": "NodePort", "selector": { "name": "web-1" } });
    let service = Service::create(&testbed, "web", spec);
    client.reach(isolated.http());
    testbed.apply(&DENY_INGRESS.replace("{}", "{ matchLabels: { name: web-2 } }"));
    client.lose(isolated.http());
    let tables = |host| testbed.on_host(host, "nft list tables | sort");
    let before = [0, 1].map(tables);

    for host in [0, 1] {
        testbed.on_host(host, "nft flush ruleset");
    }
    within(Duration::from_secs(30), "all tables return", || {
        let now = [0, 1].map(tables);
        (now == before).then_some(()).ok_or(now)
    });
    for pod in [&client, &server] {
        assert_eq!(pod.ask(service.cluster_ips()[0]).pod, "web-1");
    }
    let node = testbed.cluster.addresses(0)[0];
    Client::outside(&testbed).ask((node, service.node_port()));
    assert!(client.connect(isolated.http()).is_err());
    // The registry is outside the cluster, so this needs masquerading.
    let registry = (testbed.cluster.network.switch(), 5000);
    eventually("a pod reaches the registry", || server.connect(registry));
}

/// Stops the only node, and asserts that exactly `pods` have a lease and a link, each its own.
fn assert_no_leak(testbed: &mut Testbed, pods: &[Pod]) {
    let used: BTreeSet<_> = pods.iter().map(|pod| pod.addresses[0]).collect();
    assert_eq!(used.len(), pods.len(), "{pods:?}");
    for pod in pods {
        assert_eq!(Client::node(testbed, 0).ask(pod.http()).pod, pod.name);
    }
    let veths = testbed.on_host(0, "ip -o link show type veth | grep -vw eth0");
    assert_eq!(veths.lines().count(), pods.len(), "{veths}");
    testbed.cluster.kill(0);
    let disk = RealDisk::new(testbed.cluster.data_dir(0).join("network/ipam")).unwrap();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let ipam = DiskIpam::open(&Env::real(), Arc::new(disk), [], boot.trim()).unwrap();
    let leases = ipam.leases();
    let mut leased: Vec<IpAddr> = leases.iter().map(|(_, l)| l.addresses[0].addr()).collect();
    leased.sort();
    assert_eq!(leased, Vec::from_iter(used));
}

#[test]
fn reboot_is_named_in_events_and_leaks_no_address() {
    let mut testbed = web::testbed(1, Topology::Link, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let names = Pod::start(&testbed, [0, 0, 0]).map(|pod| pod.name.clone());
    testbed.cluster.power_cycle(0).unwrap();
    testbed.cluster.start_all(&[]).unwrap();
    await_event(&testbed, "web-0", &["sandbox", "reboot"]);
    let pods = names.map(|name| Pod::running(&testbed, &name));
    assert_no_leak(&mut testbed, &pods);
}

#[test]
fn corrupt_lease_file_is_named_in_events_and_no_address_is_given_twice() {
    let mut testbed = web::testbed(1, Topology::Link, &[]);
    testbed.cluster.start_all(&[]).unwrap();
    let [old] = Pod::start(&testbed, [0]);
    testbed.cluster.kill(0);
    let file = testbed.cluster.data_dir(0).join("network/ipam/leases");
    let intact = fs::read(&file).unwrap();
    fs::write(&file, &intact[..intact.len() / 2]).unwrap();

    testbed.cluster.start(0, &[]).unwrap();
    web::apply(&testbed, &[web::manifest(&testbed, "new", 0)]);
    await_event(&testbed, "new", &["leases", "cannot be used"]);
    assert_eq!(testbed.sh("kubectl get pod new -o jsonpath={..podIP}"), "");
    Client::node(&testbed, 0).ask(old.http());

    testbed.cluster.kill(0);
    fs::write(&file, intact).unwrap();
    testbed.cluster.start(0, &[]).unwrap();
    let pods = [old, Pod::running(&testbed, "new")];
    assert_no_leak(&mut testbed, &pods);
}

#[test]
fn full_pod_range_is_named_in_events_and_a_freed_address_is_reused() {
    let mut testbed = web::testbed(1, Topology::Link, &[]);
    // Of eight addresses, three are the network's, the gateway's and the broadcast address.
    testbed.cluster.start(0, &["--disable-agent"]).unwrap();
    testbed.apply(
        "
apiVersion: v1
kind: Node
metadata: { name: node-0 }
spec: { podCIDR: 10.42.0.0/29 }",
    );
    testbed.cluster.kill(0);
    testbed.cluster.start_all(&[]).unwrap();
    let mut pods = Pod::start(&testbed, [0; 5]);
    web::apply(&testbed, &[web::manifest(&testbed, "late", 0)]);
    await_event(&testbed, "late", &["no free IP address", "10.42.0.0/29"]);

    testbed.sh("kubectl delete pod web-0");
    let late = Pod::running(&testbed, "late");
    assert_eq!(late.addresses, pods[0].addresses);
    pods[0] = late;
    assert_no_leak(&mut testbed, &pods);
}
