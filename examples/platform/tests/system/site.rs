//! Servers and agents as processes, each on a host that is a network namespace.

use luthier_lab::{Daemon, Image, Network, output, require};
use std::{
    fs,
    net::SocketAddr,
    ops::Range,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};
use tempfile::TempDir;

pub(crate) const IMAGE: &str = "localhost/web:test";
const PROGRAM: &str = env!("CARGO_BIN_EXE_platform");
const USER: &str = "4321";
/// It only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(180);

/// Dropping it purges the agents.
pub(crate) struct Site {
    servers: Vec<Daemon>,
    agents: Vec<Daemon>,
    etcd: Option<Daemon>,
    server_hosts: Range<usize>,
    agent_hosts: Range<usize>,
    is_rootless: bool,
    network: Network,
    directory: TempDir,
}

/// A row of `status`.
#[derive(Debug, PartialEq)]
pub(crate) struct Replica {
    name: String,
    pub(crate) agent: String,
    runs: u64,
}

impl Site {
    pub(crate) fn new(servers: usize, agents: usize) -> Self {
        require::root();
        require::programs(&["busybox", "ip", "nft"]);
        Self {
            servers: vec![],
            agents: vec![],
            etcd: None,
            server_hosts: 0..servers,
            agent_hosts: servers..servers + agents,
            is_rootless: false,
            network: Network::enter(servers + agents).unwrap(),
            directory: TempDir::with_prefix("platform").unwrap(),
        }
    }

    /// Creates one host, on which an ordinary user runs the server, the agent and the client.
    pub(crate) fn without_root() -> Self {
        let mut site = Self::new(1, 0);
        site.agent_hosts = 0..1;
        site.is_rootless = true;
        // The user may have no way to the program's own path.
        output(Command::new("cp").arg(PROGRAM).arg(site.path("platform"))).unwrap();
        site
    }

    pub(crate) fn with_etcd(mut self) -> Self {
        let mut etcd = self.network.command(0);
        etcd.arg(require::program("etcd-3.5"));
        etcd.arg("--data-dir").arg(self.path("etcd"));
        etcd.args(["--listen-client-urls", &etcd_url()]);
        etcd.args(["--advertise-client-urls", &etcd_url()]);
        self.etcd = Some(Daemon::start(etcd, &self.path("etcd.log"), "ready to serve").unwrap());
        self
    }

    pub(crate) fn start(mut self) -> Self {
        let image = Image::busybox().unwrap().archive(IMAGE).unwrap();
        for host in self.agent_hosts.clone() {
            let archives = self.path(&format!("agent-{host}/images/archives"));
            fs::create_dir_all(&archives).unwrap();
            fs::write(archives.join("web.tar"), &image).unwrap();
        }
        if self.is_rootless {
            let owner = format!("{USER}:{USER}");
            output(
                Command::new("chown")
                    .args(["-R", &owner])
                    .arg(self.path("")),
            )
            .unwrap();
        }

        self.start_servers("the server is ready");
        for host in self.agent_hosts.clone() {
            let mut agent = self.agent_command(host, "agent");
            agent.args(["--token-file", "server-0/agent.token"]);
            let log = self.path(&format!("agent-{host}.log"));
            self.agents.push(Daemon::start(agent, &log, "").unwrap());
        }
        until("the agents", || {
            self.status().matches(" Ready ").count() == self.agents.len()
        });
        self
    }

    /// Runs a client's command, and returns its output or its error.
    pub(crate) fn client(&self, args: &[&str]) -> Result<String, String> {
        let mut command = self.command(0, &["timeout", &PATIENCE.as_secs().to_string()]);
        command.env("PLATFORM_TOKEN_FILE", "server-0/client.token");
        output(command.args(args)).map_err(|error| error.to_string())
    }

    pub(crate) fn apply(&self, file: &str) -> Result<String, String> {
        fs::write(self.path("app.yaml"), file).unwrap();
        self.client(&["apply", "app.yaml"])
    }

    /// Returns the replicas of the app `web` that are not deleted.
    pub(crate) fn replicas(&self) -> Vec<Replica> {
        let mut replicas = vec![];
        for row in self.status().lines().filter(|row| row.starts_with("web-v")) {
            if let [name, agent, state, runs, ..] = Vec::from_iter(row.split_whitespace())[..]
                && state != "Stopping"
            {
                replicas.push(Replica {
                    name: name.to_owned(),
                    agent: agent.to_owned(),
                    runs: runs.parse().unwrap(),
                });
            }
        }
        replicas
    }

    pub(crate) fn published_ports(&self) -> Vec<SocketAddr> {
        let hosts = self.agent_hosts.clone();
        hosts
            .map(|host| (Network::address(host), 8080).into())
            .collect()
    }

    pub(crate) fn leader(&self) -> usize {
        let status = self.status();
        let mut hosts = self.server_hosts.clone();
        hosts
            .find(|host| status.contains(&self.address(*host)))
            .unwrap()
    }

    pub(crate) fn kill_server(&self, host: usize) {
        self.servers[host].signal("KILL");
    }

    /// Kills all servers, and starts them again after `outage`.
    pub(crate) fn restart_servers_after(&mut self, outage: Duration) {
        self.servers.clear();
        std::thread::sleep(outage);

        // None is ready before a majority runs.
        self.start_servers("");
        for server in &self.servers {
            until("a server", || server.log().contains("the server is ready"));
        }
    }

    pub(crate) fn etcd_keys(&self) -> String {
        let mut etcdctl = Command::new(require::program("etcdctl-3.5"));
        etcdctl.env_clear().args(["--endpoints", &etcd_url()]);
        output(etcdctl.args(["get", "", "--prefix", "--keys-only"])).unwrap()
    }

    fn start_servers(&mut self, ready: &str) {
        for host in self.server_hosts.clone() {
            let mut server = self.command(host, &[]);
            server.args(["server", "--address", &self.address(host)]);
            server.args(["--data-dir", &format!("server-{host}")]);
            if host > 0 {
                server.args(["--join", &self.address(0)]);
                server.args(["--token-file", "server-0/server.token"]);
            }
            if self.etcd.is_some() {
                server.args(["--etcd", &etcd_url()]);
            }
            let log = self.path(&format!("server-{host}.log"));
            self.servers
                .push(Daemon::start(server, &log, ready).unwrap());
        }
    }

    fn status(&self) -> String {
        self.client(&["status"]).unwrap()
    }

    fn agent_command(&self, host: usize, verb: &str) -> Command {
        // An agent's name is also that of a cgroup, so no other test may have it.
        let unique = self.directory.path().file_name().unwrap().display();
        let name = format!("{unique}-{host}").to_lowercase();

        let mut command = self.command(host, &[]);
        command.args([
            verb,
            "--name",
            &name,
            "--data-dir",
            &format!("agent-{host}"),
        ]);
        command
    }

    /// Returns the command that runs the program on `host`, below `wrapper`.
    fn command(&self, host: usize, wrapper: &[&str]) -> Command {
        let servers = Vec::from_iter(self.server_hosts.clone().map(|host| self.address(host)));
        let mut command = self.network.command(host);
        command.current_dir(&self.directory).args(wrapper);
        command.env("PLATFORM_SERVERS", servers.join(","));
        if self.is_rootless {
            command.args(["setpriv", "--reuid", USER, "--regid", USER]);
            command.args(["--clear-groups", "--pdeathsig", "KILL", "./platform"]);
        } else {
            command.arg(PROGRAM);
        }
        command
    }

    fn address(&self, host: usize) -> String {
        if self.is_rootless {
            return "127.0.0.1:7000".to_owned();
        }
        format!("{}:7000", Network::address(host))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.agents.clear();
        let purge = |host| output(&mut self.agent_command(host, "purge")).err();
        let failures = Vec::from_iter(self.agent_hosts.clone().filter_map(purge));
        assert!(
            failures.is_empty() || std::thread::panicking(),
            "{failures:?}"
        );
    }
}

fn etcd_url() -> String {
    format!("http://{}:2379", Network::address(0))
}

#[track_caller]
pub(crate) fn until(what: &str, holds: impl Fn() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
