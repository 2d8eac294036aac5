//! The README's application on the machines that users have, with default flags.
//!
//! Each module prepares one kind of machine, in network namespaces of its own.

mod addresses;
mod doctor;
mod firewalls;
mod links;
mod nat;
mod overlayfs;

use crate::{
    applications::nginx,
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::Topology;
use std::ops::{Deref, DerefMut};

const PAGE: &str = "Welcome";

/// Hosts whose nodes get no flag that a user would not pass. Host 0 is the server.
#[derive(Debug)]
struct Machines(Testbed);

impl Machines {
    /// Creates hosts with a default route and a registry that has nginx, and starts no node.
    /// Requires root and `programs`.
    fn new(hosts: usize, topology: Topology, programs: &[&str]) -> Self {
        let testbed = Testbed::with(hosts, topology, &[&["nginx"], programs].concat());
        testbed.push("nginx:latest", &nginx(PAGE));
        Self(testbed)
    }

    /// Starts the server and the agents, and waits until every node is Ready.
    fn start_all(&mut self) {
        for host in 0..self.hosts() {
            self.cluster.start_with_defaults(host, &[]).unwrap();
        }
        for host in 0..self.hosts() {
            self.kubectl(&format!("wait --for=create node/node-{host} --timeout=2m"));
        }
        self.kubectl("wait --for=condition=Ready nodes --all --timeout=2m");
    }

    fn hosts(&self) -> usize {
        self.cluster.network.hosts()
    }

    /// Runs kubectl on the server's machine, where its kubeconfig works.
    fn kubectl(&self, args: &str) -> String {
        self.on_host(0, &format!("kubectl {args}"))
    }

    /// Deploys nginx behind the Service `web`, and a pod `client-N` on each host.
    fn deploy(&self) {
        self.kubectl("create deployment web --image=nginx");
        self.kubectl("expose deployment web --port 80");
        for host in 0..self.hosts() {
            let spec = format!(r#"{{"nodeName":"node-{host}","terminationGracePeriodSeconds":0}}"#);
            self.kubectl(&format!(
                r#"run client-{host} --image=busybox --overrides='{{"spec":{spec}}}' -- sleep 1000"#
            ));
        }

        self.kubectl("rollout status deployment/web --timeout=2m");
        self.kubectl("wait --for=condition=Ready pods --all --timeout=2m");
    }

    /// Runs a script in the client of a host. Returns its output and errors, whether or not it
    /// or kubectl fails.
    fn in_client(&self, host: usize, script: &str) -> String {
        self.file("client.sh", script);
        self.kubectl(&format!(
            r#"exec client-{host} -- sh -c "$(cat client.sh)" 2>&1 || true"#
        ))
    }

    /// Waits until the client of each host gets the page by the Service's name, and reaches the
    /// API through its ClusterIP.
    #[track_caller]
    fn assert_application_works(&self) {
        let requests = "timeout 5 wget -qO- http://web &&
            nc -w 3 $KUBERNETES_SERVICE_HOST $KUBERNETES_SERVICE_PORT -e true && echo ' and API'";
        for host in 0..self.hosts() {
            let what = format!("client-{host} reaches the Service and the API");
            eventually(&what, || {
                let output = self.in_client(host, requests);
                check(output, |text| text.trim() == format!("{PAGE} and API"))
            });
        }
    }
}

impl Deref for Machines {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.0
    }
}

impl DerefMut for Machines {
    fn deref_mut(&mut self) -> &mut Testbed {
        &mut self.0
    }
}

#[test]
fn application_works_on_two_plain_machines() {
    let mut machines = Machines::new(2, Topology::Link, &[]);

    machines.start_all();
    machines.deploy();

    machines.assert_application_works();
}
