//! Machines whose address or hostname changes.

use super::{Machines, PAGE};
use crate::wait::{check, eventually};
use luthier_lab::Topology;
use std::net::Ipv4Addr;

const INTERNAL_IP: &str = r#"{.status.addresses[?(@.type=="InternalIP")].address}"#;
/// A VPN that takes all traffic to the Internet, as OpenVPN does.
const START_VPN: &str = "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up
    ip address add 10.8.0.2/24 dev vpn0
    ip route add 0.0.0.0/1 via 10.8.0.1; ip route add 128.0.0.0/1 via 10.8.0.1";

impl Machines {
    fn field(&self, object: &str, path: &str) -> String {
        self.kubectl(&format!("get {object} -o jsonpath='{path}'"))
    }

    #[track_caller]
    fn await_field(&self, object: &str, path: &str, expected: &str) {
        eventually(&format!("{object} has {expected} in {path}"), || {
            check(self.field(object, path), |text| text.trim() == expected)
        });
    }

    /// Waits until a script on the switch, outside the nodes, prints `expected`.
    #[track_caller]
    fn await_from_outside(&self, script: &str, expected: &str) {
        eventually(script, || {
            let output = self.sh(&format!("{script} 2>&1 || true"));
            check(output, |text| text.trim() == expected)
        });
    }

    #[track_caller]
    fn await_log(&self, host: usize, expected: &str) {
        eventually(&format!("host {host} logs `{expected}`"), || {
            check(self.cluster.log(host), |log| log.contains(expected))
        });
    }

    /// Waits until a host's Node and its pods have `address`, and the application works.
    #[track_caller]
    fn assert_node_works_at(&self, host: usize, address: Ipv4Addr) {
        let (address, client) = (address.to_string(), format!("pod/client-{host}"));
        self.await_field(&format!("node/node-{host}"), INTERNAL_IP, &address);
        self.await_field(&client, "{.status.hostIP}", &address);
        self.assert_application_works();
        self.kubectl(&format!("logs {client}"));
    }

    fn container_ids(&self) -> String {
        self.field(
            "pods",
            "{.items[*].status.containerStatuses[*].containerID}",
        )
    }
}

#[test]
fn single_server_serves_its_pods_at_a_new_address_and_offline() {
    let mut machines = Machines::new(1, Topology::Link, &["curl"]);
    machines.start_all();
    machines.deploy();
    machines.kubectl(
        "expose deployment web --name outer --type LoadBalancer --port 8080 --target-port 80",
    );
    let node_port = machines.field("service/outer", "{.spec.ports[0].nodePort}");
    let invite = "luthier member add --data-dir node-0";
    machines.on_host(0, invite);
    let containers = machines.container_ids();

    let assert_reachable = |machines: &Machines| {
        let address = machines.cluster.network.ipv4(0);
        machines.assert_node_works_at(0, address);
        machines.await_log(0, &format!(" to {address}"));
        let endpoints = "{.subsets[*].addresses[*].ip}";
        machines.await_field("endpoints/kubernetes", endpoints, &address.to_string());
        let ready = format!("kubectl --server https://{address}:6443 get --raw /readyz");
        machines.await_from_outside(&ready, "ok");
        for port in [node_port.trim(), "8080"] {
            let fetch = format!("curl -s --noproxy '*' -m 3 http://{address}:{port}");
            machines.await_from_outside(&fetch, PAGE);
        }
        let members = "configmaps -n kube-system -l luthier.dev/master";
        machines.await_field(
            members,
            "{.items[*].data.address}",
            &format!("{address}:2380"),
        );
        let invitation = machines.on_host(0, invite);
        assert!(
            invitation.contains(&format!("https://{address}:6443")),
            "{invitation}"
        );
    };

    machines.cluster.network.renumber(0).unwrap();
    assert_reachable(&machines);

    machines.cluster.network.remove_ipv4(0).unwrap();
    machines.assert_node_works_at(0, Ipv4Addr::LOCALHOST);

    // It starts offline, and later joins a network with a smaller MTU.
    machines.cluster.kill(0);
    machines.cluster.start_with_defaults(0, &[]).unwrap();
    machines.assert_node_works_at(0, Ipv4Addr::LOCALHOST);
    machines.on_host(0, "ip link set eth0 mtu 1400");
    machines.cluster.network.renumber(0).unwrap();
    assert_reachable(&machines);
    assert_eq!(machines.container_ids(), containers);

    machines.await_log(0, "new pods get the MTU 1350");
    machines.kubectl("run mtu --image=busybox --restart=Never -- cat /sys/class/net/eth0/mtu");
    machines.await_field("pod/mtu", "{.status.phase}", "Succeeded");
    assert_eq!(machines.kubectl("logs mtu").trim(), "1350");
}

#[test]
fn agent_follows_its_link_and_registers_neither_loopback_nor_a_vpn() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    for host in [0, 1] {
        machines.on_host(host, "ip route delete default");
    }
    machines.start_all();
    machines.deploy();
    for host in [0, 1] {
        machines.assert_node_works_at(host, machines.cluster.network.ipv4(host));
    }
    let containers = machines.container_ids();

    machines.cluster.network.remove_ipv4(1).unwrap();
    machines.await_log(1, "has lost the node's address");
    machines.cluster.network.renumber(1).unwrap();
    machines.assert_node_works_at(1, machines.cluster.network.ipv4(1));

    machines.on_host(1, START_VPN);
    machines.cluster.network.renumber(1).unwrap();
    machines.assert_node_works_at(1, machines.cluster.network.ipv4(1));

    let log = machines.cluster.log(1);
    assert!(
        !log.contains("127.0.0.1") && !log.contains("10.8.0.2"),
        "{log}"
    );
    assert_eq!(machines.container_ids(), containers);
}

#[test]
fn agent_reports_a_given_address_that_is_gone_and_refuses_loopback() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    machines.cluster.start_with_defaults(0, &[]).unwrap();
    let refusal = machines
        .cluster
        .start_with_defaults(1, &["--node-ip=127.0.0.1"]);
    let refusal = refusal.unwrap_err().to_string();
    assert!(
        refusal.contains("cannot reach the loopback address"),
        "{refusal}"
    );

    let given = machines.cluster.network.ipv4(1);
    let flag = format!("--node-ip={given}");
    machines.cluster.start_with_defaults(1, &[&flag]).unwrap();
    let ready = r#"{.status.conditions[?(@.type=="Ready")].status}"#;
    let fault = r#"{.status.conditions[?(@.type=="AddressUnavailable")].message}"#;
    machines.await_field("node/node-1", ready, "True");

    machines.cluster.network.renumber(1).unwrap();
    machines.await_field("node/node-1", ready, "False");
    let message = machines.field("node/node-1", fault);
    assert!(
        message.contains(&format!("--node-ip {given} is no longer")),
        "{message}"
    );

    machines.on_host(1, &format!("ip address add {given}/24 dev eth0"));
    machines.await_field("node/node-1", ready, "True");
    assert_eq!(machines.field("node/node-1", fault).trim(), "");
}

#[test]
fn node_keeps_its_name_under_a_new_hostname_unless_it_is_given_another() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    machines.start_all();
    let restart = |machines: &mut Machines, host: usize, flags: &[&str]| {
        machines.cluster.kill(host);
        let hostname = format!("renamed-{host}");
        let started = machines
            .cluster
            .start_on_machine_named(host, &hostname, flags);
        started.unwrap();
    };
    let names = |machines: &Machines| machines.field("nodes", "{.items[*].metadata.name}");

    // The second round has the data directories of a release that kept no record.
    for has_record in [true, false] {
        for host in [0, 1] {
            if !has_record {
                std::fs::remove_file(machines.cluster.data_dir(host).join("node-name")).unwrap();
            }
            restart(&mut machines, host, &[]);
            machines.await_log(host, &format!("the node keeps the name node-{host}"));
        }
        assert_eq!(names(&machines).trim(), "node-0 node-1");
    }

    for host in [0, 1] {
        restart(&mut machines, host, &[&format!("--node-name=other-{host}")]);
        machines.await_log(host, &format!("kubectl delete node node-{host}"));
    }
    assert_eq!(names(&machines).trim(), "node-0 node-1 other-0 other-1");
}

mod large {
    use super::*;
    use luthier_lab::Daemon;

    #[test]
    fn one_of_three_servers_logs_the_command_that_completes_its_move() {
        let mut machines = Machines::new(3, Topology::Link, &[]);
        machines.cluster.start_with_defaults(0, &[]).unwrap();
        let invitation = machines.on_host(0, "luthier member add --data-dir node-0");
        let flags = invitation.split_once("luthier server").unwrap().1;
        let _servers = [1, 2].map(|host| {
            let mut command = machines.cluster.network.command(host);
            command.args([env!("CARGO_BIN_EXE_luthier"), "server", "--disable-agent"]);
            command.args(flags.split_whitespace());
            command
                .arg("--data-dir")
                .arg(machines.cluster.data_dir(host));
            let log = machines.path().join(format!("node-{host}.log"));
            Daemon::start(command, &log, "administrator").unwrap()
        });
        let members = "configmaps -n kube-system -l luthier.dev/master";
        machines.await_field(members, "{.items[*].data.votes}", "true true true");

        machines.cluster.network.remove_ipv4(2).unwrap();
        machines.await_log(2, "no leader is elected");
        machines.cluster.network.renumber(2).unwrap();
        let moved = machines.cluster.network.ipv4(2);
        machines.await_log(2, &format!(" to {moved}"));
        let remedy = eventually("the server logs the remedy", || {
            let log = machines.cluster.log(2);
            let mut quoted = log.split('`');
            let remedy = quoted.find(|text| text.starts_with("luthier member update"));
            remedy.map(str::to_owned).ok_or_else(|| log.clone())
        });
        machines.on_host(0, &remedy);

        let all = [0, 1, 2].map(|host| machines.cluster.network.ipv4(host).to_string());
        let endpoints = "{.subsets[*].addresses[*].ip}";
        machines.await_field("endpoints/kubernetes", endpoints, &all.join(" "));
        let ready = format!("kubectl --server https://{moved}:6443 get --raw /readyz");
        machines.await_from_outside(&ready, "ok");
        let log = machines.cluster.log(2);
        assert!(!log.contains("serves its own pods"), "{log}");
    }
}
