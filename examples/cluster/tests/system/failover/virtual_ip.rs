//! The address that three servers share, as kubectl on their link sees it.

use super::{hosts::Hosts, set_port};
use luthier_lab::{Network, output};
use std::net::Ipv4Addr;

const AGENT: usize = 3;

/// Reads through a copy of the first server's kubeconfig.
const GET: &str = "kubectl --kubeconfig shared.conf --request-timeout 1s get --raw /api/v1/nodes";

/// Returns an address of the link that no host has.
fn shared_ip() -> Ipv4Addr {
    Network::address(200)
}

fn holds(hosts: &Hosts, host: usize) -> bool {
    let mut ip = hosts.network.command(host);
    let addresses = output(ip.args(["ip", "address", "show", "lo"])).unwrap();
    addresses.contains(&format!(" {}/", shared_ip()))
}

/// Waits until exactly one of the three servers has the address, and returns it.
fn holder(hosts: &Hosts) -> usize {
    crate::wait::eventually("one server holds the address", || {
        let holders = Vec::from_iter((0..3).filter(|host| holds(hosts, *host)));
        match holders[..] {
            [only] => Ok(only),
            _ => Err(holders),
        }
    })
}

/// Waits until kubectl works again, and reports how long that took.
fn wait_for_api(hosts: &Hosts, event: &str) {
    let began = hosts.sh("date +%s%3N");
    hosts.until(GET);
    let took = hosts.sh(&format!("echo -n $(( $(date +%s%3N) - {} ))", began.trim()));
    eprintln!("holder {event}: kubectl worked again after {took} ms");
}

#[test]
fn address_follows_a_healthy_server_and_every_credential_names_it() {
    let mut hosts = Hosts::new(4);
    let url = format!("https://{}:6443", shared_ip());
    let flags = "--disable-agent";
    hosts.server(0, &format!("{flags} --virtual-ip {}", shared_ip()));
    // The first request must succeed, however long it takes. The later flag counts.
    hosts.sh(&format!(
        "cp h0/kubeconfig shared.conf; {GET} --request-timeout 2m"
    ));

    // The other servers learn the address from the cluster.
    let join = hosts.sh("luthier member add -d h0 | grep -o -e '--server.*'");
    assert!(join.contains(&url), "{join}");
    for host in 1..3 {
        hosts.server(host, &format!("{flags} {join}"));
    }
    hosts.until("[ $(luthier member list | grep -c ' true ') = 3 ]");
    let named = "kubectl --kubeconfig h2/kubeconfig config view --minify -o jsonpath={..server}";
    assert_eq!(hosts.sh(named).trim(), url);

    let token = hosts.sh("luthier token create");
    let agent = format!("agent -d h{AGENT} --node-name h{AGENT} --server {url} --token {token}");
    hosts.start(AGENT, &agent, "pods can run here");

    let killed = holder(&hosts);
    let shown = format!("Virtual IP *{}, held by h{killed}$", shared_ip());
    hosts.until(&format!("luthier status | grep '{shown}'"));
    hosts.running.remove(&killed);
    wait_for_api(&hosts, "killed");
    assert_ne!(holder(&hosts), killed);
    hosts.server(killed, flags);

    // A server without a quorum gives the address up.
    let cut_off = holder(&hosts);
    set_port(cut_off, "nomaster");
    wait_for_api(&hosts, "cut off");
    assert_ne!(holder(&hosts), cut_off);
    set_port(cut_off, "master eth0");
    hosts.until(&format!(
        "kubectl --kubeconfig h{cut_off}/kubeconfig --context luthier-local get --raw /readyz"
    ));

    let stopped = holder(&hosts);
    let mut server = hosts.running.remove(&stopped).unwrap();
    server.signal("TERM");
    assert!(server.wait());
    assert!(!holds(&hosts, stopped));
    wait_for_api(&hosts, "stopped");
}

#[test]
fn address_that_cannot_be_shared_is_refused_and_not_recorded() {
    let mut hosts = Hosts::new(1);
    let own = hosts.network.ipv4(0);
    let shared = shared_ip();

    for (flags, expected) in [
        (format!("--virtual-ip {own}"), "it is an address of eth0"),
        ("--virtual-ip 127.0.0.2".into(), "a unicast address"),
        ("--virtual-ip 10.43.0.9".into(), "outside the cluster's"),
        (
            format!("--virtual-ip {shared} --load-balancer-pool {shared}/32"),
            "outside the pool",
        ),
        (
            format!("--virtual-ip {shared} --bind-address 127.0.0.1"),
            "only on loopback",
        ),
    ] {
        let mut server = hosts.network.command(0);
        server.current_dir(hosts.path());
        server.args([env!("CARGO_BIN_EXE_luthier"), "server", "-d", "h0"]);
        let refusal = output(server.args(flags.split(' '))).unwrap_err();
        assert!(refusal.to_string().contains(expected), "{refusal}");
    }

    hosts.server(0, "--disable-agent");
    assert!(!hosts.sh("cat h0/kubeconfig").contains("luthier-local"));
}
