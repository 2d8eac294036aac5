//! Links that check addresses, as those of clouds do, and machines with several addresses.

use super::{Machines, PAGE};
use crate::wait::{check, eventually};
use luthier_lab::Topology;
use std::{
    io::{self, Read, Write},
    net::TcpStream,
    time::Duration,
};

const VPN_ADDRESS: &str = "100.64.0.1";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Machines {
    /// Adds a rule for the frames that pass between the hosts.
    fn add_link_rule(&self, rule: &str) {
        let script = format!(
            "nft 'add table bridge link
            add chain bridge link forward {{ type filter hook forward priority 0; }}
            add rule bridge link forward {rule}'"
        );
        self.on_host(self.hosts(), &script);
    }

    fn client_address(&self, host: usize) -> String {
        let address = self.kubectl(&format!(
            "get pod client-{host} -o jsonpath={{.status.podIP}}"
        ));
        address.trim().to_owned()
    }

    /// Waits until each of two hosts routes the other's pods through an interface of this name.
    #[track_caller]
    fn wait_for_routes_through(&self, interface: &str) {
        for host in 0..2 {
            let lookup = format!("ip route get {}", self.client_address(1 - host));
            eventually(&format!("node-{host} routes through {interface}"), || {
                let route = self.on_host(host, &lookup);
                check(route, |route| route.contains(&format!(" dev {interface}")))
            });
        }
    }

    /// Waits until a node has published that it probes, which follows its first routes.
    fn wait_for_overlay(&self, host: usize) {
        let annotation = r"{.metadata.annotations.luthier\.dev/link-probes}";
        self.kubectl(&format!(
            "wait node/node-{host} --for='jsonpath={annotation}=true' --timeout=2m"
        ));
    }
}

/// Requests the page from the switch, which is outside the cluster.
fn get(address: &str, port: u16) -> io::Result<String> {
    let server = format!("{address}:{port}").parse().unwrap();
    let mut stream = TcpStream::connect_timeout(&server, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[track_caller]
fn wait_for_page(address: &str, port: u16) {
    eventually(&format!("{address}:{port} serves the page"), || {
        let response = get(address, port).map_err(|error| error.to_string())?;
        check(response, |response| response.contains(PAGE))
    });
}

#[test]
fn application_works_on_a_link_that_drops_foreign_source_addresses() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    machines.add_link_rule("ip saddr != 10.77.0.0/24 drop");

    machines.start_all();
    machines.deploy();

    machines.assert_application_works();
    machines.wait_for_routes_through("lvx");
}

#[test]
fn open_link_gets_plain_routes_and_a_rolling_upgrade_keeps_them_without_loss() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    for host in 0..2 {
        // As on Red Hat's systems. A node on another path than its peer then loses packets.
        machines.on_host(host, "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter");
    }
    machines.start_all();
    machines.deploy();
    machines.wait_for_routes_through("eth0");
    machines.assert_application_works();

    // The pings are larger than probes, and would be lost in the tunnel.
    machines.add_link_rule("udp dport 8472 ip length > 500 drop");
    let spec = r#"{"spec":{"nodeName":"node-0","terminationGracePeriodSeconds":0}}"#;
    let peer = machines.client_address(1);
    machines.kubectl(&format!(
        "run ping --image=busybox --overrides='{spec}' -- ping -i 0.02 -s 600 {peer}"
    ));
    let answered = |machines: &Machines| -> Vec<usize> {
        let log = machines.kubectl("logs ping 2>&1 || true");
        let numbers = log
            .split_whitespace()
            .filter_map(|w| w.strip_prefix("seq="));
        numbers.map(|number| number.parse().unwrap()).collect()
    };
    let wait_for_more = |machines: &Machines| {
        let wanted = answered(machines).len() + 50;
        eventually("further pings are answered", || {
            let all = answered(machines);
            (all.len() >= wanted).then_some(all).ok_or("too few")
        })
    };
    wait_for_more(&machines);

    // The former release leaves these annotations and the same routes, and only its kernel answers.
    let as_former = "luthier.dev/direct-routing=true luthier.dev/link-probes-";
    machines.cluster.kill(1);
    machines.kubectl(&format!("annotate node node-1 {as_former}"));
    machines.kubectl("annotate node node-0 luthier.dev/direct-routing=true");
    machines.cluster.kill(0);
    for host in 0..2 {
        machines.on_host(
            host,
            "ip neighbour flush nud permanent dev $(ip -br link | grep -o '^lvx4[0-9a-f]*')",
        );
    }

    for host in 0..2 {
        machines.cluster.start_with_defaults(host, &[]).unwrap();
        machines.wait_for_overlay(host);
        eventually("the tunnel is ready for the peer again", || {
            let entries = machines.on_host(host, "ip neighbour show nud permanent");
            check(entries, |entries| entries.contains("lvx4"))
        });
        wait_for_more(&machines);
    }

    let all = wait_for_more(&machines);
    assert_eq!(all, Vec::from_iter(all[0]..all[0] + all.len()));
    machines.wait_for_routes_through("eth0");
    let kept =
        r"get nodes -o 'jsonpath={.items[*].metadata.annotations.luthier\.dev/direct-routing}'";
    assert_eq!(machines.kubectl(kept).trim(), "true true");
}

#[test]
fn node_port_and_load_balancer_answer_on_a_later_address_unless_a_flag_restricts_them() {
    let mut machines = Machines::new(1, Topology::Link, &[]);
    machines.start_all();
    machines.deploy();
    machines.kubectl("expose deployment web --name outside --port 80 --type LoadBalancer");
    let node_port = machines.kubectl("get service outside -o 'jsonpath={.spec.ports[0].nodePort}'");
    let node_port: u16 = node_port.trim().parse().unwrap();
    let primary = machines.cluster.network.ipv4(0).to_string();

    machines.on_host(0, &format!("ip address add {VPN_ADDRESS}/32 dev eth0"));
    machines.on_host(1, &format!("ip route add {VPN_ADDRESS} via {primary}"));
    for port in [node_port, 80] {
        wait_for_page(VPN_ADDRESS, port);
    }

    machines.cluster.kill(0);
    let flags = ["--nodeport-addresses", "primary"];
    machines.cluster.start_with_defaults(0, &flags).unwrap();
    for port in [node_port, 80] {
        eventually("the further address refuses", || {
            match get(VPN_ADDRESS, port) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
                other => Err(other),
            }
        });
        wait_for_page(&primary, port);
    }
}
