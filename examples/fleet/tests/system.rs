//! Three servers and two agents as processes, with real containers.
#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "../src/app.rs"]
mod app;
#[path = "system/network.rs"]
mod network;
#[path = "system/running.rs"]
mod running;

use app::App;
use luthier::fleet::{Client, Env, Machine, State, Work, containers::oci::ProcessOptions};
use luthier_lab::{Daemon, Image, Network, output, require};
use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    time::Duration,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const IMAGE: &str = "web:test";
const AGENT_HOSTS: [usize; 2] = [3, 4];
/// It only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(180);

/// Five hosts and their directories. Dropping it removes their containers.
struct Lab {
    network: Network,
    directory: TempDir,
    runtime: Runtime,
    env: Env,
}

impl Lab {
    fn new() -> Self {
        // The runtime's threads must start in the namespace of the switch.
        let network = Network::enter(5).unwrap();
        let runtime = Runtime::new().unwrap();
        let lab = Self {
            network,
            directory: TempDir::new().unwrap(),
            env: runtime.block_on(async { Env::real() }),
            runtime,
        };

        let script = "trap exit TERM; httpd -f -p 80 & wait";
        let image = Image::busybox().unwrap();
        let archive = image.with_command(&["sh", "-c", script]).archive(IMAGE);
        let archive = archive.unwrap();
        for host in AGENT_HOSTS {
            let archives = lab.directory(host).join("images/archives");
            fs::create_dir_all(&archives).unwrap();
            fs::write(archives.join("web.tar"), &archive).unwrap();
        }
        lab
    }

    fn directory(&self, host: usize) -> PathBuf {
        self.directory.path().join(host.to_string())
    }

    /// Returns the name of an agent. It also names a cgroup, so no other test may have it.
    fn name_of(&self, host: usize) -> String {
        let unique = self.directory.path().file_name().unwrap().to_string_lossy();
        format!("{}-{host}", unique.trim_start_matches('.').to_lowercase())
    }

    fn host_of(&self, work: &Work<App>) -> usize {
        let is_bound = |host: &usize| work.agent == Some(self.name_of(*host));
        AGENT_HOSTS.into_iter().find(is_bound).unwrap()
    }

    fn command(&self, host: usize, args: &[&str]) -> Command {
        let mut command = self.network.command(host);
        command.arg(env!("CARGO_BIN_EXE_luthier-example-fleet"));
        command.arg(self.directory(host)).args(args);
        command
    }

    fn start(&self, host: usize, args: &[&str], ready: &str) -> Daemon {
        let log = self.directory(host).with_extension("log");
        Daemon::start(self.command(host, args), &log, ready).unwrap()
    }

    fn wait<T>(&self, what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
        let found = self.runtime.block_on(async {
            let attempts = async {
                loop {
                    if let Some(found) = probe().await {
                        return found;
                    }
                    self.env.sleep(Duration::from_millis(200)).await;
                }
            };
            self.env.timeout(PATIENCE, attempts).await
        });
        found.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
    }

    /// Returns whether the container of `work` accepts a connection from its agent's host.
    fn serves(&self, work: &Work<App>) -> bool {
        let State::Running(addresses) = &work.state else {
            return false;
        };
        let address = SocketAddr::new(addresses[0], 80);
        let connect = || TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
        self.network.within(self.host_of(work), connect).unwrap()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let mut failures = Vec::new();
        for host in AGENT_HOSTS {
            let mut purge = self.command(host, &["purge", &self.name_of(host)]);
            failures.extend(output(&mut purge).err());
        }
        assert!(
            failures.is_empty() || std::thread::panicking(),
            "{failures:?}"
        );
    }
}

/// Finds a token in a server's output.
fn token<'a>(output: &'a str, role: &str) -> &'a str {
    let prefix = format!("{role} token: ");
    let mut lines = output.lines();
    lines.find_map(|line| line.strip_prefix(&prefix)).unwrap()
}

fn address_of(host: usize) -> String {
    format!("{}:7000", Network::address(host))
}

#[test]
fn containers_with_addresses_survive_kill_9_of_the_leader_and_of_an_agent() {
    require::root();
    require::programs(&["busybox", "ip"]);

    let lab = Lab::new();
    let first = address_of(0);
    let mut servers = vec![lab.start(0, &["server", &first], "client token")];
    let log = servers[0].log();
    let [server_token, agent_token, client_token] =
        ["server", "agent", "client"].map(|role| token(&log, role));
    for host in [1, 2] {
        let args = ["server", &address_of(host), "--join", &first, server_token];
        servers.push(lab.start(host, &args, "client token"));
    }

    // Agents and the client are given only the first server, which leads.
    let start_agent = |host: usize| {
        let args = ["agent", &first, agent_token, &lab.name_of(host)];
        lab.start(host, &args, "")
    };
    let mut agents = Vec::from(AGENT_HOSTS.map(start_agent));
    let machine = Machine::real(&lab.env, lab.directory(5));
    let client = Client::<App>::new(&machine, &first, client_token).unwrap();
    lab.wait("two live agents", async || {
        let agents = client.agents().await.ok()?;
        (agents.iter().filter(|agent| agent.is_live).count() == 2).then_some(())
    });
    let create = |server: &str, name| {
        let mut command = lab.command(1, &["create", server, client_token, name, IMAGE]);
        output(&mut command).unwrap();
    };
    let serving = |name: &str, condition: &dyn Fn(&Work<App>) -> bool| {
        lab.wait(name, async || {
            let work = client.get(name).await.ok()??;
            (condition(&work) && lab.serves(&work)).then_some(work)
        })
    };
    create(&first, "web");
    let before = serving("web", &|_| true);
    let listed = output(&mut lab.command(1, &["list", &first, client_token])).unwrap();
    assert!(
        listed.starts_with("web") && listed.contains("Running"),
        "{listed}"
    );

    let leader = lab.wait("a leader", async || client.leader().await.ok()?);
    let leader = (0..3).find(|host| address_of(*host) == leader).unwrap();
    let lost = lab.host_of(&before);
    for mut daemon in [servers.remove(leader), agents.remove(lost - AGENT_HOSTS[0])] {
        daemon.signal("KILL");
        daemon.wait();
    }

    // The container has outlived its agent, and the status shows that it may have.
    let moved = serving("web", &|work| work.agent != before.agent);
    assert!(moved.runs > before.runs && moved.unconfirmed.contains(&lab.name_of(lost)));
    assert!(lab.serves(&before));
    create(&address_of((leader + 1) % 3), "later");
    serving("later", &|_| true);

    agents.push(start_agent(lost));
    serving("web", &|work| work.unconfirmed.is_empty());
    assert!(!lab.serves(&before));

    lab.wait("the deletion", async || {
        client.delete("web").await.ok()?;
        client.get("web").await.ok()?.is_none().then_some(())
    });
    assert!(!lab.serves(&moved));
}
