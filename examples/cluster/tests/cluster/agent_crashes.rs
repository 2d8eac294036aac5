//! An agent that is killed while it attaches, detaches and pulls, and what `luthier down` leaves.

use crate::site::Site;
use luthier::env::{Env, RealDisk, Rng};
use luthier_lab::Image;
use luthier_net::DiskIpam;
use std::{collections::BTreeSet, fs, sync::Arc, time::Duration};

const KILLS: usize = 50;
const AGENT: usize = 1;
/// About what a new agent takes to pull, attach and detach, so that kills land in all three.
const MAX_UPTIME_MILLIS: u64 = 400;

/// Everything of a network namespace that a node may change. IPv6 is left out, because the kernel
/// is still configuring it when the test begins.
const NETWORK_STATE: &str = "
    ip -o link | cut -d: -f2; ip -4 -o address; ip -4 route show table all; ip -4 rule
    nft list ruleset
    grep -r '' /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf | sort";

fn pod(name: &str, image: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{ name: {name}, labels: {{ app: {name} }} }}
spec:
  nodeName: node-{AGENT}
  terminationGracePeriodSeconds: 1
  containers:
  - {{ name: main, image: '{image}', command: [sh, -c, 'trap exit TERM; sleep 10000 & wait'] }}
---"
    )
}

/// Reads the leased addresses from the disk of the agent, which must not run.
fn leases(site: &Site) -> BTreeSet<String> {
    let disk = RealDisk::new(site.cluster.data_dir(AGENT).join("network/ipam")).unwrap();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let ipam = DiskIpam::open(&Env::real(), Arc::new(disk), [], boot.trim()).unwrap();
    let leases = ipam.leases();
    let addresses = leases
        .iter()
        .map(|(_, l)| l.addresses[0].addr().to_string());
    let addresses: BTreeSet<_> = addresses.collect();
    assert_eq!(addresses.len(), leases.len(), "leased twice: {leases:?}");
    addresses
}

#[test]
#[expect(clippy::disallowed_methods, reason = "kills come at random real times")]
fn killed_agent_leaks_no_address_and_down_restores_the_network() {
    let Some(mut site) = Site::new(2, &[]) else {
        return;
    };
    let before = [0, 1].map(|host| site.on_host(host, NETWORK_STATE));
    site.cluster.start_all(&[]).unwrap();
    site.apply(&(pod("steady-0", "busybox") + &pod("steady-1", "busybox")));
    site.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    let steady = "kubectl get pod steady-0 steady-1 -o 'jsonpath={..podIP} {..containerID}'";
    let steady_before = site.sh(steady);
    site.cluster.kill(AGENT);
    let steady_leases = leases(&site);
    assert_eq!(steady_leases.len(), 2);

    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let (mut rng, busybox) = (Rng::new(seed), Image::busybox().unwrap());
    for round in 0..KILLS {
        let image = format!("round:{round}");
        site.push(&image, &busybox.clone().with_file("/round", &*image));
        site.apply(&pod(&format!("round-{round}"), &image));
        if let Some(old) = round.checked_sub(3) {
            site.sh(&format!("kubectl delete pod round-{old} --wait=false"));
        }
        site.cluster.start(AGENT, &[]).unwrap();
        std::thread::sleep(Duration::from_millis(rng.below(MAX_UPTIME_MILLIS)));
        site.cluster.kill(AGENT);
        assert!(leases(&site).is_superset(&steady_leases), "round {round}");
    }

    site.cluster.start(AGENT, &[]).unwrap();
    site.sh("until [ $(kubectl get pods -o name | wc -l) = 5 ]; do sleep 0.2; done");
    site.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    assert_eq!(site.sh(steady), steady_before);
    let mut addresses = BTreeSet::new();
    for pod in site.sh("kubectl get pods -o name").lines() {
        let address = site.sh(&format!("kubectl get {pod} -o jsonpath={{.status.podIP}}"));
        let inside = site.sh(&format!("kubectl exec {pod} -- ip -4 -o address show eth0"));
        assert!(inside.contains(&format!(" {address}/")), "{pod}: {inside}");
        site.on_host(0, &format!("busybox ping -c 1 -W 10 {address}"));
        assert!(addresses.insert(address), "{pod} shares its address");
    }
    let veths = site.on_host(AGENT, "ip -o link show type veth | grep -v eth0");
    assert_eq!(veths.lines().count(), addresses.len(), "{veths}");
    site.cluster.kill(AGENT);
    assert_eq!(leases(&site), addresses);

    for host in [1, 0] {
        site.cluster.down(host).unwrap();
        assert_eq!(site.on_host(host, NETWORK_STATE), before[host]);
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(site.path().to_str().unwrap()), "{mounts}");
}
