//! ARP and NDP between a node and a client on one link.

use crate::vxlan::lab::DELIVERY_TIMEOUT;
use luthier_env::Env;
use luthier_lab::require;
use luthier_net::Announcer;
use luthier_net_linux::LinkAnnouncer;
use nix::sched::{CloneFlags, setns, unshare};
use std::{
    fs::File,
    net::{IpAddr, UdpSocket},
    os::fd::AsRawFd,
    process::Command,
    time::Duration,
};

const NODE_MAC: &str = "02:00:00:00:00:01";
const POOL: [&str; 2] = ["192.0.2.240", "2001:db8::f0"];

fn run_ip(arguments: &str) -> String {
    let ip = require::program("ip");
    let output = Command::new(ip).args(arguments.split(' ')).output();
    let output = output.unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Creates a node and a client on one link, and returns the announcer and both namespaces. The
/// calling thread ends in the node's.
fn lab(env: &Env) -> (LinkAnnouncer, File, File) {
    require::root();

    let namespace = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    let client = namespace();
    let node = namespace();
    let peer = format!("/proc/{}/fd/{}", std::process::id(), client.as_raw_fd());
    run_ip(&format!(
        "link add eth0 address {NODE_MAC} type veth peer name eth0 netns {peer}"
    ));
    for (namespace, host) in [(&client, 2), (&node, 1)] {
        enter(namespace);
        run_ip(&format!("address add 192.0.2.{host}/24 dev eth0"));
        run_ip(&format!("address add 2001:db8::{host}/64 dev eth0 nodad"));
        run_ip("link set eth0 up");
    }
    let announcer = LinkAnnouncer::new(env, [address("192.0.2.1")]);
    (announcer, node, client)
}

fn enter(namespace: &File) {
    setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
}

/// Waits until the neighbor entry of `target` contains `expected`, and calls `prompt` meanwhile.
async fn entry_becomes(env: &Env, target: &str, expected: &str, prompt: impl Fn()) {
    let wait = async {
        while !run_ip(&format!("neigh show {target}")).contains(expected) {
            prompt();
            env.sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = env.timeout(DELIVERY_TIMEOUT, wait).await;
    assert!(waited.is_ok(), "{target}: {}", run_ip("neigh show"));
}

fn send_to(target: &str) {
    let any = if target.contains(':') {
        "::"
    } else {
        "0.0.0.0"
    };
    let socket = UdpSocket::bind((any, 0)).unwrap();
    socket.send_to(b"?", (target, 9)).unwrap();
}

#[tokio::test]
async fn neighbor_resolves_announced_addresses_until_they_are_withdrawn() {
    let env = Env::real();
    let (announcer, node, client) = lab(&env);
    let subnets = announcer.subnets().await.unwrap();
    assert!(subnets.contains(&"192.0.2.0/24".parse().unwrap()));
    announcer.announce(&POOL.map(address).into()).await.unwrap();
    enter(&client);
    for target in POOL {
        let reachable = format!("{NODE_MAC} REACHABLE");
        entry_becomes(&env, target, &reachable, || send_to(target)).await;
    }

    enter(&node);
    let others = ["192.0.2.241", "2001:db8::f1"].map(address);
    announcer.announce(&others.into()).await.unwrap();
    enter(&client);
    run_ip("neigh flush all");
    for (target, family) in POOL.into_iter().zip(["ipv4", "ipv6"]) {
        let path = format!("/proc/sys/net/{family}/neigh/eth0/retrans_time_ms");
        std::fs::write(path, "50").unwrap();
        send_to(target);
        entry_becomes(&env, target, "FAILED", || ()).await;
    }
}

#[tokio::test]
async fn new_announcer_replaces_the_stale_entry_of_a_neighbor() {
    let env = Env::real();
    let (announcer, node, client) = lab(&env);
    enter(&client);
    // The link carries IPv6 multicast only once the kernel has seen its carrier.
    let node_v6 = "2001:db8::1";
    entry_becomes(&env, node_v6, NODE_MAC, || send_to(node_v6)).await;
    for target in POOL {
        run_ip(&format!(
            "neigh add {target} lladdr 02:00:00:00:00:09 dev eth0 nud stale"
        ));
    }
    enter(&node);
    announcer.announce(&POOL.map(address).into()).await.unwrap();
    enter(&client);
    for target in POOL {
        entry_becomes(&env, target, NODE_MAC, || ()).await;
    }
}
