//! Several servers and agents, each in its own network namespace. Pods run host programs.

use crate::sandbox::Sandbox;
use luthier_lab::{Daemon, Network};
use std::{collections::BTreeMap, ops::Deref};

/// Host `N` has the node name and the data directory `hN`.
pub(crate) struct Hosts {
    pub(crate) running: BTreeMap<usize, Daemon>,
    pub(crate) network: Network,
    /// `NAME=VALUE` for each process that starts.
    pub(crate) environment: Vec<String>,
    sandbox: Sandbox,
}

impl Hosts {
    pub(crate) fn new(count: usize) -> Self {
        let sandbox = Sandbox::new();
        std::os::unix::fs::symlink("h0", sandbox.data()).unwrap();
        Self {
            running: BTreeMap::new(),
            network: Network::enter(count).unwrap(),
            environment: vec!["LUTHIER_NETWORK=none".to_owned()],
            sandbox,
        }
    }

    /// Kills the process of `host`, starts `luthier` with `args`, and waits for the text `ready`.
    pub(crate) fn start(&mut self, host: usize, args: &str, ready: &str) {
        self.running.remove(&host);
        let mut command = self.network.command(host);
        command
            .current_dir(self.path())
            .arg("env")
            .args(&self.environment);
        command
            .arg(env!("CARGO_BIN_EXE_luthier"))
            .args(args.split_whitespace());
        let log = self.path().join(format!("h{host}.log"));
        self.running
            .insert(host, Daemon::start(command, &log, ready).unwrap());
    }

    pub(crate) fn server(&mut self, host: usize, flags: &str) {
        self.server_until(host, flags, "administrator");
    }

    pub(crate) fn server_until(&mut self, host: usize, flags: &str, ready: &str) {
        let (node, ip) = (self.node_flags(host), self.network.ipv4(host));
        self.start(
            host,
            &format!("server {node} --bind-address {ip} {flags}"),
            ready,
        );
    }

    /// Starts servers on the first `count` hosts, and waits until all vote.
    pub(crate) fn servers(&mut self, count: usize, flags: &str) {
        self.server(0, flags);
        let printed = self.sh("luthier member add -d h0 | grep -o -e '--server.*'");
        (1..count).for_each(|host| self.server(host, &format!("{flags} {printed}")));
        self.until(&format!(
            "[ $(luthier member list | grep -c ' true ') = {count} ]"
        ));
    }

    /// Starts an agent that is given only the first server.
    pub(crate) fn agent(&mut self, host: usize, flags: &str) {
        let (node, first) = (self.node_flags(host), Network::address(0));
        let args = format!("agent {node} --server https://{first}:6443 {flags}");
        self.start(host, &args, "pods can run here");
    }

    /// Waits until a shell condition holds.
    pub(crate) fn until(&self, condition: &str) {
        self.sh(&format!(
            "until {{ {condition}; }} >last 2>&1; do
               [ $SECONDS -lt 90 ] || {{ cat last; exit 1; }}; sleep 0.5
             done"
        ));
    }

    fn node_flags(&self, host: usize) -> String {
        format!(
            "-d h{host} --node-name h{host} --node-ip {}",
            self.network.ipv4(host)
        )
    }
}

impl Deref for Hosts {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}

/// Returns a DaemonSet whose pods print `name`. It needs the controllers, the scheduler and all nodes.
pub(crate) fn daemon_set(name: &str) -> String {
    let command = ["/bin/sh", "-c", &format!("echo {name}; exec sleep 3600")];
    serde_json::json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": name },
        "spec": {
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "containers": [{ "name": "c", "image": "host:/bin/sh", "command": command }] },
            },
        },
    }).to_string()
}
