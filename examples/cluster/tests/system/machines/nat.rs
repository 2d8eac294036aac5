//! Agents behind NAT, which the servers reach through tunnels.

use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Network, Topology, manual::block};

/// No route leads from the server to a pod, so that only a tunnel can.
const SERVER_WITHOUT_NODE: [&str; 2] = ["--disable-agent", "--flannel-backend=none"];
const PODS: &str = "/api/v1/namespaces/default/pods";

/// Starts a server without a node, and on each other host an agent with the pods `web-N` and, on
/// the host's network, `host-N`. Each serves its own name over HTTP.
fn start(hosts: usize, programs: &[&str]) -> Testbed {
    let mut testbed = Testbed::with(hosts, Topology::NatWithEqualAddresses, programs);
    testbed.cluster.start(0, &SERVER_WITHOUT_NODE).unwrap();
    for host in 1..hosts {
        testbed.cluster.start(host, &[]).unwrap();
        for (kind, is_on_host) in [("web", false), ("host", true)] {
            let name = format!("{kind}-{host}");
            testbed.apply(&format!(
                "apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: node-{host}
  hostNetwork: {is_on_host}
  terminationGracePeriodSeconds: 0
  containers:
  - name: httpd
    image: busybox
    command: [sh, -c, 'echo {name} | tee /tmp/index.html; exec httpd -f -p 8080 -h /tmp']
    ports: [{{containerPort: 8080}}]
    readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 1}}"
            ));
        }
    }
    testbed.sh("kubectl wait --for=condition=Ready pods --all --timeout=2m");
    testbed
}

/// Waits until a script prints `expected`.
#[track_caller]
fn await_output(testbed: &Testbed, script: &str, expected: &str) {
    eventually(script, || {
        let output = testbed.sh(&format!("{script} 2>&1 || true"));
        check(output, |text| text.trim() == expected)
    });
}

#[test]
fn server_without_a_node_reaches_two_agents_that_have_the_same_private_address() {
    let testbed = start(3, &[]);

    for host in 1..3 {
        let web = format!("web-{host}");
        let on_host = format!("host-{host}");
        let node = format!("/api/v1/nodes/node-{host}");
        testbed.sh(&format!("kubectl expose pod {web} --port 8080"));
        let service = format!("/api/v1/namespaces/default/services/{web}:8080");
        for (command, expected) in [
            (format!("logs {web}"), &*web),
            (format!("exec {on_host} -- cat /tmp/index.html"), &*on_host),
            (format!("get --raw {PODS}/{web}/proxy/"), &*web),
            (format!("get --raw {PODS}/{on_host}/proxy/"), &*on_host),
            (format!("get --raw {service}/proxy/"), &*web),
            (format!("get --raw {node}:8080/proxy/"), &*on_host),
            (format!("get --raw {node}/proxy/livez"), "ok"),
        ] {
            await_output(&testbed, &format!("kubectl {command}"), expected);
        }
    }
    await_output(&testbed, "kubectl top nodes --no-headers | grep -c Mi", "2");

    let forwarded = testbed.sh(
        "kubectl port-forward --address $IP web-2 28080:8080 >forward 2>&1 & pid=$!
        trap 'kill $pid' EXIT
        until grep -qs Forwarding forward; do sleep 0.1; done
        busybox wget -Y off -qO- http://$IP:28080/",
    );
    assert_eq!(forwarded, "web-2\n");
    let echoed = testbed.sh("head -c 3000000 /dev/zero | kubectl exec -i web-1 -- cat | wc -c");
    assert_eq!(echoed.trim(), "3000000");

    // The proxy's health port is the machine's, and no pod's.
    let error = testbed.fails("kubectl get --raw /api/v1/nodes/node-1:10256/proxy/healthz");
    assert!(error.contains("none of the node's pods"), "{error}");
}

#[test]
fn machines_port_is_proxied_although_the_tunnel_comes_from_another_address() {
    let mut testbed = Testbed::with(2, Topology::Link, &[]);
    let second = Network::address(200);
    testbed.on_host(1, &format!("ip address add {second}/32 dev eth0"));
    testbed.cluster.start_with_defaults(0, &[]).unwrap();

    let node_ip = format!("--node-ip={second}");
    let kubectl = format!("kubectl --server https://{}:6443", Network::address(0));
    let path = "/api/v1/nodes/node-1:10256/proxy/livez";
    let probe = format!("{kubectl} get --raw {path} | grep -c lastUpdated");
    for flags in [&[&*node_ip][..], &[&*node_ip, "--disable-tunnels"][..]] {
        testbed.cluster.kill(1);
        testbed.cluster.start_with_defaults(1, flags).unwrap();
        await_output(&testbed, &probe, "1");
    }

    // The tunnel also finds a kubelet that does not listen on loopback.
    testbed.cluster.kill(1);
    let flags = [&*node_ip, "--bind-node-ip"];
    testbed.cluster.start_with_defaults(1, &flags).unwrap();
    testbed.on_host(0, &format!("ip route add unreachable {second}"));
    let probe = format!("{kubectl} get --raw /api/v1/nodes/node-1/proxy/livez");
    await_output(&testbed, &probe, "ok");
}

#[test]
fn external_addresses_are_advertised_listed_and_certified() {
    let mut testbed = Testbed::with(2, Topology::Nat, &[]);
    let [server, agent] = [0, 1].map(|host| testbed.cluster.network.public_ipv4(host).to_string());
    testbed.on_host(0, "ip address add 10.99.0.1/32 dev eth0");
    let command = block("nat-server").text.replace("203.0.113.10", &server);
    let mut flags = Vec::from_iter(command.split_whitespace().skip(2));
    flags.extend(["--node-ip=10.99.0.1", "--network=none"]);
    testbed.cluster.start_with_defaults(0, &flags).unwrap();

    // Without a tunnel, as an agent of an earlier release, it needs a forwarded port.
    let network = &testbed.cluster.network;
    network.forward_port(1, "tcp", 10250).unwrap();
    let external = format!("--node-external-ip={agent}");
    let flags = [&*external, "--disable-tunnels", "--network=none"];
    testbed.cluster.start_with_defaults(1, &flags).unwrap();

    let kubectl = format!("kubectl --server https://{server}:6443");
    let endpoints = "get endpoints kubernetes -o jsonpath='{.subsets[*].addresses[*].ip}'";
    assert_eq!(testbed.sh(&format!("{kubectl} {endpoints}")), server);
    let listed =
        r#"get nodes -o jsonpath='{.items[*].status.addresses[?(@.type=="ExternalIP")].address}'"#;
    let both = format!("{server} {agent}");
    await_output(&testbed, &format!("{kubectl} {listed}"), &both);
    let probe = format!("{kubectl} get --raw /api/v1/nodes/node-1/proxy/livez");
    await_output(&testbed, &probe, "ok");
}

mod large {
    use super::*;
    use crate::wait::within;
    use std::time::Duration;

    const MAX_RECOVERY_TIME: Duration = Duration::from_secs(30);

    /// Waits until the server of `kubectl` reaches the kubelet and a pod of host 1.
    #[track_caller]
    fn assert_reached_in_time(testbed: &Testbed, kubectl: &str, after: &str) {
        let script = format!(
            "(timeout 5 {kubectl} logs web-1 && timeout 5 {kubectl} get --raw {PODS}/web-1/proxy/) \
             2>&1 || true"
        );
        within(MAX_RECOVERY_TIME, after, || {
            check(testbed.sh(&script), |text| text == "web-1\nweb-1\n")
        });
    }

    #[test]
    fn tunnels_return_within_30_s_and_a_lasting_failure_is_in_the_status() {
        let mut testbed = start(2, &["conntrack"]);
        assert_reached_in_time(&testbed, "kubectl", "the start");

        // Open connections would otherwise get their old ports again.
        testbed.cluster.network.randomize_ports(1).unwrap();
        testbed.cluster.network.forget_mappings(1).unwrap();
        assert_reached_in_time(&testbed, "kubectl", "the loss of NAT's mappings");

        testbed.cluster.kill(1);
        testbed.cluster.start_with_defaults(1, &[]).unwrap();
        assert_reached_in_time(&testbed, "kubectl", "the agent's restart");
        testbed.cluster.network.renumber(1).unwrap();
        assert_reached_in_time(&testbed, "kubectl", "a change of address");

        testbed.cluster.kill(0);
        testbed.cluster.start(0, &SERVER_WITHOUT_NODE).unwrap();
        assert_reached_in_time(&testbed, "kubectl", "the server's restart");

        let address = testbed.cluster.network.switch().to_string();
        let invitation = testbed.sh("luthier member add -d node-0 | grep -o -e '--server.*'");
        let mut args = vec!["server", "--disable-agent", "--data-dir", "second"];
        args.extend(["--node-name", "second", "--node-ip", &address]);
        args.extend(invitation.split_whitespace());
        let _second = testbed.run("second", &args, "the administrator's kubeconfig");
        let second = "kubectl --kubeconfig second/kubeconfig";
        assert_reached_in_time(&testbed, second, "a second server has joined");

        testbed.on_host(
            1,
            &format!(
                "nft 'table ip cut {{ chain out {{ type filter hook output priority 0;
                    ip daddr {address} tcp dport 6443 reject with tcp reset; }}; }}'"
            ),
        );
        let count = "luthier status | grep -c 'TunnelUnavailable: node-1'";
        await_output(&testbed, count, "1");
        testbed.on_host(1, "nft delete table ip cut");
        assert_reached_in_time(&testbed, second, "the firewall's removal");
        await_output(&testbed, count, "0");
    }
}
