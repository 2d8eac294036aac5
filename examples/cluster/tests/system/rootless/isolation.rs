//! The isolation of pods from their user's machine.

use super::{DATA, Workstation};
use crate::wait::{check, eventually};
use luthier_lab::{Daemon, Image, User};
use std::net::TcpListener;

/// The address of pasta and slirp4netns on the node's link, and that of the name server of the
/// latter.
const GATEWAY_ADDRESSES: &str = "169.254.41.2 169.254.41.3";
/// A `host:` program on port 7000, whose pod and Service also name ports of other programs.
const PROGRAM_AND_CLIENT: &str = "
apiVersion: v1
kind: Pod
metadata: { name: program, labels: { app: program } }
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: host:/bin/sh
    args: [-c, 'exec busybox httpd -f -p 127.0.0.1:7000 -h $HOME/www']
    ports: [{ containerPort: 7002 }]
---
apiVersion: v1
kind: Service
metadata: { name: program }
spec:
  selector: { app: program }
  ports: [{ name: own, port: 7000 }, { name: foreign, port: 7001 }]
---
apiVersion: v1
kind: Pod
metadata: { name: client }
spec:
  terminationGracePeriodSeconds: 0
  containers: [{ name: main, image: 'lab.test/box:1', command: [sleep, '1000'] }]
---
apiVersion: v1
kind: Pod
metadata: { name: shared }
spec:
  terminationGracePeriodSeconds: 0
  hostNetwork: true
  containers: [{ name: main, image: 'lab.test/box:1', command: [sleep, '1000'] }]
";

#[test]
fn node_on_loopback_relays_only_the_ports_on_which_its_host_programs_listen() {
    let machine = Workstation::new(&[]);
    let archive = Image::busybox().unwrap().archive("lab.test/box:1");
    machine.file("box.tar", archive.unwrap());
    machine.file("pods.yaml", PROGRAM_AND_CLIENT);
    machine.as_user("luthier image import /var/lib/lab/box.tar");
    machine.as_user("mkdir www; echo page >www/index.html");

    let start = |log: &str, script: &str, ready: &str| {
        let mut command = machine.cluster.user_command();
        command.args(["sh", "-c", script]);
        Daemon::start(command, &machine.path().join(log), ready).unwrap()
    };
    let get = |at: &str| format!("timeout 2 busybox wget -qO- http://{at} 2>/dev/null");
    let _private = [7001, 7002].map(|port| {
        let serve = format!("echo started; exec busybox httpd -f -p 127.0.0.1:{port} -h www");
        let server = start(&format!("{port}.log"), &serve, "started");
        let request = get(&format!("127.0.0.1:{port}")) + " || true";
        eventually(&request, || {
            check(machine.as_user(&request), |text| text == "page\n")
        });
        server
    });
    let _up = start("up.log", "exec luthier up --node-ip 127.0.0.1", "Ctrl-C");

    let kubectl = |arguments: &str| {
        let config = format!("{}/luthier-data/kubeconfig", User::HOME);
        machine.on_host(0, &format!("KUBECONFIG={config} kubectl {arguments}"))
    };
    kubectl("wait --for=create serviceaccount/default");
    kubectl("apply -f pods.yaml");
    kubectl("wait --for=condition=Ready pods --all --timeout=1m");

    let fetch =
        |pod: &str, at: &str| kubectl(&format!("exec {pod} -- sh -c '{} || echo failed'", get(at)));
    for (pod, host) in [("shared", "127.0.0.1"), ("client", "program")] {
        let own = format!("{host}:7000");
        eventually(&own, || check(fetch(pod, &own), |text| text == "page\n"));
        assert_eq!(fetch(pod, &format!("{host}:7001")), "failed\n", "{pod}");
    }
    assert_eq!(fetch("shared", "127.0.0.1:7002"), "failed\n");
}

#[test]
fn pods_reach_other_machines_and_not_the_loopback_through_each_gateway() {
    for missing in ["pasta", "slirp4netns"] {
        // A test's thread moves into its first network for good.
        let test = || {
            let mut machine = Workstation::new(&[]);
            machine.hide(missing);
            let bind =
                || ["127.0.0.1:7001", "0.0.0.0:7002"].map(|at| TcpListener::bind(at).unwrap());
            let _listeners = machine.cluster.network.within(0, bind).unwrap();
            machine.start(&[]);
            machine.run_pod("client", "", "");
            let node = machine.cluster.network.ipv4(0);

            let registry = machine.cluster.registry.address();
            machine.await_in_pod(
                "client",
                &format!("timeout 5 wget -qO- {registry}/v2/"),
                "{}",
            );
            let shared = format!("nc -w 1 {node} 7002 -e true && echo reached");
            machine.await_in_pod("client", &shared, "reached");

            let private = format!(
                "for at in 127.0.0.1 {node} 10.42.0.1 {GATEWAY_ADDRESSES}; do
                    nc -w 1 $at 7001 -e true 2>/dev/null && echo $at &
                done; wait; echo done"
            );
            assert_eq!(
                machine.in_pod("client", &private),
                "done\n",
                "without {missing}"
            );
        };
        std::thread::scope(|scope| scope.spawn(test).join().unwrap());
    }
}

#[test]
fn ordinary_pod_sees_no_file_of_the_user_and_a_privileged_one_none_of_root() {
    let mut machine = Workstation::new(&[]);
    machine.as_user("echo mine >notes");
    machine.on_host(0, "install -m 600 /dev/null /var/lib/of-root");
    machine.start(&[]);

    machine.run_pod("ordinary", "", "");
    machine.run_pod(
        "privileged",
        "hostPID: true, volumes: [{name: lib, hostPath: {path: /var/lib}}],",
        "securityContext: {privileged: true}, volumeMounts: [{name: lib, mountPath: /var/lib}],",
    );

    let home = User::HOME;
    let search = format!("ls -d {home} {DATA} /proc/*/root{home} /proc/*/root{DATA} 2>/dev/null");
    assert_eq!(
        machine.in_pod("ordinary", &format!("{search}; echo done")),
        "done\n"
    );

    let attempts = format!(
        "cat {home}/notes
        for attempt in 'cat /var/lib/of-root' 'chown 0 /var/lib/of-root' 'touch /var/lib/new' \
            'mknod /tmp/device c 1 3'; do
            $attempt 2>/dev/null && echo $attempt
        done; echo done"
    );
    assert_eq!(machine.in_pod("privileged", &attempts), "mine\ndone\n");
}
