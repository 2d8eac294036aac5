//! Kills an agent during network attach, detach and image pulls, and checks that nothing leaks.

use crate::testbed::Testbed;
use luthier::env::{Env, RealDisk, Rng};
use luthier_lab::Image;
use luthier_net::DiskIpam;
use std::{collections::BTreeSet, fs, sync::Arc, time::Duration};

const KILLS: usize = 50;
const AGENT: usize = 1;
/// Roughly the time a restarted agent needs to pull, attach and detach, so that kills hit all
/// three.
const MAX_UPTIME_MILLIS: u64 = 400;

/// A script that prints all network state that a node may change. IPv6 is omitted, because the
/// kernel is still configuring it when the test begins.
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
fn leases(testbed: &Testbed) -> BTreeSet<String> {
    let disk = RealDisk::new(testbed.cluster.data_dir(AGENT).join("network/ipam")).unwrap();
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
    let Some(mut testbed) = Testbed::new(2, &[]) else {
        return;
    };
    let before = [0, 1].map(|host| testbed.on_host(host, NETWORK_STATE));
    testbed.cluster.start_all(&[]).unwrap();
    testbed.apply(&(pod("steady-0", "busybox") + &pod("steady-1", "busybox")));
    testbed.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    let steady = "kubectl get pod steady-0 steady-1 -o 'jsonpath={..podIP} {..containerID}'";
    let steady_before = testbed.sh(steady);
    testbed.cluster.kill(AGENT);
    let steady_leases = leases(&testbed);
    assert_eq!(steady_leases.len(), 2);

    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let (mut rng, busybox) = (Rng::new(seed), Image::busybox().unwrap());
    for round in 0..KILLS {
        let image = format!("round:{round}");
        testbed.push(&image, &busybox.clone().with_file("/round", &*image));
        testbed.apply(&pod(&format!("round-{round}"), &image));
        if let Some(old) = round.checked_sub(3) {
            testbed.sh(&format!("kubectl delete pod round-{old} --wait=false"));
        }
        testbed.cluster.start(AGENT, &[]).unwrap();
        std::thread::sleep(Duration::from_millis(rng.below(MAX_UPTIME_MILLIS)));
        testbed.cluster.kill(AGENT);
        assert!(
            leases(&testbed).is_superset(&steady_leases),
            "round {round}"
        );
    }

    testbed.cluster.start(AGENT, &[]).unwrap();
    testbed.sh("until [ $(kubectl get pods -o name | wc -l) = 5 ]; do sleep 0.2; done");
    testbed.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    assert_eq!(testbed.sh(steady), steady_before);
    let mut addresses = BTreeSet::new();
    for pod in testbed.sh("kubectl get pods -o name").lines() {
        let address = testbed.sh(&format!("kubectl get {pod} -o jsonpath={{.status.podIP}}"));
        let inside = testbed.sh(&format!("kubectl exec {pod} -- ip -4 -o address show eth0"));
        assert!(inside.contains(&format!(" {address}/")), "{pod}: {inside}");
        testbed.on_host(0, &format!("busybox ping -c 1 -W 10 {address}"));
        assert!(addresses.insert(address), "{pod} shares its address");
    }
    let veths = testbed.on_host(AGENT, "ip -o link show type veth | grep -v eth0");
    assert_eq!(veths.lines().count(), addresses.len(), "{veths}");
    testbed.cluster.kill(AGENT);
    assert_eq!(leases(&testbed), addresses);

    for host in [1, 0] {
        testbed.cluster.down(host).unwrap();
        assert_eq!(testbed.on_host(host, NETWORK_STATE), before[host]);
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(testbed.path().to_str().unwrap()),
        "{mounts}"
    );
}
