//! Machines with a firewall that denies by default, or with a kernel that cannot load a table.

use super::{Machines, PAGE};
use crate::wait::{WAIT_TIMEOUT, check, eventually};
use luthier_lab::{Families, Runtime, Topology, dockerd::Dockerd, require};
use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

/// Debian's package, unpacked among the tools.
const UFW: &str = "ufw/usr/sbin/ufw";
/// The time after which a connection counts as dropped.
const DROP_WAIT: Duration = Duration::from_millis(500);
const KUBELET_PORT: u16 = 10250;

const NATIVE_FIREWALL: &str = "nft -f - <<END
    table inet wall {
        chain input {
            type filter hook input priority 0; policy drop
            ct state established,related accept
            iif lo accept
            icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        }
        chain forward {
            type filter hook forward priority 0
            reject
        }
    }
END";

const DENY_INGRESS: &str = "kubectl create -f - <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: deny }
spec: { podSelector: { matchLabels: { app: web } }, policyTypes: [Ingress] }
END";

impl Machines {
    /// Lists the rules of nftables and of iptables-legacy, without counters.
    fn firewall(&self, host: usize) -> String {
        let script = "nft -s list ruleset 2>/dev/null
            for family in ip ip6; do
                if grep -q filter /proc/net/${family}_tables_names; then
                    ${family}tables-legacy -w -S
                fi
            done";
        self.on_host(host, script)
    }

    /// Gives a host a copy of ufw with its default configuration, and a backend of iptables.
    fn install_ufw(&self, host: usize, backend: &str) {
        let program = require::program(UFW);
        let package = program.ancestors().nth(3).unwrap().display();
        self.sh(&format!(
            "cp -a {package} ufw-{host}; cd ufw-{host}
            cp usr/share/ufw/*.rules usr/share/ufw/ufw.conf etc/ufw
            cp -a /etc/alternatives .
            for name in iptables ip6tables; do
                for verb in '' -restore -save; do
                    ln -sf /usr/sbin/$name-{backend}$verb alternatives/$name$verb
                done
            done"
        ));
    }

    /// Runs a host's ufw. It calls /usr/sbin/iptables, whose backend /etc/alternatives selects.
    fn ufw(&self, host: usize, arguments: &str) {
        let script = format!(
            "root=$PWD/ufw-{host}; export PYTHONPATH=$root/usr/lib/python3/dist-packages
            unshare --mount sh -ec \"mount --bind $root/alternatives /etc/alternatives
                /usr/bin/python3 $root/usr/sbin/ufw --rootdir=$root --datadir=$root {arguments}\""
        );
        self.on_host(host, &script);
    }

    /// Waits until a machine outside the cluster gets the page at a node port of each address.
    #[track_caller]
    fn assert_node_ports_work(&self, addresses: &[IpAddr]) {
        let spec = r#"{"spec":{"type":"NodePort","ipFamilyPolicy":"PreferDualStack"}}"#;
        let port = self.kubectl(&format!(
            "patch service web -p '{spec}' -o jsonpath={{.spec.ports[0].nodePort}}"
        ));
        for address in addresses {
            let target = SocketAddr::new(*address, port.parse().unwrap());
            eventually(&format!("{target} serves the page"), || {
                let page = self.sh(&format!(
                    "curl -sS --noproxy '*' -gm 3 'http://{target}' 2>&1 || true"
                ));
                check(page, |page| page == PAGE)
            });
        }
    }

    fn condition_message(&self, kind: &str) -> String {
        self.kubectl(&format!(
            r#"get node node-0 -o 'jsonpath={{.status.conditions[?(@.type=="{kind}")].message}}'"#
        ))
    }
}

/// Connects from the test's own namespace, which is that of a machine outside the cluster.
fn is_open(address: IpAddr, port: u16) -> bool {
    TcpStream::connect_timeout(&(address, port).into(), DROP_WAIT).is_ok()
}

#[test]
fn node_of_0_1_0_on_docker_lets_pods_through_forward_until_down() {
    require::runtime(Runtime::Docker);
    let mut machines = Machines::new(1, Topology::Link, &["curl"]);
    let namespace = machines.cluster.network.path(0);
    let mirror = machines.cluster.registry.address();
    machines.on_host(0, "echo 0 >/proc/sys/net/ipv4/ip_forward");
    let dockerd = Dockerd::start(&machines.path().join("docker"), namespace, mirror).unwrap();
    let before = machines.on_host(0, "iptables -S FORWARD");
    assert!(before.contains("-P FORWARD DROP"), "{before}");
    machines.create_data_dir_of_0_1_0(0);

    let flags = dockerd.flags();
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    machines.cluster.start_with_defaults(0, &flags).unwrap();
    machines.kubectl("wait --for=create serviceaccount/default --timeout=2m");
    machines.deploy();

    machines.assert_node_ports_work(&[machines.cluster.network.ipv4(0).into()]);
    machines.on_host(
        0,
        "iptables -S FORWARD | grep -e '-i l.*--comment.*luthier-'",
    );
    machines.cluster.down(0).unwrap();
    assert_eq!(machines.on_host(0, "iptables -S FORWARD"), before);
}

#[test]
fn application_works_beside_dockerd_whose_firewall_is_as_it_was_after_down() {
    require::runtime(Runtime::Docker);
    let mut machines = Machines::new(1, Topology::Link, &["curl"]);
    let namespace = machines.cluster.network.path(0);
    let mirror = machines.cluster.registry.address();
    // Docker sets the policy only if it is the one to enable forwarding.
    machines.on_host(0, "echo 0 >/proc/sys/net/ipv4/ip_forward");
    let directory = machines.path().join("docker");
    let _dockerd = Dockerd::start_with_bridge(&directory, namespace, mirror).unwrap();
    let forward = machines.on_host(0, "iptables -S FORWARD");
    assert!(
        forward.contains("-P FORWARD DROP") && forward.contains("docker0"),
        "{forward}"
    );
    let before = machines.firewall(0);

    machines.start_all();
    machines.deploy();

    machines.assert_application_works();
    machines.assert_node_ports_work(&[machines.cluster.network.ipv4(0).into()]);
    machines.on_host(0, DENY_INGRESS);
    eventually("the NetworkPolicy holds", || {
        let output = machines.in_client(0, "timeout 1 wget -qO- http://web || echo denied");
        check(output, |output| output.contains("denied"))
    });
    machines.cluster.down(0).unwrap();
    assert_eq!(machines.firewall(0), before);
}

#[test]
fn application_works_behind_ufw_with_either_backend_and_after_a_reload() {
    let programs = [UFW, "curl", "iptables-legacy", "/usr/bin/python3"];
    let mut machines = Machines::new(2, Topology::Routed, &programs);
    let addresses = [0, 1].map(|host| IpAddr::from(machines.cluster.network.ipv4(host)));
    machines.install_ufw(0, "nft");
    machines.install_ufw(1, "legacy");
    // An administrator admits a machine that is to join.
    machines.ufw(
        0,
        &format!("allow from {} to any port 6443 proto tcp", addresses[1]),
    );
    let before = [0, 1].map(|host| {
        // With this setting a reload deletes every chain, and not only those of ufw.
        let setting = "s/^MANAGE_BUILTINS=no/MANAGE_BUILTINS=yes/";
        machines.sh(&format!("sed -i {setting} ufw-{host}/etc/default/ufw"));
        machines.ufw(host, "--force enable");
        // ufw's own rules after the first start differ from those after a reload.
        machines.ufw(host, "reload");
        machines.firewall(host)
    });

    machines.start_all();
    machines.deploy();
    let wait_for_kubelet = |machines: &Machines| {
        eventually("the server reaches the agent's kubelet", || {
            check(machines.in_client(1, "echo reached"), |text| {
                text == "reached\n"
            })
        })
    };

    wait_for_kubelet(&machines);
    machines.assert_application_works();
    machines.assert_node_ports_work(&addresses);
    assert!(!is_open(addresses[0], 6443) && !is_open(addresses[1], KUBELET_PORT));

    for host in [0, 1] {
        machines.ufw(host, "reload");
    }
    wait_for_kubelet(&machines);
    machines.assert_application_works();

    for host in [1, 0] {
        machines.cluster.down(host).unwrap();
        assert_eq!(machines.firewall(host), before[host]);
    }
}

#[test]
fn both_ip_families_pass_a_native_firewall_that_starts_later() {
    let mut machines = Machines::new(2, Topology::Link, &["curl"]);
    machines.cluster.set_families(Families::Dual).unwrap();
    let ranges = [
        "--cluster-cidr=10.42.0.0/16,fd42::/56",
        "--service-cidr=10.43.0.0/16,fd43::/112",
    ];
    machines.cluster.start_all(&ranges).unwrap();
    machines.kubectl("run web --image=busybox --labels=app=web -- sh -c 'printf Welcome >/tmp/index.html; exec httpd -fh /tmp'");
    machines.kubectl("expose pod web --port 80");
    machines.kubectl("wait --for=condition=Ready pod/web --timeout=2m");

    for host in [0, 1] {
        machines.on_host(host, NATIVE_FIREWALL);
    }

    let addresses = [0, 1].map(|host| machines.cluster.addresses(host));
    machines.assert_node_ports_work(&addresses.concat());
    assert!(!is_open(addresses[1][1], KUBELET_PORT));
}

#[test]
fn port_of_a_host_network_pod_is_opened_and_that_of_a_forged_slice_is_not() {
    let mut machines = Machines::new(1, Topology::Link, &[]);
    machines.on_host(0, NATIVE_FIREWALL);
    machines.start_all();
    let address = machines.cluster.network.ipv4(0);
    let forged = format!(
        "kubectl create -f - <<END
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: forged
  labels:
    endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io
addressType: IPv4
endpoints:
- addresses: [{address}]
ports:
- port: 19022
END"
    );
    machines.on_host(0, &forged);

    let on_host = r#"--overrides='{"spec":{"hostNetwork":true}}'"#;
    machines.kubectl(&format!(
        "run exporter --image=busybox {on_host} -- sleep 600"
    ));
    machines.kubectl("expose pod exporter --port 80 --target-port 19100");

    let rules = || machines.on_host(0, "nft list table inet wall");
    eventually("the pod's port is open", || {
        check(rules(), |rules| rules.contains("dport 19100"))
    });
    assert!(!rules().contains("dport 19022"));

    // Of all translated connections, members get only those to the cluster DNS.
    let rules = rules();
    let mut translated = rules
        .lines()
        .filter(|rule| rule.contains("dnat") && rule.contains("-members"));
    assert!(
        translated.all(|rule| rule.contains("ct original")),
        "{rules}"
    );
}

#[test]
fn external_ip_at_the_port_of_the_api_or_the_store_gets_an_event_and_no_traffic() {
    let mut machines = Machines::new(1, Topology::Link, &[]);
    machines
        .cluster
        .start_all(&["--cluster-init", "--peer-port=7000"])
        .unwrap();
    let address = machines.cluster.addresses(0)[0];
    eventually("the store's address is published", || {
        let slice = machines.on_host(0, "kubectl get endpointslice kubernetes -o yaml");
        check(slice, |slice| slice.contains(&format!("{address}:7000")))
    });

    for port in [6443, 7000] {
        machines.kubectl(&format!("create service clusterip s{port} --tcp {port}"));
        let patch = format!(r#"{{"spec":{{"externalIPs":["{address}"]}}}}"#);
        machines.kubectl(&format!("patch service s{port} -p '{patch}'"));

        eventually("the Service has the event", || {
            let events = "kubectl get events --field-selector reason=ReservedAddress";
            check(machines.on_host(0, events), |all| {
                all.contains(&format!("service/s{port}"))
            })
        });
        TcpStream::connect_timeout(&(address, port).into(), WAIT_TIMEOUT).unwrap();
    }
}

#[test]
fn closed_firewall_is_a_condition_while_its_rules_are_disabled() {
    let mut machines = Machines::new(1, Topology::Link, &[]);
    machines.on_host(0, NATIVE_FIREWALL);
    let list = "nft list table inet wall";
    let before = machines.on_host(0, list);

    machines
        .cluster
        .start_with_defaults(0, &["--disable-firewall-rules"])
        .unwrap();

    eventually("the Node names the firewall and the remedy", || {
        check(
            machines.condition_message("FirewallBlocksPods"),
            |message| {
                message.contains("inet wall")
                    && message.contains("without --disable-firewall-rules")
            },
        )
    });
    assert_eq!(machines.on_host(0, list), before);
    machines.on_host(0, "nft delete table inet wall");
    eventually("the condition is removed", || {
        check(
            machines.condition_message("FirewallBlocksPods"),
            str::is_empty,
        )
    });
}

/// An `nft` that rejects `fib` in the family inet while the file `broken` exists, as a kernel
/// without `NFT_FIB_INET` does.
const NFT_WITHOUT_FIB: &str = r#"#!/bin/bash
script=$(cat)
if [[ -e ${0%/*}/broken && $script == *"table inet"*"fib "* ]]; then
    echo "Error: Could not process rule: No such file or directory" >&2
    exit 1
fi
PATH=/usr/sbin:/sbin:/usr/bin exec nft "$@" <<<"$script"
"#;

#[test]
fn node_is_not_ready_until_its_services_can_be_loaded() {
    let machines = Machines::new(1, Topology::Link, &[]);
    machines.file("kernel/nft", NFT_WITHOUT_FIB);
    machines.sh("chmod +x kernel/nft; touch kernel/broken");
    let mut server = machines.cluster.network.command(0);
    let path = format!("PATH={}/kernel:/usr/bin:/bin", machines.path().display());
    server.args([
        "env",
        &path,
        env!("CARGO_BIN_EXE_luthier"),
        "server",
        "--node-name=node-0",
    ]);
    server.arg("--data-dir").arg(machines.cluster.data_dir(0));
    let log = machines.path().join("server.log");

    let _server = luthier_lab::Daemon::start(server, &log, "Services cannot be loaded").unwrap();

    machines.kubectl("wait --for=create node/node-0 --timeout=2m");
    for kind in ["Ready", "DataplaneUnavailable"] {
        eventually(&format!("the condition {kind} has the remedy"), || {
            check(machines.condition_message(kind), |message| {
                message.contains("nft_fib_inet")
            })
        });
    }
    machines.sh("rm kernel/broken");
    machines.kubectl("wait --for=condition=Ready node/node-0 --timeout=2m");
    eventually("the condition is removed", || {
        check(
            machines.condition_message("DataplaneUnavailable"),
            str::is_empty,
        )
    });
}
