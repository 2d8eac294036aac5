//! The `ControlLoop` contract, run against the examples' loops over a store, and `SchedulingLoop`.

#[path = "../../../../../examples/orchestrator-parts/src/agent.rs"]
mod batch;

use super::{SECOND, networks, runtimes};
use luthier::{
    async_trait,
    core::{
        ControlLoop,
        testing::{Fixture, verify_strict},
    },
    env::{Env, lock},
    orchestrator::{Mirror, SchedulingLoop},
    runtime::{Program, Simulated},
    sched::FirstFit,
    store::{MemoryStore, StoreExt},
};
use luthier_example_custom_orchestrator::{Heartbeat, Job, Node, NodeAgent, NodeMonitor};
use serde_json::{Value, json};
use std::{
    fmt,
    sync::{Arc, Mutex},
};

#[tokio::test(start_paused = true)]
async fn node_agent_passes_the_contract() {
    let job = json!({ "node": "n", "running": false });
    let work = Work("jobs/a", job, |job| job["running"] == true);
    verify(work, "nobody".to_owned(), |env, store| NodeAgent {
        node: "n".into(),
        jobs: Job::mirror(env, store),
        runtime: runtimes::simulated(env),
        network: networks::simulated(),
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn heartbeat_passes_the_contract() {
    let work = Work("nodes/a", node(), |node| node["cpu_millis"] == 7);
    verify(work, (), |env, store| Heartbeat {
        nodes: Mirror::start(env, store, "nodes/"),
        name: "a".into(),
        node: Node { cpu_millis: 7 },
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_monitor_passes_the_contract() {
    let work = Work("nodes/a", node(), Value::is_null);
    verify(work, "nobody".to_owned(), |env, store| {
        NodeMonitor::new(Mirror::start(env, store, "nodes/"))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn batch_agent_passes_the_contract() {
    let work = Work("jobs/a", json!({ "host": "n" }), |job| job["exit"] == 0);
    verify(work, "nobody".to_owned(), |env, store| {
        let runtime =
            Simulated::new(env.clone()).with_programs(|_| Program::new().with_exit(SECOND, 0));
        batch::Agent {
            host: "n",
            jobs: Mirror::start(env, store, "jobs/"),
            runtime,
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn scheduling_loop_passes_the_contract() {
    let work = Work("jobs/a", json!(Job::default()), |job| job["node"] == "n");
    verify(work, (), |env, store| {
        let nodes = Mirror::<Node>::start(env, store.clone(), "nodes/");
        SchedulingLoop::new(FirstFit, Job::mirror(env, store), nodes)
    })
    .await;
}

fn node() -> Value {
    json!({ "cpu_millis": 1000 })
}

/// A key, a value that gives the loop work, and a test for the value that it must leave there.
#[derive(Debug)]
struct Work(&'static str, Value, fn(&Value) -> bool);

type Build<L> = fn(&Env, Arc<MemoryStore>) -> L;

async fn verify<L: ControlLoop>(work: Work, nobody: L::Key, build: Build<L>) {
    let fixture = OverStore {
        work,
        nobody,
        build,
        store: Mutex::default(),
    };
    verify_strict(&fixture).await.assert_passed();
}

struct OverStore<L: ControlLoop> {
    work: Work,
    nobody: L::Key,
    build: Build<L>,
    store: Mutex<Option<Arc<MemoryStore>>>,
}

impl<L: ControlLoop> OverStore<L> {
    fn store(&self) -> Arc<MemoryStore> {
        lock(&self.store).clone().unwrap()
    }

    async fn value(&self) -> Value {
        let entry = self.store().get(self.work.0).await.unwrap();
        entry.map_or(Value::Null, |e| serde_json::from_slice(&e.value).unwrap())
    }
}

impl<L: ControlLoop> fmt::Debug for OverStore<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.work.fmt(f)
    }
}

#[async_trait]
impl<L: ControlLoop> Fixture for OverStore<L> {
    type Loop = L;

    async fn open(&self, env: &Env) -> L {
        let store = Arc::new(MemoryStore::new(env));
        store.put("nodes/n", node().to_string()).await.unwrap();
        *lock(&self.store) = Some(store.clone());
        self.change().await;
        (self.build)(env, store)
    }

    async fn change(&self) {
        let Work(key, value, _) = &self.work;
        self.store().put(*key, value.to_string()).await.unwrap();
    }

    async fn settled(&self) -> bool {
        (self.work.2)(&self.value().await)
    }

    async fn state(&self) -> String {
        self.value().await.to_string()
    }

    fn nobody(&self) -> L::Key {
        self.nobody.clone()
    }
}
