//! Clients and watchers that record what they see.

use crate::until;
use bytes::Bytes;
use futures::StreamExt;
use luthier_env::{Cancel, Env, Rng, Task, lock};
use luthier_store::{
    Compare, Delete, ErrorKind, KeyRange, Put, RangeRequest, Revision, Store, Txn, WatchRequest,
};
use luthier_store_raft::testing::{Answer, History, Observation, Operation, Request, WatchHistory};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const KEYS: [&str; 4] = ["k0", "k1", "k2", "k3"];
const CLIENTS_PER_SERVER: usize = 3;
/// The successes on each server that count as progress.
const PROGRESS_OPERATIONS: usize = 60;
/// Bytes that fill the journal and not the state, so that checkpoints are written.
static BALLAST: [u8; 128 << 10] = [0; 128 << 10];

pub(super) struct Workload {
    shared: Arc<Shared>,
    clients: Vec<Task<()>>,
    watchers: Vec<Task<()>>,
}

struct Shared {
    env: Env,
    stop: Cancel,
    state: Mutex<State>,
}

struct State {
    servers: Vec<Arc<dyn Store>>,
    successes: Vec<usize>,
    history: History,
    /// A clock that orders all events.
    ticks: u64,
}

impl State {
    fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }
}

impl Workload {
    pub(super) fn start(servers: Vec<Arc<dyn Store>>) -> Self {
        let env = Env::real();
        let count = servers.len();
        let mut history = History::default();
        let request = WatchRequest::new(KeyRange::all()).with_after(Revision(1));
        let watch = |server| WatchHistory::new(format!("watcher {server}"), request.clone());
        history.watched = (0..count).map(watch).collect();
        let shared = Arc::new(Shared {
            env: env.clone(),
            stop: Cancel::new(),
            state: Mutex::new(State {
                servers,
                successes: vec![0; count],
                history,
                ticks: 0,
            }),
        });

        let client = |number: usize| {
            let work = shared
                .clone()
                .client(number % count, Rng::new(number as u64));
            env.spawn("client", work)
        };
        let watcher = |server| env.spawn("watcher", shared.clone().watcher(server));
        Self {
            clients: (0..count * CLIENTS_PER_SERVER).map(client).collect(),
            watchers: (0..count).map(watcher).collect(),
            shared,
        }
    }

    pub(super) fn replace(&self, server: usize, client: Arc<dyn Store>) {
        lock(&self.shared.state).servers[server] = client;
    }

    pub(super) async fn progress_on_all_servers(&self) {
        let state = &self.shared.state;
        lock(state).successes.fill(0);
        until("all servers serve", async || {
            let successes = &lock(state).successes;
            successes.iter().all(|count| *count >= PROGRESS_OPERATIONS)
        })
        .await;
    }

    /// Stops the clients, and waits until every watcher has seen a last write.
    pub(super) async fn finish(self) -> History {
        self.shared.stop.cancel();
        for client in self.clients {
            client.await.expect("a client has panicked");
        }
        let write = Request::Txn(Txn::new().then(Put::new("last", "")));
        let last = self.shared.call(0, write).await;
        let last = last.expect("the last write should succeed");

        let watchers = self.watchers.len();
        until("all watchers have the last write", async || {
            (0..watchers).all(|server| self.shared.watched(server) == last)
        })
        .await;
        self.watchers.iter().for_each(Task::abort);
        lock(&self.shared.state).history.clone()
    }
}

impl Shared {
    async fn client(self: Arc<Self>, server: usize, mut rng: Rng) {
        let mut written = [Revision(0); KEYS.len()];
        while !self.stop.is_cancelled() {
            let index = rng.below(KEYS.len() as u64) as usize;
            let key = KEYS[index];
            let put = Put::new(key, rng.next_u64().to_string());
            let ballast = Put::new("ballast", Bytes::from_static(&BALLAST));
            let request = match rng.below(10) {
                0..2 => Request::Txn(Txn::new().then(put).otherwise(ballast)),
                2..4 => Request::Txn(Txn::new().then(put.with_prev())),
                4..6 => {
                    let unchanged = Compare::modified(key, written[index]);
                    Request::Txn(Txn::new().when(unchanged).then(put))
                }
                6 => Request::Txn(Txn::new().then(Delete::new(KeyRange::one(key)))),
                _ => Request::Range(RangeRequest::new(KeyRange::all())),
            };
            match self.call(server, request).await {
                Some(revision) => written[index] = revision,
                None => self.env.sleep(Duration::from_millis(200)).await,
            }
        }
    }

    /// Runs and records an operation, and returns its revision if it has succeeded.
    async fn call(&self, server: usize, request: Request) -> Option<Revision> {
        let (store, index) = {
            let mut state = lock(&self.state);
            let operation = Operation::new(server.to_string(), state.tick(), request.clone());
            state.history.operations.push(operation);
            let index = state.history.operations.len() - 1;
            (state.servers[server].clone(), index)
        };
        let result = match request {
            Request::Txn(txn) => store.txn(txn).await.map(Answer::Txn),
            Request::Range(range) => store.range(range).await.map(Answer::Range),
            _ => unreachable!("no other request is made"),
        };
        if matches!(&result, Err(error) if *error.kind() == ErrorKind::Indeterminate) {
            return None;
        }

        let mut state = lock(&self.state);
        state.successes[server] += usize::from(result.is_ok());
        let ended = (state.tick(), result.unwrap_or_else(Answer::Refused));
        let operation = &mut state.history.operations[index];
        operation.ended = Some(ended);
        operation.revision()
    }

    /// Follows one server, and resumes after each fault where it left off.
    async fn watcher(self: Arc<Self>, server: usize) {
        loop {
            let store = lock(&self.state).servers[server].clone();
            let follow = async {
                let request = WatchRequest::new(KeyRange::all()).with_after(self.watched(server));
                let mut changes = store.watch(request).await.ok()?;
                while let Ok(changes) = changes.next().await? {
                    let mut state = lock(&self.state);
                    let seen = (state.tick(), Observation::Changes(changes));
                    state.history.watched[server].seen.push(seen);
                }
                Some(())
            };
            // The client of a killed server would wait for it to come back.
            let _ = self.env.timeout(Duration::from_secs(1), follow).await;
            self.env.sleep(Duration::from_millis(10)).await;
        }
    }

    fn watched(&self, server: usize) -> Revision {
        match lock(&self.state).history.watched[server].seen.last() {
            Some((_, Observation::Changes(changes))) => changes.revision,
            _ => Revision(1),
        }
    }
}
