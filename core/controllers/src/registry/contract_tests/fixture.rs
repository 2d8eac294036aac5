//! A fixture that gives one controller work through an API server.

use crate::registry::{ControllerContext, Scoped};
use http::Request;
use kube::Client;
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{
    ControlLoop,
    testing::{Fixture, strict_test_cases},
};
use luthier_env::{Env, lock};
use luthier_kube::Informers;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The wait before each look at the API, in which a controller's remaining writes arrive.
const PAUSE: Duration = Duration::from_secs(10);

/// One unit of work, which is repeated under new names. `NAME` stands for the name.
pub(super) struct Work {
    /// The method, path and body of each request.
    requests: Vec<(&'static str, String, Value)>,
    /// The path of the collection that shows the result.
    results: String,
    /// A JSON pointer that an object with the name must have, or `None` if none may remain.
    field: Option<&'static str>,
}

impl Work {
    /// Creates an object in `collection`, and expects the controller to remove it.
    pub(super) fn new(collection: &str, object: Value) -> Self {
        let empty = Self {
            requests: vec![],
            results: String::new(),
            field: None,
        };
        empty.and(collection, object)
    }

    /// Creates another object, to which the expectation moves.
    pub(super) fn and(mut self, collection: &str, mut object: Value) -> Self {
        object["metadata"]["name"] = "NAME".into();
        self.results = collection.to_owned();
        self.requests.push(("POST", collection.to_owned(), object));
        self
    }

    /// Deletes the last object, which a finalizer holds.
    pub(super) fn deleted(mut self) -> Self {
        self.requests
            .push(("DELETE", format!("{}/NAME", self.results), json!({})));
        self
    }

    /// Expects the controller to set a field of the last object instead.
    pub(super) fn sets(mut self, field: &'static str) -> Self {
        self.field = Some(field);
        self
    }

    /// Expects exactly one new object in `collection` instead.
    pub(super) fn creates(mut self, collection: &str) -> Self {
        self.results = collection.to_owned();
        self.sets("")
    }

    /// Runs the strict contract. All tests share one server, whose start takes longer than they do.
    pub(super) async fn verify<L: ControlLoop>(self, nobody: L::Key, build: fn(&Scoped<'_>) -> L) {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let server = ApiServer::builder(env.clone(), store)
            .build()
            .await
            .unwrap();
        let cluster = Cluster {
            env: env.clone(),
            client: server.client(Identity::admin()),
            work: self,
            names: Mutex::default(),
            process: Mutex::default(),
        };
        env.sleep(PAUSE).await;
        let account = json!({ "metadata": { "name": "default" } }).to_string();
        cluster
            .send(
                "POST",
                "/api/v1/namespaces/default/serviceaccounts",
                account,
            )
            .await;
        let node = json!({ "metadata": { "name": "node" } }).to_string();
        cluster.send("POST", "/api/v1/nodes", node).await;

        let fixture = Controller {
            cluster,
            nobody,
            build,
        };
        for case in strict_test_cases() {
            assert_eq!(case.check(&env, &fixture).await, Ok(()), "{}", case.name);
        }
    }
}

struct Cluster {
    env: Env,
    client: Client,
    work: Work,
    names: Mutex<Vec<String>>,
    /// The tasks of the current controller and its informers.
    process: Mutex<Option<Env>>,
}

impl Cluster {
    async fn send(&self, method: &str, path: &str, body: String) -> Value {
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        self.client
            .request(request.body(body.into_bytes()).unwrap())
            .await
            .unwrap()
    }

    async fn add_work(&self) {
        let name = format!("work-{:03}", lock(&self.names).len());
        for (method, path, body) in &self.work.requests {
            let body = body.to_string().replace("NAME", &name);
            self.send(method, &path.replace("NAME", &name), body).await;
        }
        lock(&self.names).push(name);
    }

    async fn list(&self, collection: &str) -> Vec<Value> {
        let mut list = self.send("GET", collection, String::new()).await;
        serde_json::from_value(list["items"].take()).unwrap()
    }
}

fn key(object: &Value) -> String {
    let metadata = &object["metadata"];
    format!("{}/{}", metadata["namespace"], metadata["name"])
}

struct Controller<L: ControlLoop> {
    cluster: Cluster,
    nobody: L::Key,
    build: fn(&Scoped<'_>) -> L,
}

impl<L: ControlLoop> fmt::Debug for Controller<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::any::type_name::<L>())
    }
}

#[luthier_macros::async_impl]
impl<L: ControlLoop> Fixture for Controller<L> {
    type Loop = L;

    async fn open(&self, env: &Env) -> L {
        let process = env.node("controller", None);
        if let Some(previous) = lock(&self.cluster.process).replace(process.clone()) {
            previous.kill();
        }
        self.cluster.add_work().await;

        let client = self.cluster.client.clone();
        let informers = Informers::new(process.clone(), client.clone());
        let context = ControllerContext::new(process, client, informers);
        (self.build)(&Scoped::new(&context, Arc::default(), "test"))
    }

    async fn change(&self) {
        self.cluster.add_work().await;
    }

    async fn settled(&self) -> bool {
        let cluster = &self.cluster;
        cluster.env.sleep(PAUSE).await;
        let field = cluster.work.field;
        let mut objects = cluster.list(&cluster.work.results).await;
        objects.retain(|object| object.pointer(field.unwrap_or("")).is_some());

        let keys = Vec::from_iter(objects.iter().map(key));
        let count = |name: &String| keys.iter().filter(|key| key.contains(name)).count();
        lock(&cluster.names)
            .iter()
            .all(|name| count(name) == usize::from(field.is_some()))
    }

    async fn state(&self) -> String {
        let cluster = &self.cluster;
        cluster.env.sleep(PAUSE).await;
        let mut objects = cluster.list(&cluster.work.requests[0].1).await;
        objects.extend(cluster.list(&cluster.work.results).await);
        let version = |o: &Value| format!("{} at {}", key(o), o["metadata"]["resourceVersion"]);
        Vec::from_iter(objects.iter().map(version)).join(", ")
    }

    fn nobody(&self) -> L::Key {
        self.nobody.clone()
    }
}
