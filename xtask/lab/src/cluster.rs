//! A cluster of `luthier` processes, each on its own host, that pulls from one registry.

use crate::{
    Daemon, Network, Outcome, Registry, User, containerd::Containerd, dockerd::Dockerd,
    find_program, output, process::kill_all_in,
};
use nix::mount::{MntFlags, umount2};
use std::{
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
};

/// The IP families of the nodes' addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Families {
    /// IPv4 only.
    V4,
    /// IPv6 only.
    V6,
    /// IPv4, then IPv6.
    Dual,
}

/// The container runtime of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    /// Luthier's own.
    Oci,
    /// A containerd on each host.
    Containerd,
    /// A Docker Engine on each host.
    Docker,
}

/// A test cluster. Host 0 runs the server and the others run agents; host `n` is the node `node-n`.
/// Dropping the cluster runs `luthier down` on each host.
#[derive(Debug)]
pub struct Cluster {
    /// The hosts. The thread that created the cluster is on their switch.
    pub network: Network,
    /// The mirror of every registry, on the switch.
    pub registry: Registry,
    families: Families,
    luthier: PathBuf,
    directory: PathBuf,
    nodes: Vec<Option<Daemon>>,
    runtime: Runtime,
    containerds: Vec<Containerd>,
    dockerds: Vec<Dockerd>,
    /// The user who runs the server in place of root.
    user: Option<User>,
}

impl Cluster {
    /// Creates the hosts and the registry, with all files in `directory`, and starts no node.
    ///
    /// # Errors
    /// As [`Network::enter`] and [`Registry::start`].
    pub fn new(luthier: &Path, directory: &Path, hosts: usize) -> Outcome<Self> {
        Self::on(Network::enter(hosts)?, luthier, directory)
    }

    /// As [`Cluster::new`], on a network that the calling thread has entered.
    ///
    /// # Errors
    /// As [`Registry::start`].
    pub fn on(network: Network, luthier: &Path, directory: &Path) -> Outcome<Self> {
        let hosts = network.hosts();
        let address = (network.switch(), 5000).into();
        let registry = Registry::start(&directory.join("registry"), address)?;
        fs::write(directory.join("registries.yaml"), registry.mirror_config())?;
        // Without name servers, no query leaves the cluster.
        fs::write(directory.join("resolv.conf"), "")?;
        Ok(Self {
            network,
            registry,
            families: Families::V4,
            luthier: luthier.to_owned(),
            directory: directory.to_owned(),
            nodes: (0..hosts).map(|_| None).collect(),
            runtime: Runtime::Oci,
            containerds: Vec::new(),
            dockerds: Vec::new(),
            user: None,
        })
    }

    /// Chooses the addresses of nodes that start afterwards; the default is IPv4. With
    /// [`Families::V6`] the hosts lose their IPv4 addresses, and the registry moves to IPv6. The
    /// ranges of pods and Services are left to the server's flags.
    ///
    /// # Errors
    /// Fails for IPv6 unless the network comes from [`Network::enter_with`].
    pub fn set_families(&mut self, families: Families) -> Outcome {
        self.families = families;
        if families == Families::V6 {
            let address = (self.network.gateway(0).1, 5000).into();
            self.registry = Registry::start(&self.directory.join("registry"), address)?;
            let config = self.registry.mirror_config();
            fs::write(self.directory.join("registries.yaml"), config)?;
            (0..self.nodes.len()).try_for_each(|host| self.network.remove_ipv4(host))?;
        }
        Ok(())
    }

    /// Gives each host [its own](Network::separate_mounts) `/var/lib` and `/var/log`, so that every
    /// node has `/var/lib/kubelet` and the log directories. Without it no node takes them. Call it
    /// before a runtime is chosen or a node is started.
    ///
    /// # Errors
    /// As [`Network::separate_mounts`].
    pub fn use_standard_paths(&mut self) -> Outcome {
        self.network.separate_mounts(&self.directory)
    }

    /// Gives host 0 its own mounts and an ordinary [`User`], who runs its server from then on. Call
    /// it in place of [`Cluster::use_standard_paths`].
    ///
    /// # Errors
    /// Fails without root or overlayfs.
    pub fn run_without_root(&mut self) -> Outcome {
        self.network.separate_mounts(&self.directory)?;
        self.user = Some(User::create(
            &self.network,
            0,
            &self.directory,
            &self.luthier,
        )?);
        fs::create_dir_all(self.data_dir(0))?;
        Ok(chown(self.data_dir(0), Some(User::ID), Some(User::ID))?)
    }

    /// Returns a command that runs its arguments as that user.
    ///
    /// # Panics
    /// Panics without [`Cluster::run_without_root`].
    pub fn user_command(&self) -> Command {
        let user = self.user.as_ref().expect("the cluster should have a user");
        user.command(&self.network)
    }

    /// Chooses the runtime of nodes that start afterwards, and starts its daemon on each host.
    /// The daemons of an earlier choice keep running.
    ///
    /// # Errors
    /// Fails if a daemon does not start.
    pub fn set_runtime(&mut self, runtime: Runtime) -> Outcome {
        self.runtime = runtime;
        for host in 0..self.nodes.len() {
            let directory = |name| self.directory.join(format!("{name}-{host}"));
            let machine = self.network.machine(host)?;
            let mirror = self.registry.address();
            match runtime {
                Runtime::Containerd if self.containerds.len() == host => {
                    let daemon = Containerd::launch(&directory("cri"), machine, mirror)?;
                    self.containerds.push(daemon);
                }
                Runtime::Docker if self.dockerds.len() == host => {
                    let daemon = Dockerd::launch(&directory("docker"), machine, mirror, false)?;
                    self.dockerds.push(daemon);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns a host's containerd. Panics unless [`Cluster::set_runtime`] has started it.
    pub fn containerd(&mut self, host: usize) -> &mut Containerd {
        &mut self.containerds[host]
    }

    /// Returns a host's Docker Engine. Panics unless [`Cluster::set_runtime`] has started it.
    pub fn dockerd(&mut self, host: usize) -> &mut Dockerd {
        &mut self.dockerds[host]
    }

    /// Returns the addresses of a host's node.
    pub fn addresses(&self, host: usize) -> Vec<IpAddr> {
        let (ipv4, ipv6) = (self.network.ipv4(host), self.network.ipv6(host));
        match self.families {
            Families::V4 => vec![ipv4.into()],
            Families::V6 => vec![ipv6.into()],
            Families::Dual => vec![ipv4.into(), ipv6.into()],
        }
    }

    /// Starts every node, passing `server_flags` to the server, and waits until all are Ready.
    ///
    /// # Errors
    /// Fails if a node exits or is not Ready within two minutes.
    pub fn start_all(&mut self, server_flags: &[&str]) -> Outcome {
        self.start_all_with(server_flags, &[])
    }

    /// As [`Cluster::start_all`], passing `agent_flags` to each agent.
    ///
    /// # Errors
    /// As [`Cluster::start_all`].
    pub fn start_all_with(&mut self, server_flags: &[&str], agent_flags: &[&str]) -> Outcome {
        self.start(0, server_flags)?;
        (1..self.nodes.len()).try_for_each(|host| self.start(host, agent_flags))?;
        self.wait_until_ready()
    }

    /// Waits until the node of every host is Ready.
    ///
    /// # Errors
    /// Fails if a node is not Ready within two minutes.
    pub fn wait_until_ready(&self) -> Outcome {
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
        let api = SocketAddr::new(self.addresses(0)[0], 6443);
        let (mut command, ready) = if host == 0 {
            // The kubeconfig then names this address and not loopback.
            let bind = format!("--bind-address={}", api.ip());
            (self.luthier(0, &["server", &bind]), "administrator")
        } else {
            let mut create = Command::new(&self.luthier);
            create.args(["token", "create", "--kubeconfig"]);
            let token = output(create.arg(self.kubeconfig()))?;
            let server = format!("https://{api}");
            let join = ["agent", "--server", &server, "--token", token.trim()];
            (self.luthier(host, &join), "pods can run here")
        };
        command.arg(format!("--node-name=node-{host}"));
        let addresses: Vec<_> = self.addresses(host).iter().map(IpAddr::to_string).collect();
        command.arg(format!("--node-ip={}", addresses.join(",")));
        let file = |name: &str| self.path_on(host, &self.directory.join(name));
        match self.runtime {
            Runtime::Oci => command
                .args(["--disable-default-registry-endpoint", "--private-registry"])
                .arg(file("registries.yaml")),
            Runtime::Containerd => command.args(self.containerds[host].flags()),
            Runtime::Docker => command.args(self.dockerds[host].flags()),
        };
        command.arg("--resolv-conf").arg(file("resolv.conf"));
        command.args(flags);
        let log = self.directory.join(format!("node-{host}.log"));
        self.nodes[host] = Some(Daemon::start(command, &log, ready)?);
        Ok(())
    }

    /// Starts or restarts the server or agent of a host as a user would: with no flag but the data
    /// directory, what an agent needs to join, and `flags`. The node's name is the host name.
    ///
    /// A server returns once its node is Ready. Its kubeconfig names loopback, so it works on
    /// host 0 only.
    ///
    /// # Errors
    /// Fails if the process exits while starting.
    pub fn start_with_defaults(&mut self, host: usize, flags: &[&str]) -> Outcome {
        self.start_on_machine_named(host, &format!("node-{host}"), flags)
    }

    /// As [`Cluster::start_with_defaults`], on a machine with the given host name.
    ///
    /// # Errors
    /// As [`Cluster::start_with_defaults`].
    pub fn start_on_machine_named(&mut self, host: usize, name: &str, flags: &[&str]) -> Outcome {
        let data_dir = self.data_dir(host);
        fs::create_dir_all(&data_dir)?;
        fs::write(
            data_dir.join("registries.yaml"),
            self.registry.mirror_config(),
        )?;

        let mut command = self.network.command(host);
        let rename = r#"echo "$0" >/proc/sys/kernel/hostname && exec "$@""#;
        command.args(["unshare", "--uts", "sh", "-c", rename, name]);
        command.arg(&self.luthier);
        let ready = if host == 0 {
            command.arg("server");
            " is ready"
        } else {
            let mut create = self.network.command(0);
            create.arg(&self.luthier);
            create.args(["token", "create", "--kubeconfig"]);
            let token = output(create.arg(self.kubeconfig()))?;
            let server = format!("https://{}:6443", self.network.ipv4(0));
            command.args(["agent", "--server", &server, "--token", token.trim()]);
            "pods can run here"
        };
        command.arg("--data-dir").arg(data_dir).args(flags);

        let log = self.directory.join(format!("node-{host}.log"));
        self.nodes[host] = Some(Daemon::start(command, &log, ready)?);
        Ok(())
    }

    /// Returns the output of a host's server or agent since its last start.
    pub fn log(&self, host: usize) -> String {
        let log = self.directory.join(format!("node-{host}.log"));
        fs::read_to_string(log).unwrap_or_else(|e| e.to_string())
    }

    /// Kills the server or agent of a host with SIGKILL. Its pods keep running.
    ///
    /// Returns when its locks are free. A child that has not yet called `exec` shares them.
    ///
    /// # Panics
    /// Panics if a lock outlives the node by a minute.
    pub fn kill(&mut self, host: usize) {
        if self.nodes[host].take().is_none() {
            return;
        }
        for lock in ["lock", "network/ipam/lock"].map(|name| self.data_dir(host).join(name)) {
            if lock.exists() {
                output(Command::new("flock").arg("--wait=60").arg(lock).arg("true"))
                    .expect("the lock of a killed node should be released");
            }
        }
    }

    /// Cuts a host's power: its processes end, and its mounts, run directory and network state are
    /// lost. Its data directory stays. The boot id is the machine's, so it does not change.
    ///
    /// # Errors
    /// Fails if the host has never run a node or a mount cannot be removed, and as
    /// [`Network::replace`].
    pub fn power_cycle(&mut self, host: usize) -> Outcome {
        let id = fs::read_to_string(self.data_dir(host).join("id"))?;
        let run_dir = format!("/run/luthier/{:08x}", u32::from_str_radix(id.trim(), 16)?);
        self.kill(host);
        kill_all_in(Path::new(&self.network.path(host)), &run_dir)?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        for point in points.rev() {
            let path = Path::new(point);
            if path.starts_with(self.data_dir(host)) || path.starts_with(&run_dir) {
                umount2(point, MntFlags::MNT_DETACH).map_err(|e| format!("{point}: {e}"))?;
            }
        }
        luthier_fstree::remove(&run_dir).map_err(|e| format!("{run_dir}: {e}"))?;
        self.network.replace(host)
    }

    /// Runs `luthier down` on a host, without a grace period for its pods.
    ///
    /// # Errors
    /// Fails if the command does.
    pub fn down(&mut self, host: usize) -> Outcome {
        self.kill(host);
        output(&mut self.luthier(host, &["down", "--max-grace-period=0"])).map(drop)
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
        let (mut command, program) = match self.user_on(host) {
            Some(user) => (user.command(&self.network), Path::new("luthier")),
            None => (self.network.command(host), &*self.luthier),
        };
        command.arg(program).args(args);
        command
            .arg("--data-dir")
            .arg(self.path_on(host, &self.data_dir(host)));
        command
    }

    fn user_on(&self, host: usize) -> Option<&User> {
        self.user.as_ref().filter(|_| host == 0)
    }

    /// Returns the path at which the node of a host sees a file of the lab.
    fn path_on(&self, host: usize, path: &Path) -> PathBuf {
        self.user_on(host)
            .map_or_else(|| path.to_owned(), |user| user.path(path))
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
