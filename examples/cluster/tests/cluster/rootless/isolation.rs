//! The isolation of pods from their user's machine.

use super::{DATA, Workstation};
use luthier_lab::User;
use std::net::TcpListener;

/// The address of pasta and slirp4netns on the node's link, and that of the name server of the
/// latter.
const GATEWAY_ADDRESSES: &str = "169.254.41.2 169.254.41.3";

#[test]
fn pods_reach_other_machines_and_not_the_loopback_through_each_gateway() {
    for missing in ["pasta", "slirp4netns"] {
        // A test's thread moves into its first network for good.
        let test = || {
            let Some(mut machine) = Workstation::new(&[]) else {
                return;
            };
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
    let Some(mut machine) = Workstation::new(&[]) else {
        return;
    };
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
