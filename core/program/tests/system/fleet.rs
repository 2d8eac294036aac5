//! A server of the example `arena`, and agents whose runs exist only in memory.

use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use luthier_env::{Env, lock};
use luthier_lab::Daemon;
use luthier_orchestrator::fleet::{
    Agent, Client, Driver, DriverError, Grant, Machine, Spec, State, Stream,
};
use luthier_sched::{PodInfo, Resources};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    env, fs,
    io::Cursor,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;
use tokio::{io, runtime::Runtime};

/// Each test has a network namespace of its own.
pub(crate) const ADDRESS: &str = "127.0.0.1:7400";

/// The spec of `arena`, whose server has a game request a tenth of a core.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Game {
    command: [Behavior; 1],
    map: String,
}

/// The course of a run, and of its output.
#[derive(Copy, Clone, Serialize, Deserialize)]
pub(crate) enum Behavior {
    /// It prints its map.
    Print,
    /// It exits with the code 3, and with its map as the message. The driver has no log of it.
    Crash,
    /// Its output has no end.
    Flood,
    /// Its output never arrives.
    Hang,
}

#[derive(Clone)]
struct Engine {
    env: Env,
    runs: Arc<Mutex<BTreeMap<String, Game>>>,
}

pub(crate) struct Fleet {
    pub(crate) server: Daemon,
    pub(crate) client: Client<Game>,
    pub(crate) runtime: Runtime,
    env: Env,
    pub(crate) directory: TempDir,
}

impl Fleet {
    /// Confines the calling thread to loopback, and starts the server.
    pub(crate) fn start() -> Self {
        luthier_lab::isolate().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let env = runtime.block_on(async { Env::real() });

        let server = start_server(directory.path());
        let machine = Machine::real(&env, directory.path());
        let token = read_token(directory.path(), "client");
        let client = runtime.block_on(async { Client::new(&machine, ADDRESS, &token) });
        Self {
            server,
            client: client.unwrap(),
            runtime,
            env,
            directory,
        }
    }

    pub(crate) fn restart_server(&mut self) {
        self.server = start_server(self.directory.path());
    }

    /// Starts an agent that has room for `games`.
    pub(crate) fn add_agent(&self, name: &str, games: i64) {
        let machine = Machine::real(&self.env, self.directory.path().join(name));
        let engine = Engine {
            env: self.env.clone(),
            runs: Arc::default(),
        };
        let agent = Agent::new(&machine, name, Resources::new(games * 100, 1 << 30), engine);
        let token = self.token("agent");
        self.runtime.spawn(async move {
            let Err(error) = agent.run(ADDRESS, &token).await;
            panic!("{error:?}");
        });
    }

    pub(crate) fn create(&self, names: &[impl AsRef<str>], behavior: Behavior, map: &str) {
        let game = Game {
            command: [behavior],
            map: map.to_owned(),
        };
        let works = Vec::from_iter(names.iter().map(|name| (name, game.clone())));
        for result in self.runtime.block_on(self.client.create_all(&works)) {
            result.unwrap();
        }
    }

    pub(crate) fn token(&self, role: &str) -> String {
        read_token(self.directory.path(), role)
    }

    pub(crate) fn issue(&self, grant: &Grant) -> String {
        let ttl = Duration::from_secs(600);
        let issued = async { self.issuer().issue_token_with(grant, ttl).await };
        self.runtime.block_on(issued).unwrap()
    }

    pub(crate) fn revoke(&self, token: &str) {
        let revoked = async { self.issuer().revoke_token(token).await };
        self.runtime.block_on(revoked).unwrap();
    }

    fn issuer(&self) -> Client<Game> {
        let machine = Machine::real(&self.env, self.directory.path());
        Client::new(&machine, ADDRESS, &self.token("server")).unwrap()
    }
}

fn start_server(directory: &Path) -> Daemon {
    let test = env::current_exe().unwrap();
    let arena = test.ancestors().nth(2).unwrap().join("examples/arena");
    assert!(
        arena.exists(),
        "this test needs arena: run `cargo build --examples`"
    );

    let mut command = Command::new(arena);
    command.args(["server", "--address", ADDRESS, "--data-dir"]);
    command.arg(directory.join("server"));
    Daemon::start(
        command,
        &directory.join("server.log"),
        "the server is ready",
    )
    .unwrap()
}

fn read_token(directory: &Path, role: &str) -> String {
    fs::read_to_string(directory.join(format!("server/{role}.token"))).unwrap()
}

impl Spec for Game {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }
}

#[async_trait]
impl Driver<Game> for Engine {
    async fn start(&self, id: &str, game: &Game) -> Result<(), DriverError> {
        lock(&self.runs).insert(id.to_owned(), game.clone());
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let state = |game: &Game| match game.command {
            [Behavior::Crash] => State::Exited(3),
            _ => State::Running(vec![]),
        };
        let runs = lock(&self.runs);
        Ok(runs
            .iter()
            .map(|(id, game)| (id.clone(), state(game)))
            .collect())
    }

    async fn open(&self, id: &str, _request: Value) -> Result<Stream, DriverError> {
        let game = lock(&self.runs).get(id).cloned().ok_or("it has no log")?;
        match game.command {
            [Behavior::Print] => Ok(Stream::new(io::join(Cursor::new(game.map), io::sink()))),
            [Behavior::Crash] => Err("it has no log".into()),
            [Behavior::Flood] => Ok(Stream::new(io::join(io::repeat(b'x'), io::sink()))),
            [Behavior::Hang] => std::future::pending().await,
        }
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        Some(lock(&self.runs).get(id)?.map.clone())
    }

    fn detail(&self, id: &str) -> Value {
        json!({ "loaded": lock(&self.runs).get(id).map(|game| &game.map) })
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let tick = |env: Env| async {
            env.sleep(Duration::from_millis(100)).await;
            Some(((), env))
        };
        futures::stream::unfold(self.env.clone(), tick).boxed()
    }
}
