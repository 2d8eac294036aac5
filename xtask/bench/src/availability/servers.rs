//! The server processes, operated through the `luthier` command line.

use super::{
    client::{Client, Connection},
    ensure, eventually,
    network::{AGENT, HOSTS},
};
use crate::{
    Outcome,
    process::{megabytes, program},
};
use luthier::env::Env;
use luthier_lab::{Network, output};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
};
use tempfile::TempDir;
use tokio::net::UnixStream;

/// The servers of one scenario. Dropping this kills them.
pub(crate) struct Servers {
    pub(super) env: Env,
    pub(super) network: Network,
    /// The running processes, by host.
    running: BTreeMap<usize, Child>,
    dir: TempDir,
}

impl Servers {
    pub(super) fn new(network: Network) -> Outcome<Self> {
        Ok(Self {
            env: Env::real(),
            network,
            running: BTreeMap::new(),
            dir: tempfile::tempdir()?,
        })
    }

    fn spawn(&mut self, host: usize, name: &str, line: &str) -> Outcome {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log(host))?;
        let line = format!(
            "{line} --node-name {name} --node-ip {}",
            Network::address(host)
        );
        let child = self
            .command(host, &line)?
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        self.running.insert(host, child);
        Ok(())
    }

    /// Starts an agent that joins the server on `member`, and has the image in `archive`.
    pub(super) async fn start_agent(&mut self, member: usize, archive: &[u8]) -> Outcome {
        let token = self.run(member, "token create").await?;
        let server = Network::address(member);
        let line =
            format!("agent --server https://{server}:6443 --token {token} --resolv-conf /dev/null");
        self.spawn(AGENT, "agent", &line)?;

        let file = self.dir.path().join("image.tar");
        fs::write(&file, archive)?;
        let admin = Client::new(&self.env, &self.data(member))?;
        let mut connection = admin.connect(member).await?;
        eventually(&self.env, async || {
            connection.get("/api/v1/nodes/agent").await
        })
        .await?;
        let mut import = self.command(AGENT, "image import")?;
        self.env
            .blocking(move || output(import.arg(file)).map(drop))
            .await?
    }

    /// Returns the hosts of the running servers.
    fn hosts(&self) -> impl Iterator<Item = usize> {
        self.running.keys().copied().filter(|&host| host != AGENT)
    }

    /// Starts `luthier`, and returns when its API is ready.
    pub(super) async fn start(&mut self, host: usize, line: &str) -> Outcome<Client> {
        self.spawn(host, &format!("master-{host}"), line)?;
        let data = self.data(host);
        eventually(&self.env, async || {
            ensure(
                data.join("kubeconfig").exists(),
                format!("server {host} has not started"),
            )?;
            let client = Client::new(&self.env, &data)?;
            client.connect(host).await?.get("/readyz").await?;
            Ok(client)
        })
        .await
    }

    pub(super) async fn serve(&mut self, host: usize, flags: &str) -> Outcome<Client> {
        self.start(host, &format!("server --disable-agent {flags}"))
            .await
    }

    /// Joins `host` to the cluster with the command that `luthier member add` prints on `member`.
    /// Returns once the new server is a voter.
    pub(super) async fn join(&mut self, host: usize, member: usize) -> Outcome {
        let printed = self.run(member, "member add").await?;
        let (_, flags) = printed
            .split_once("luthier server")
            .ok_or("`luthier member add` printed no command")?;
        self.serve(host, flags).await?;
        eventually(&self.env, async || {
            ensure(
                self.has_metric(host, "etcd_server_is_learner 0").await?,
                "the new server is not a voter",
            )
        })
        .await
    }

    /// Removes the server on `host` by a command on `member`. The removed server then exits.
    pub(super) async fn remove(&mut self, host: usize, member: usize) -> Outcome {
        let listed = self.run(member, "member list").await?;
        let line = listed
            .lines()
            .find(|l| l.contains(&format!("{}:", Network::address(host))));
        let (id, _) = line
            .and_then(|l| l.split_once(' '))
            .ok_or("the server is not in the member list")?;
        self.run(member, &format!("member remove {id}")).await?;
        self.ended(host).await
    }

    /// Waits until `luthier member list` shows exactly `voters` members, all of them voters.
    pub(super) async fn listed(&self, host: usize, voters: usize) -> Outcome {
        eventually(&self.env, async || {
            let listed = self.run(host, "member list").await?;
            let votes = listed.lines().skip(1).map(|l| l.split_whitespace().nth(2));
            ensure(votes.eq(vec![Some("true"); voters]), &listed)
        })
        .await
    }

    /// Returns the host of the store's Raft leader.
    pub(super) async fn leader(&self) -> Outcome<usize> {
        eventually(&self.env, async || {
            for host in self.hosts() {
                if self.has_metric(host, "etcd_server_is_leader 1").await? {
                    return Ok(host);
                }
            }
            Err("the store has no leader".into())
        })
        .await
    }

    /// Returns the number of Raft leaders that the running servers have seen, summed over them.
    pub(super) async fn leader_changes(&self) -> Outcome<usize> {
        const NAME: &str = "etcd_server_leader_changes_seen_total ";
        let mut changes = 0;
        for host in self.hosts() {
            let metrics = self.metrics(host).await?;
            let count = metrics.lines().find_map(|line| line.strip_prefix(NAME));
            changes += count
                .ok_or("no metric of leader changes")?
                .parse::<usize>()?;
        }
        Ok(changes)
    }

    /// Returns the largest resident set that a server has had.
    pub(super) fn peak_megabytes(&self, host: usize) -> Outcome<f64> {
        let status = format!("/proc/{}/status", self.running[&host].id());
        megabytes(&fs::read_to_string(status)?, "VmHWM")
    }

    pub(super) fn signal(&self, host: usize, signal: Signal) -> Outcome {
        Ok(kill(
            Pid::from_raw(self.running[&host].id() as i32),
            signal,
        )?)
    }

    pub(super) async fn stop(&mut self, host: usize, signal: Signal) -> Outcome {
        self.signal(host, signal)?;
        self.ended(host).await
    }

    pub(super) async fn wipe(&self, host: usize) -> Outcome {
        let data = self.data(host);
        Ok(self.env.blocking(|| luthier_fstree::remove(data)).await??)
    }

    pub(super) fn print_logs(&self) {
        for host in HOSTS.into_iter().chain([AGENT]) {
            let log = fs::read_to_string(self.log(host)).unwrap_or_default();
            for line in log.lines().skip(log.lines().count().saturating_sub(20)) {
                eprintln!("host {host}: {line}");
            }
        }
    }

    async fn ended(&mut self, host: usize) -> Outcome {
        let child = self
            .running
            .get_mut(&host)
            .ok_or("the server was not started")?;
        eventually(&self.env, async || {
            ensure(child.try_wait()?.is_some(), "the server is still running")
        })
        .await?;
        self.running.remove(&host);
        Ok(())
    }

    async fn has_metric(&self, host: usize, line: &str) -> Outcome<bool> {
        Ok(self.metrics(host).await?.lines().any(|l| l == line))
    }

    async fn metrics(&self, host: usize) -> Outcome<String> {
        let socket = UnixStream::connect(self.data(host).join("admin/etcd.sock")).await?;
        let mut admin = Connection::over(&self.env, socket).await?;
        admin.get("/metrics").await
    }

    async fn run(&self, host: usize, line: &str) -> Outcome<String> {
        let mut command = self.command(host, line)?;
        self.env.blocking(move || output(&mut command)).await?
    }

    fn command(&self, host: usize, line: &str) -> Outcome<Command> {
        let mut command = self.network.command(host);
        command
            .arg(program()?)
            .args(line.split_whitespace())
            .env("LUTHIER_DATA_DIR", self.data(host))
            .env("KUBECONFIG", self.data(host).join("kubeconfig"))
            .stdin(Stdio::null());
        Ok(command)
    }

    pub(super) fn data(&self, host: usize) -> PathBuf {
        self.dir.path().join(host.to_string())
    }

    fn log(&self, host: usize) -> PathBuf {
        self.data(host).with_extension("log")
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill().and_then(|()| child.wait());
        }

        // Containers and their mounts outlive an agent.
        if self.running.contains_key(&AGENT)
            && let Err(why) = self
                .command(AGENT, "down")
                .and_then(|mut down| output(&mut down))
        {
            eprintln!("the agent's pods were not removed: {why}");
        }
    }
}
