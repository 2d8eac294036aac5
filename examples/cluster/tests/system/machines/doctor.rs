//! `luthier doctor` on broken machines and on good ones.

use super::Machines;
use crate::{
    sandbox::Sandbox,
    wait::{check, eventually},
};
use luthier_lab::{Topology, manual::block, require};
use std::net::UdpSocket;

/// Makes a good machine of new network, mount and PID namespaces, which a script may then break.
/// Its processes end with the script.
const MACHINE: &str = "unset LUTHIER_NETWORK LUTHIER_ROOTLESS LUTHIER_STANDARD_PATHS KUBECONFIG
export LUTHIER_CONFIG_FILE=/dev/null
PATH=$PATH:/usr/sbin:/sbin
for folder in /run /var/lib /var/log; do mount -t tmpfs none $folder; done
mount -t tmpfs -o size=1g none /mnt; cd /mnt
mkdir bin; touch bin/luthier; mount --bind $(type -p luthier) bin/luthier; PATH=/mnt/bin:$PATH
ip link add eth0 type bridge; ip address add 10.77.0.1/24 dev eth0; ip link set eth0 up
ip route add default via 10.77.0.254 onlink dev eth0
echo nameserver 127.0.0.53 >resolv.conf
# systemd-resolved's link points into the /run that is now hidden.
linked=$(realpath -m /etc/resolv.conf); case $linked in /run/*) install -D /dev/null $linked; esac
mount --bind resolv.conf /etc/resolv.conf
cgroup_mounts=$(findmnt -rno TARGET -t cgroup,cgroup2)
doctor() { ${as-} luthier doctor --data-dir data \"$@\" 2>&1 || echo \"exit $?\"; }
";

/// A script that breaks a machine and runs the doctor, the check that must fail, a part of the
/// cause, and a part of the remedy.
#[rustfmt::skip]
const BROKEN: &[[&str; 4]] = &[
    [
        "chmod 1777 .; as='setpriv --reuid 65534 --regid 65534 --clear-groups' doctor --cluster-init",
        "root", "this user is not root", "use sudo",
    ],
    [
        "as='setpriv --bounding-set -sys_admin --inh-caps -sys_admin' doctor",
        "root", "may not create namespaces", "--privileged",
    ],
    [
        "echo 5.4.0-150-generic >release; mount --bind release /proc/sys/kernel/osrelease; doctor",
        "kernel", "Linux 5.4.0-150-generic is too old", "install a newer kernel",
    ],
    [
        "umount $cgroup_mounts; doctor",
        "cgroups", "no cgroup hierarchy is mounted", "mount -t cgroup2",
    ],
    [
        "echo cpu pids >list; cd /sys/fs/cgroup
        if [ -e cgroup.controllers ]; then mount --bind /mnt/list cgroup.controllers; else umount memory; fi
        cd /mnt; doctor",
        "cgroups", "controllers for memory,", "cgroup_enable=memory",
    ],
    [
        "for at in $cgroup_mounts; do mount -o remount,bind,ro $at; done; doctor",
        "cgroups", "are read-only", "remount,rw /sys/fs/cgroup",
    ],
    [
        "ulimit -n 256; doctor",
        "open-files", "open files is 256", "ulimit -n",
    ],
    [
        "doctor --container-runtime-endpoint unix:///mnt/absent.sock",
        "runtime", "no daemon listens at unix:///mnt/absent.sock", "start containerd",
    ],
    [
        "as='faketime 1971-02-03T12:00:00Z' doctor",
        "clock", "the clock reads 1971-02-03", "set the clock",
    ],
    [
        "touch data; doctor",
        "data-dir", "/mnt/data is not a directory", "--data-dir",
    ],
    [
        "mkdir data; mount -t tmpfs -o ro,size=1g none data; doctor",
        "data-dir", "read-only file system", "mount it for writing",
    ],
    [
        "mkdir data; mount -t tmpfs -o size=1m none data; doctor",
        "disk", "is full", "free some space",
    ],
    [
        "echo 'eviction-hard: nodefs.available<2Gi' >config.yaml; doctor --config config.yaml",
        "disk", "below 2.1 GB the node evicts its pods", "--eviction-hard",
    ],
    [
        "mkdir data; mount -t tmpfs -o size=1g,nr_inodes=100 none data; touch data/{1..97}; doctor",
        "disk", "free inodes", "delete some files",
    ],
    [
        "mkdir data; echo 'mirrors: [' >data/registries.yaml; doctor",
        "files", "registries.yaml", "correct it",
    ],
    [
        "for file in $(type -ap nft); do mount --bind /dev/null $file; done; doctor",
        "nft", "nft is not installed", "install the package nftables",
    ],
    [
        // As a kernel without NFT_FIB_INET does, this rejects the rules that use `fib`.
        r#"printf '#!/bin/sh\nrules=$(cat); case $rules in *fib*) echo "Error: No such file or directory" >&2; exit 1; esac
        echo "$rules" | %s "$@"' $(type -p nft) >bin/nft; chmod +x bin/nft; doctor"#,
        "nft", "Services cannot be loaded", "kernel",
    ],
    [
        "{ echo 'add table inet wall { flags owner; chain f { type filter hook forward priority 0; policy drop; }; }'
        sleep 170; } | nft -i >/dev/null &
        until nft list tables | grep -q wall; do sleep 0.1; done; doctor",
        "firewall", "the node cannot open it", "let that program accept",
    ],
    [
        "mount --bind -o ro /proc/sys /proc/sys; doctor",
        "forwarding", "ip_forward cannot be written", "remount,rw /proc/sys",
    ],
    [
        "busybox httpd -p 6443; doctor",
        "ports", "port 6443 is in use", "--https-listen-port",
    ],
    [
        "busybox httpd -p 7443; mount -t tmpfs none /etc/systemd; unset LUTHIER_CONFIG_FILE
        luthier install server --no-start -d data -c /dev/null --https-listen-port 7443 >&2
        luthier doctor 2>&1 || echo exit $?",
        "ports", "port 7443 is in use", "--https-listen-port",
    ],
    [
        "doctor --bind-address 10.77.0.9",
        "ports", "10.77.0.9 is not an address of this machine", "remove --bind-address",
    ],
    [
        "ip address add 10.42.3.1/24 dev eth0; doctor",
        "ranges", "10.42.0.0/16 overlaps the address 10.42.3.1/24 on eth0", "--cluster-cidr",
    ],
    [
        "ip route add 10.43.128.0/17 via 10.77.0.2; doctor",
        "ranges", "10.43.0.0/16 overlaps the route to 10.43.128.0/17", "--service-cidr",
    ],
    [
        "ip route add fd43::/112 dev eth0; doctor --service-cidr 10.43.0.0/16,fd43::/108",
        "ranges", "fd43::/108 overlaps the route to fd43::/112", "--service-cidr",
    ],
    [
        "luthier server -d data --disable-agent --cluster-cidr 10.99.0.0/16 2>log &
        until grep -q 'kubeconfig is' log; do kill -0 $!; sleep 0.1; done; luthier down -d data >&2
        ip route add 10.99.7.0/24 via 10.77.0.2; doctor",
        "ranges", "10.99.0.0/16 overlaps the route", "--change-setting cluster-cidr",
    ],
    [
        "doctor --cluster-cidr 10.32.0.0/12",
        "ranges", "overlaps the Service range 10.43.0.0/16", "change --cluster-cidr",
    ],
    [
        "doctor --network cni --cni-conf-dir . --cluster-cidr 10.77.0.0/16",
        "ranges", "overlaps the address 10.77.0.1/24 on eth0", "--cluster-cidr",
    ],
    [
        "ip link add flannel.1 type vxlan id 1 dstport 8472; doctor",
        "cni", "flannel.1 has the port and the VNI", "--flannel-backend none",
    ],
    [
        r#"echo '{"name": "n", "type": "ptp", "ipam": {"subnet": "10.88.0.0/16"}}' >10.conf
        doctor --network cni --cni-conf-dir ."#,
        "cni", "10.88.0.0/16 of the CNI network n is not within", "--cluster-cidr 10.88.0.0/16",
    ],
    [
        "echo nameserver dns.test >resolv.conf; doctor",
        "dns", "`dns.test` is not an IP address", "--resolv-conf",
    ],
    [
        "echo nameserver 127.0.0.54 >resolv.conf; doctor",
        "dns", "127.0.0.54: Connection refused", "put a working `nameserver`",
    ],
    [
        "doctor --agent --server https://10.77.0.1:6443",
        "server", "cannot connect to https://10.77.0.1:6443", "ufw allow 6443/tcp",
    ],
];

/// Answers every query at 127.0.0.53 in the calling thread's network namespace, until it is dropped.
struct NameServer(UdpSocket);

impl NameServer {
    fn start() -> Self {
        let socket = UdpSocket::bind("127.0.0.53:53").unwrap();
        let server = socket.try_clone().unwrap();
        let serve = move || {
            let mut message = [0; 512];
            while let Ok((length @ 1.., client)) = server.recv_from(&mut message) {
                message[2] |= 0x80; // a response without records
                let _ = server.send_to(&message[..length], client);
            }
        };
        std::thread::Builder::new().spawn(serve).unwrap();
        Self(socket)
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        let _ = self.0.send_to(&[], "127.0.0.53:53");
    }
}

/// Runs a script on a new machine, and returns its output.
fn on_new_machine(script: &str) -> String {
    require::programs(&["busybox", "faketime", "nft"]);

    // A sandbox gives each thread a network namespace.
    let run = || {
        let sandbox = Sandbox::new();
        let _names = NameServer::start();
        sandbox.file("machine.sh", format!("{MACHINE}{script}"));
        sandbox.sh("unshare --mount --pid --fork --kill-child --mount-proc bash -eu machine.sh")
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// Returns the check, the cause and the remedy of each problem in a report.
fn problems(report: &str) -> Vec<[String; 3]> {
    let text = Vec::from_iter(report.split_whitespace()).join(" ");
    let parts = Vec::from_iter(text.split(" FAILED: "));
    let problem = |pair: &[&str]| {
        let name = pair[0].rsplit(' ').next().unwrap();
        let (cause, remedy) = pair[1].split_once(" Remedy: ").unwrap();
        [name, cause, remedy].map(str::to_owned)
    };
    parts.windows(2).map(problem).collect()
}

#[test]
fn doctor_names_the_cause_and_the_remedy_for_each_broken_machine() {
    let mut misses = Vec::new();
    for [script, name, cause, remedy] in BROKEN {
        let report = on_new_machine(script);

        let is_named = matches!(&problems(&report)[..], [found]
            if found[0] == *name && found[1].contains(cause) && found[2].contains(remedy));
        if !is_named || !report.ends_with("luthier: found 1 problem\nexit 1\n") {
            misses.push(format!("{script}\n{report}"));
        }
    }

    assert!(misses.is_empty(), "{}", misses.join("\n"));
}

#[test]
fn doctor_is_silent_on_a_good_machine_and_changes_nothing() {
    let script = "state() { ls -AR /mnt /run; nft list ruleset; ip address; cat /proc/sys/net/ipv4/ip_forward; }
        # A VPN for all traffic, and a firewall that a node opens by itself, are no problems.
        ip route add 0.0.0.0/1 via 10.77.0.2
        nft 'add table inet wall { chain f { type filter hook forward priority 0; policy drop; }; }'
        before=$(state | grep -v inet6); doctor; [ \"$before\" = \"$(state | grep -v inet6)\" ]
        chmod 1777 .; as='setpriv --reuid 65534' doctor --runtime process
        echo verbose; doctor --verbose";
    let output = on_new_machine(script);

    assert!(
        output.starts_with("verbose\nChecking for the server"),
        "{output}"
    );
    for name in [
        "root", "kernel", "cgroups", "nft", "firewall", "ports", "clock", "dns", "disk", "ranges",
    ] {
        assert!(output.contains(&format!("\n{name:16}ok\n")), "{output}");
    }
}

/// The networks' images cannot be had in a test, so each is represented by the files that it writes.
#[test]
fn doctor_accepts_the_recipe_for_each_pod_network_and_not_the_default_flags() {
    let weave = r#""type": "weave-net", "ipam": {"subnet": "10.32.0.0/12"}"#;
    let calico = r#""type": "calico", "ipam": {"type": "calico-ipam"}"#;
    for (recipe, plugin, problems_by_default) in [
        (block("cni-flannel"), r#""type": "flannel""#, 2),
        (block("cni-weave"), weave, 3),
        (block("cni-calico"), calico, 1),
    ] {
        let doctor = recipe.lines()[0].replace("luthier server", "doctor");
        let report = on_new_machine(&format!(
            r#"echo '{{"name": "pods", {plugin}}}' >10.conf
            mkdir /run/flannel; echo FLANNEL_NETWORK=10.244.0.0/16 >/run/flannel/subnet.env
            {doctor} --cni-conf-dir .; echo defaults; doctor --network cni --cni-conf-dir ."#
        ));

        assert!(report.starts_with("defaults\n"), "{report}");
        let found = problems(&report);
        assert_eq!(found.len(), problems_by_default, "{report}");
        assert!(found[0][2].contains("--flannel-backend none"), "{report}");
    }
}

#[test]
fn doctor_is_silent_on_running_nodes_until_one_has_a_condition() {
    let mut machines = Machines::new(2, Topology::Link, &[]);
    let network = &machines.cluster.network;
    let _names = [0, 1].map(|host| network.within(host, NameServer::start).unwrap());
    machines.file("resolv.conf", "nameserver 127.0.0.53");
    machines.start_all();
    let doctor = |machines: &Machines, host: usize, flags: &str| {
        let dir = machines.cluster.data_dir(host);
        let command = format!(
            "luthier doctor -d {} --resolv-conf resolv.conf {flags}",
            dir.display()
        );
        machines.on_host(
            host,
            &format!("unset LUTHIER_NETWORK; {command} 2>&1 || echo exit $?"),
        )
    };

    for host in [0, 1] {
        eventually("the doctor is silent", || {
            check(doctor(&machines, host, ""), str::is_empty)
        });
        let checks = doctor(&machines, host, "--verbose");
        for name in ["ranges", "node", ["health", "server"][host]] {
            assert!(checks.contains(&format!("\n{name:16}ok\n")), "{checks}");
        }
    }

    machines.cluster.kill(1);
    let flags = ["--eviction-hard=memory.available<99.9%"];
    machines.cluster.start_with_defaults(1, &flags).unwrap();
    let report = eventually("the doctor reports the condition", || {
        check(doctor(&machines, 1, ""), |text| {
            text.contains("MemoryPressure")
        })
    });
    let [name, cause, remedy] = &problems(&report)[0];
    assert_eq!(name, "node", "{report}");
    assert!(
        cause.contains("node-1") && remedy.contains("free some memory"),
        "{report}"
    );
    assert!(
        machines
            .on_host(0, "luthier status")
            .contains("  1 MemoryPressure: node-1")
    );
}
