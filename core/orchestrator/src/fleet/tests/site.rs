//! Simulated machines with real directories, which a test can copy and damage.

use super::*;
use crate::fleet::{
    agent::Identity,
    connection::{Connection, parse_addresses, parse_token},
    machine::{Listener, PeerPort, Platform, Socket},
    protocol::{Offer, Process, Request},
};
use luthier_env::{Disk, MemoryDisk, RealDisk, SkewedClock, Task, VirtualClock};
use luthier_store_raft::Tls;
use serde_json::Value;
use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const DAY_NANOS: i64 = 86_400 * 1_000_000_000;

pub(super) struct Site {
    pub(super) sim: Sim,
    pub(super) clock: Arc<SkewedClock>,
    pub(super) remote: MemoryDisk,
    pub(super) backups: Backups,
    connects: Arc<AtomicUsize>,
    machines: SimulatedMachines,
    root: tempfile::TempDir,
    tokens: OnceLock<[String; 3]>,
}

pub(super) fn on_site(test: impl AsyncFnOnce(Site) + Send + 'static) {
    Simulation::new(1)
        .with_time_limit(60 * MINUTE)
        .with_ignored_panic("planted")
        .run(async |sim: Sim| {
            let remote = MemoryDisk::new();
            let site = Site {
                clock: Arc::new(SkewedClock::new(
                    Arc::new(VirtualClock::new(sim.env.wall())),
                    0,
                )),
                backups: Backups::on(Arc::new(remote.clone())),
                remote,
                connects: Arc::default(),
                machines: SimulatedMachines::new(&sim),
                sim,
                root: tempfile::tempdir().unwrap(),
                tokens: OnceLock::new(),
            };
            test(site).await;
        });
}

impl Site {
    pub(super) fn machine(&self, name: &str) -> Machine {
        let mut machine = self.machines.boot(name);
        machine.env = machine.env.node(name, Some(self.clock.clone()));
        machine.platform = Arc::new(OnDisk {
            directory: self.path(name),
            sockets: machine.platform,
            connects: self.connects.clone(),
        });
        machine
    }

    /// Returns the settings of the server on the machine `s<number>`.
    pub(super) fn server(&self, number: u8) -> ServerBuilder<Job> {
        Server::builder(
            &self.machine(&format!("s{number}")),
            &format!("10.0.0.{number}:7000"),
        )
        .with_agent_timeout(10 * MINUTE)
    }

    pub(super) fn joining(&self, number: u8, seed: u8) -> ServerBuilder<Job> {
        self.server(number).with_join(
            &format!("10.0.0.{seed}:7000"),
            &self.tokens.get().unwrap()[0],
        )
    }

    pub(super) async fn found(&self) -> Server {
        let server = self.server(1).start().await.unwrap();
        let tokens = [Role::Server, Role::Agent, Role::Client].map(|role| server.token(role));
        self.tokens.set(tokens).unwrap();
        server
    }

    pub(super) fn client(&self) -> Client<Job> {
        Client::new(
            &self.machine("laptop"),
            FIRST,
            &self.tokens.get().unwrap()[2],
        )
        .unwrap()
    }

    pub(super) fn agent(&self, name: &str, host: &Host) -> Task<Result<Infallible>> {
        let agent = host.agent(&self.machine(name), name);
        let token = self.tokens.get().unwrap()[1].clone();
        self.sim
            .env
            .spawn("agent", async move { agent.run(FIRST, &token).await })
    }

    /// Opens the identity of the agent `name`, without running it.
    pub(super) async fn identity(&self, machine: &str, name: &str) -> (Identity, Connection) {
        let token = parse_token(&self.tokens.get().unwrap()[1]).unwrap();
        let seeds = parse_addresses(FIRST).unwrap();
        Identity::connect(&self.machine(machine), name, seeds, &token)
            .await
            .unwrap()
    }

    pub(super) fn connection(&self, token: &str) -> Connection {
        let seeds = parse_addresses(FIRST).unwrap();
        Connection::new(&self.machine("caller"), seeds, &parse_token(token).unwrap()).unwrap()
    }

    /// Returns the content of the identity in `folder`.
    pub(super) fn stored(&self, folder: &str) -> Value {
        let file = std::fs::read(self.path(folder).join("identity.json")).unwrap();
        serde_json::from_slice::<Value>(&file).unwrap()["content"].take()
    }

    /// Returns the number of attempts to connect since the last call.
    pub(super) fn take_connects(&self) -> usize {
        self.connects.swap(0, Ordering::Relaxed)
    }

    /// Stops an agent once it has saved its position, and checks that it had not ended.
    pub(super) async fn stop(&self, agent: Task<Result<Infallible>>) {
        self.sleep(SECOND).await;
        agent.abort();
        agent.await.unwrap_err();
    }

    pub(super) async fn run(&self, name: &str, agent: &str) {
        let client = self.client();
        let spec = Job {
            place: Some(agent.to_owned()),
            ..job("web")
        };
        client.create(name, &spec).await.unwrap();
        client.until(name, is_running).await.unwrap();
    }

    pub(super) async fn newest_backup(&self) -> Backup {
        let name = self.backups.list().unwrap().pop().unwrap();
        self.backups.read(&self.sim.env, &name).await.unwrap()
    }

    pub(super) async fn restore(&self) -> Result<()> {
        Server::restore(&self.machine("s1"), self.newest_backup().await).await
    }

    pub(super) async fn sleep(&self, time: Duration) {
        self.sim.env.sleep(time).await;
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(super) fn remove(&self, name: &str) {
        luthier_fstree::remove(self.path(name)).unwrap();
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        self.remove(to);
        luthier_fstree::copy(&self.path(from), &self.path(to)).unwrap();
    }
}

pub(super) async fn heartbeat(connection: &Connection, process: Process) -> Result<Value> {
    let request = Request::Heartbeat {
        process,
        offer: Offer::default(),
        known: vec![],
        takes_deltas: false,
    };
    connection.call(&request).await
}

/// Returns the IDs of the runs on `host`, sorted.
pub(super) async fn runs(host: &Host) -> Vec<String> {
    let views = host.runtime.views().await.unwrap();
    let mut ids = Vec::from_iter(views.into_iter().map(|pod| pod.pod_uid));
    ids.sort();
    ids
}

#[derive(Debug)]
struct OnDisk {
    directory: PathBuf,
    sockets: Arc<dyn Platform>,
    connects: Arc<AtomicUsize>,
}

#[async_trait::async_trait]
impl Platform for OnDisk {
    fn directory(&self) -> Option<&Path> {
        Some(&self.directory)
    }

    fn is_remote(&self, ip: IpAddr) -> bool {
        !ip.is_loopback()
    }

    fn disk(&self, folder: &'static str) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(RealDisk::new(self.directory.join(folder))?))
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        self.sockets.resolve(host, port).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        self.sockets.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Socket> {
        self.connects.fetch_add(1, Ordering::Relaxed);
        self.sockets.connect(address).await
    }

    async fn peers(&self, address: SocketAddr, tls: Tls) -> io::Result<Arc<dyn PeerPort>> {
        self.sockets.peers(address, tls).await
    }
}
