//! Setups that worked with 0.1.0, started with the flags of that release.

use super::{
    modes::DEBIAN_PLUGINS,
    probe::{Client, get},
    web::{self, Pod, Service},
};
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Daemon, Topology};
use serde_json::json;
use std::net::{Ipv4Addr, TcpListener};

const HEALTH_PORT: u16 = 10256;
/// A firewall that lets only the node's own connections reach its pods.
const FIREWALL: &str = "nft 'add table inet wall
    add chain inet wall forward { type filter hook forward priority 0; policy drop; }'";

/// Gives a host an address that is not its Node's.
fn add_public_address(testbed: &Testbed, host: u8) -> Ipv4Addr {
    let address = Ipv4Addr::new(10, 77, 0, 200 + host);
    testbed.on_host(
        host.into(),
        &format!("ip address add {address}/32 dev eth0"),
    );
    address
}

/// Restricts the server to one CPU and 4,321 open files. Returns the number of each in a new pod.
fn limits_of_new_pod(testbed: &Testbed, name: &str) -> String {
    let pid = testbed.cluster.pid(0).unwrap();
    testbed.sh(&format!(
        "prlimit --pid {pid} --nofile=4321:
        cpu=$(grep -oP 'Cpus_allowed_list:\\s*\\K\\d+' /proc/self/status)
        for task in $(ls /proc/{pid}/task); do
            taskset -pc $cpu $task || [ ! -e /proc/$task ]
        done"
    ));
    web::apply(testbed, &[web::manifest(testbed, name, 0)]);
    Pod::running(testbed, name);
    testbed.sh(&format!("kubectl exec {name} -- sh -c 'nproc; ulimit -n'"))
}

#[test]
fn cluster_of_0_1_0_keeps_its_node_ports_firewall_and_limits_until_its_defaults_change() {
    let mut testbed = web::testbed(2, Topology::Link, &["prlimit", "taskset"]);
    testbed.create_data_dir_of_0_1_0(0);
    let public = [0, 1].map(|host| add_public_address(&testbed, host));
    testbed.on_host(1, FIREWALL);
    let firewall = |testbed: &Testbed| testbed.on_host(1, "nft list table inet wall");
    let closed = firewall(&testbed);

    // Another command opens the directory first, and the second node is new.
    testbed.cluster.down(0).unwrap();
    testbed.cluster.start_all(&[]).unwrap();

    assert_eq!(limits_of_new_pod(&testbed, "old"), "1\n4321\n");
    let port = Service::create(&testbed, "web", json!({ "type": "NodePort" })).node_port();
    for host in [0, 1] {
        let client = Client::node(&testbed, host);
        client.reach((testbed.cluster.addresses(host)[0], port));
        client.reach((Ipv4Addr::LOCALHOST, port));
        client.connect((public[host], port)).unwrap_err();
    }
    testbed.sh("kubectl wait --for=condition=FirewallBlocksPods node/node-1 --timeout=1m");
    assert_eq!(firewall(&testbed), closed);

    testbed.cluster.kill(1);
    testbed.cluster.kill(0);
    testbed.assert_node_refuses("--network=none", "pods are attached");
    testbed.cluster.start_all(&["--defaults=0.1.1"]).unwrap();

    for address in public {
        Client::outside(&testbed).reach((address, port));
    }
    let limits = limits_of_new_pod(&testbed, "new");
    assert!(!limits.contains("4321"), "{limits}");
}

#[test]
fn server_of_0_1_0_calls_a_webhook_without_the_proxy_for_its_pulls() {
    let testbed = Testbed::with(1, Topology::Link, &[]);
    testbed.create_data_dir_of_0_1_0(0);
    let (outside, _) = testbed.cluster.network.gateway(0);
    let [webhook, proxy] = [(); 2].map(|()| TcpListener::bind((outside, 0)).unwrap());
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": { "name": "quotas" },
        "webhooks": [{
            "name": "quotas.example.com",
            "clientConfig": { "url": format!("https://{}", webhook.local_addr().unwrap()) },
            "rules": [{
                "apiGroups": [""], "apiVersions": ["v1"],
                "operations": ["CREATE"], "resources": ["resourcequotas"],
            }],
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Ignore",
            "timeoutSeconds": 1,
        }],
    });

    for (flag, called) in [(None, &webhook), (Some("--proxy-webhooks"), &proxy)] {
        let mut command = testbed.cluster.network.command(0);
        command
            .args([env!("CARGO_BIN_EXE_luthier"), "server", "--disable-agent"])
            .arg(format!(
                "--bind-address={}",
                testbed.cluster.addresses(0)[0]
            ))
            .arg("--data-dir")
            .arg(testbed.cluster.data_dir(0))
            .args(flag)
            .env(
                "HTTPS_PROXY",
                format!("http://{}", proxy.local_addr().unwrap()),
            )
            .env_remove("NO_PROXY")
            .env_remove("no_proxy");
        let log = testbed.path().join("server.log");
        let _server = Daemon::start(command, &log, "administrator").unwrap();
        testbed.apply(&configuration.to_string());

        called.set_nonblocking(true).unwrap();
        eventually(&format!("the call arrives with {flag:?}"), || {
            testbed.sh("kubectl create quota any --dry-run=server");
            called.accept()
        });
    }
}

mod large {
    use super::*;

    #[test]
    fn pod_on_the_macvlan_plugin_passes_its_probe_only_while_it_is_healthy() {
        let mut testbed = web::testbed(1, Topology::Link, &["/usr/lib/cni/macvlan"]);
        let directory = testbed.path().join("cni");
        let range = json!({ "subnet": "10.77.0.0/24", "rangeStart": "10.77.0.200" });
        let macvlan = json!({
            "type": "macvlan",
            "master": "eth0",
            "ipam": { "type": "host-local", "dataDir": directory, "ranges": [[range]] },
        });
        let list = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [macvlan] });
        testbed.file("cni/10-pods.conflist", list.to_string());
        let flags = [
            "--network=cni",
            &format!("--cni-conf-dir={}", directory.display()),
            &format!("--cni-bin-dir={DEBIAN_PLUGINS}"),
        ];
        testbed.cluster.start_all(&flags).unwrap();
        let mut manifest = web::manifest(&testbed, "web", 0);
        manifest["spec"]["containers"][0]["readinessProbe"] = json!({
            "httpGet": { "port": 80, "path": "/large" }, "periodSeconds": 1, "failureThreshold": 1,
        });

        web::apply(&testbed, &[manifest]);

        let pod = Pod::running(&testbed, "web");
        Client::node(&testbed, 0).connect(pod.http()).unwrap_err();
        testbed.sh("kubectl exec web -- rm /www/large");
        testbed.sh("kubectl wait --for=condition=Ready=false pod/web --timeout=1m");
    }

    #[test]
    fn load_balancer_takes_the_health_port_and_gives_it_back() {
        // The userspace proxy has to listen on the port itself.
        for network in ["--network=ptp", "--network=none"] {
            let mut testbed = web::testbed(1, Topology::Link, &[]);
            testbed.cluster.start_all(&[network]).unwrap();
            let target = (testbed.cluster.addresses(0)[0], HEALTH_PORT);
            let await_page = |path: &str, part: &str| {
                eventually(&format!("{path} is served with {network}"), || {
                    let stream = Client::outside(&testbed).connect(target);
                    let page = stream.and_then(|stream| get(stream, path));
                    check(format!("{page:?}"), |page| page.contains(part))
                });
            };
            await_page("/healthz", "lastUpdated");
            web::apply(&testbed, &[web::manifest(&testbed, "web", 0)]);

            let ports = json!([{ "port": HEALTH_PORT, "targetPort": 80 }]);
            Service::create(
                &testbed,
                "web",
                json!({ "type": "LoadBalancer", "ports": ports }),
            );
            await_page("/large", "xxxx");

            testbed.sh("kubectl delete service web");
            await_page("/healthz", "lastUpdated");
        }
    }
}
