//! A cluster of `luthier` processes, each on its own host, that pulls from one registry.

use crate::{Daemon, Network, Outcome, Registry, find_program, output};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// A test cluster. Host 0 runs the server and the others run agents; host `n` is the node `node-n`.
/// Dropping the cluster runs `luthier down` on each host.
#[derive(Debug)]
pub struct Cluster {
    /// The hosts. The thread that created the cluster is on their switch.
    pub network: Network,
    /// The mirror of every registry, on the switch.
    pub registry: Registry,
    luthier: PathBuf,
    directory: PathBuf,
    nodes: Vec<Option<Daemon>>,
}

impl Cluster {
    /// Creates the hosts and the registry, with all files in `directory`, and starts no node.
    ///
    /// # Errors
    /// As [`Network::enter`] and [`Registry::start`].
    pub fn new(luthier: &Path, directory: &Path, hosts: usize) -> Outcome<Self> {
        let network = Network::enter(hosts)?;
        let address = (network.switch(), 5000).into();
        let registry = Registry::start(&directory.join("registry"), address)?;
        fs::write(directory.join("registries.yaml"), registry.mirror_config())?;
        // Without name servers, no query leaves the cluster.
        fs::write(directory.join("resolv.conf"), "")?;
        Ok(Self {
            network,
            registry,
            luthier: luthier.to_owned(),
            directory: directory.to_owned(),
            nodes: (0..hosts).map(|_| None).collect(),
        })
    }

    /// Starts every node, passing `server_flags` to the server, and waits until all are Ready.
    ///
    /// # Errors
    /// Fails if a node exits or is not Ready within two minutes.
    pub fn start_all(&mut self, server_flags: &[&str]) -> Outcome {
        self.start(0, server_flags)?;
        (1..self.nodes.len()).try_for_each(|host| self.start(host, &[]))?;
        let kubectl = find_program("kubectl").ok_or("kubectl is not installed")?;
        for host in 0..self.nodes.len() {
            for state in ["create", "condition=Ready"] {
                let mut wait = Command::new(&kubectl);
                wait.args(["wait", "--timeout=2m", "--for", state]);
                wait.arg(format!("node/node-{host}"));
                wait.env("HOME", &self.directory);
                output(wait.env("KUBECONFIG", self.kubeconfig()))?;
            }
        }
        Ok(())
    }

    /// Starts or restarts the server or agent of a host.
    ///
    /// # Errors
    /// Fails if the process exits while starting.
    pub fn start(&mut self, host: usize, flags: &[&str]) -> Outcome {
        let (mut command, ready) = if host == 0 {
            // The kubeconfig then names this address and not loopback.
            let bind = format!("--bind-address={}", Network::address(0));
            (self.luthier(0, &["server", &bind]), "administrator")
        } else {
            let mut create = Command::new(&self.luthier);
            create.args(["token", "create", "--kubeconfig"]);
            let token = output(create.arg(self.kubeconfig()))?;
            let server = format!("https://{}:6443", Network::address(0));
            let join = ["agent", "--server", &server, "--token", token.trim()];
            (self.luthier(host, &join), "pods can run here")
        };
        command.arg(format!("--node-name=node-{host}"));
        command.arg(format!("--node-ip={}", Network::address(host)));
        let file = |name: &str| self.directory.join(name);
        command
            .arg("--private-registry")
            .arg(file("registries.yaml"));
        command.arg("--disable-default-registry-endpoint");
        command.arg("--resolv-conf").arg(file("resolv.conf"));
        command.args(flags);
        let log = file(&format!("node-{host}.log"));
        self.nodes[host] = Some(Daemon::start(command, &log, ready)?);
        Ok(())
    }

    /// Kills the server or agent of a host with SIGKILL. Its pods keep running.
    pub fn kill(&mut self, host: usize) {
        self.nodes[host] = None;
    }

    /// Runs `luthier down` on a host.
    ///
    /// # Errors
    /// Fails if the command does.
    pub fn down(&mut self, host: usize) -> Outcome {
        self.kill(host);
        output(&mut self.luthier(host, &["down"])).map(drop)
    }

    /// Returns the process id of a host's server or agent, if it is running.
    pub fn pid(&self, host: usize) -> Option<u32> {
        self.nodes[host].as_ref().map(Daemon::id)
    }

    /// Returns a host's data directory.
    pub fn data_dir(&self, host: usize) -> PathBuf {
        self.directory.join(format!("node-{host}"))
    }

    /// Returns the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir(0).join("kubeconfig")
    }

    fn luthier(&self, host: usize, args: &[&str]) -> Command {
        let mut command = self.network.command(host);
        command.arg(&self.luthier).args(args);
        command.arg("--data-dir").arg(self.data_dir(host));
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for host in (0..self.nodes.len()).rev() {
            if self.data_dir(host).join("id").exists()
                && let Err(why) = self.down(host)
            {
                eprintln!("{why}");
            }
        }
    }
}
