//! Kills an agent, its shims and their containers while pods start and stop, and checks that
//! nothing leaks.

use crate::{testbed::Testbed, wait::eventually};
use luthier::env::{Env, RealDisk, Rng};
use luthier_lab::{Image, few_or_all};
use luthier_net::DiskIpam;
use std::{collections::BTreeSet, fmt::Debug, fs, sync::Arc, time::Duration};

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

/// Asserts that `observe` comes to return `expected`.
#[track_caller]
fn assert_settles<T: PartialEq + Debug>(observe: impl Fn() -> T, expected: &T) {
    eventually(&format!("the state is {expected:?}"), || {
        let state = observe();
        if state == *expected {
            Ok(())
        } else {
            Err(state)
        }
    });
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

/// The processes, cgroups and mounts of the agent's runtime.
struct Footprint {
    id: String,
    data_dir: String,
}

impl Footprint {
    fn new(testbed: &Testbed) -> Self {
        let data_dir = testbed.cluster.data_dir(AGENT);
        let id = fs::read_to_string(data_dir.join("id")).unwrap();
        Self {
            id: format!("{:0>8}", id.trim()),
            data_dir: data_dir.display().to_string(),
        }
    }

    /// Returns the shims and the processes of containers, each with whether it is a shim.
    fn processes(&self) -> BTreeSet<(String, bool)> {
        let all = fs::read_dir("/proc").unwrap().flatten();
        all.filter_map(|entry| {
            let read = |name| fs::read_to_string(entry.path().join(name)).ok();
            let line = read("cgroup")
                .filter(|groups| groups.contains(&format!("/luthier-{}", self.id)))
                .and_then(|_| read("cmdline"))?;
            // A zombie has no command line, and the spawner ends with the agent
            let counts = !line.is_empty() && !line.starts_with("luthier-fork");
            counts.then(|| {
                (
                    entry.file_name().into_string().unwrap(),
                    line.starts_with("luthier-shim"),
                )
            })
        })
        .collect()
    }

    /// Returns the cgroups that match `pattern`, the mounts, and the directories of sandboxes and
    /// writable layers.
    fn paths(&self, testbed: &Testbed, pattern: &str) -> String {
        let Self { id, data_dir } = self;
        testbed.sh(&format!(
            "(find /sys/fs/cgroup -type d -path '*/luthier-{id}{pattern}' || true
            cut -d' ' -f2 /proc/mounts | grep -F -e /run/luthier/{id} -e {data_dir}/ || true
            ls -d /run/luthier/{id}/*/ {data_dir}/containers/containers/* || true) 2>/dev/null | sort"
        ))
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "kills come at random real times")]
fn killed_agent_shims_and_containers_leak_nothing_and_down_restores_the_network() {
    let mut testbed = Testbed::new(2, &[]);
    let before = [0, 1].map(|host| testbed.on_host(host, NETWORK_STATE));
    testbed.cluster.start_all(&[]).unwrap();
    testbed.apply(&(pod("steady-0", "busybox") + &pod("steady-1", "busybox")));
    testbed.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    let steady = "kubectl get pod steady-0 steady-1 -o 'jsonpath={..podIP} {..containerID}'";
    let steady_before = testbed.sh(steady);
    let steady_leases = testbed.sh("kubectl get pods -o 'jsonpath={..podIP}'");
    let steady_leases = BTreeSet::from_iter(steady_leases.split_whitespace().map(str::to_owned));
    assert_eq!(steady_leases.len(), 2);
    let footprint = Footprint::new(&testbed);
    // A shim, sh and sleep in each pod, which is ready before sh has run
    assert_settles(|| footprint.processes().len(), &6);
    let steady_processes = footprint.processes();
    let of_pods = "*/pod*-*";
    let steady_paths = footprint.paths(&testbed, of_pods);
    // On a slow machine, no other container starts in the agent's short lives
    let early = (0..8).map(|n| pod(&format!("early-{n}"), "busybox"));
    testbed.apply(&early.collect::<String>());
    testbed.sh("kubectl wait --for=condition=Ready pods --all --timeout 2m");
    testbed.cluster.kill(AGENT);
    let mut victims = [0, 0];

    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let (mut rng, busybox) = (Rng::new(seed), Image::busybox().unwrap());
    let kills: usize = few_or_all(8, 50);
    for round in 0..kills {
        let image = format!("round:{round}");
        testbed.push(&image, &busybox.clone().with_file("/round", &*image));
        testbed.apply(&pod(&format!("round-{round}"), &image));
        if let Some(old) = round.checked_sub(3) {
            testbed.sh(&format!("kubectl delete pod round-{old} --wait=false"));
        }
        testbed.cluster.start(AGENT, &[]).unwrap();
        for is_shim in [round % 2 == 0, round % 2 == 1] {
            std::thread::sleep(Duration::from_millis(rng.below(MAX_UPTIME_MILLIS / 3)));
            let mut all = Vec::from_iter(&footprint.processes() - &steady_processes);
            all.retain(|process| process.1 == is_shim);
            if let Some((pid, _)) = all.get(rng.below(all.len().max(1) as u64) as usize) {
                testbed.sh(&format!("kill -9 {pid} || true"));
                victims[usize::from(is_shim)] += 1;
            }
        }
        std::thread::sleep(Duration::from_millis(rng.below(MAX_UPTIME_MILLIS / 3)));
        testbed.cluster.kill(AGENT);
        assert!(
            leases(&testbed).is_superset(&steady_leases),
            "round {round}"
        );
    }

    println!("killed {victims:?} containers and shims");
    assert!(!victims.contains(&0));

    testbed.cluster.start(AGENT, &[]).unwrap();
    testbed.sh("kubectl delete pods -l 'app notin (steady-0, steady-1)'");
    // A pod's last directories, and a sandbox that was still being created, outlast the API object
    assert_settles(
        || (footprint.processes(), footprint.paths(&testbed, of_pods)),
        &(steady_processes, steady_paths),
    );
    // New pods, because the killed ones would wait out their back-off
    let last = (kills - 3..kills).map(|n| pod(&format!("last-{n}"), &format!("round:{n}")));
    testbed.apply(&last.collect::<String>());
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
    let veths = testbed.on_host(AGENT, "ip -o link show type veth | grep -vw eth0");
    assert_eq!(veths.lines().count(), addresses.len(), "{veths}");
    testbed.cluster.kill(AGENT);
    assert_eq!(leases(&testbed), addresses);

    for host in [1, 0] {
        testbed.cluster.down(host).unwrap();
        assert_eq!(testbed.on_host(host, NETWORK_STATE), before[host]);
    }
    assert_eq!(footprint.processes(), BTreeSet::new());
    assert_eq!(footprint.paths(&testbed, "*"), "");
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(testbed.path().to_str().unwrap()),
        "{mounts}"
    );
}
