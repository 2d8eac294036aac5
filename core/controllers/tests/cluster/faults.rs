//! Controllers behind a connection that delays watches and fails requests.

use crate::accounts::register;
use crate::harness::TestCluster;
use futures::StreamExt;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use kube::{
    Client,
    api::{DeleteParams, Patch, PatchParams, PostParams, PropagationPolicy},
    core::Request,
};
use luthier_controllers::{ControllerContext, Options};
use luthier_core::Runner;
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use serde_json::{Value, json};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// The faults to inject. `stale` and `failing` select requests by the end of their path.
#[derive(Default)]
pub struct Faults {
    /// Watches that deliver nothing until this changes.
    pub stale: Option<&'static str>,
    /// Requests that get 503.
    pub failing: Option<&'static str>,
    /// Whether discovery lists a group whose server is down.
    pub stale_group: bool,
    /// The time that each request takes.
    pub latency: Option<Duration>,
    /// The controllers' write requests.
    pub writes: Vec<String>,
    /// The paths of their other requests, except watches.
    pub reads: Vec<String>,
}

/// A cluster whose controllers are started by the test. Objects are JSON, addressed by path.
pub struct FaultyCluster {
    pub inner: TestCluster,
    faults: Arc<Mutex<Faults>>,
}

impl FaultyCluster {
    /// Starts a cluster without controllers.
    pub async fn idle(nodes: usize) -> Self {
        let none = Options::default().with_controllers(Vec::<String>::new());
        let inner = TestCluster::with(nodes, |context| context.with_options(none)).await;
        let faults = Arc::default();
        Self { inner, faults }
    }

    /// Starts a cluster and all controllers.
    pub async fn start(nodes: usize) -> Self {
        let cluster = Self::idle(nodes).await;
        cluster.run(Options::default());
        cluster.sleep(3).await;
        cluster
    }

    /// Runs controllers with empty caches until the result is cancelled.
    pub fn run(&self, options: Options) -> Cancel {
        self.run_in(self.inner.env.clone(), options)
    }

    /// Runs controllers on another clock.
    pub fn run_in(&self, env: Env, options: Options) -> Cancel {
        self.run_with(env, |context| context.with_options(options))
    }

    /// Like `run_in`, but lets `configure` change the controllers' context.
    pub fn run_with(
        &self,
        env: Env,
        configure: impl FnOnce(ControllerContext) -> ControllerContext,
    ) -> Cancel {
        let client = self.faulty_client();
        let cancel = Cancel::new();
        let informers = Informers::new(env.clone(), client.clone());
        let context = configure(ControllerContext::new(env.clone(), client, informers));
        let mut runner = Runner::new(env.clone());
        register(&mut runner, &context);
        let running = runner.run(cancel.clone());
        let keep_informers = async move {
            running.await;
            drop(context);
        };
        env.spawn("controllers", keep_informers).detach();
        cancel
    }

    pub fn faults<T>(&self, change: impl FnOnce(&mut Faults) -> T) -> T {
        change(&mut self.faults.lock().unwrap())
    }

    fn faulty_client(&self) -> Client {
        let (client, env) = (self.inner.client.clone(), self.inner.env.clone());
        let faults = self.faults.clone();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let (client, env, faults) = (client.clone(), env.clone(), faults.clone());
            async move {
                let path = request.uri().path().to_owned();
                let is_watch = request
                    .uri()
                    .query()
                    .is_some_and(|q| q.contains("watch=true"));
                let (fails, stale_group) = {
                    let mut faults = faults.lock().unwrap();
                    if request.method() != http::Method::GET {
                        faults.writes.push(format!("{} {path}", request.method()));
                    } else if !is_watch {
                        faults.reads.push(path.clone());
                    }
                    (
                        faults.failing.is_some_and(|end| path.ends_with(end)),
                        faults.stale_group,
                    )
                };
                let whole = |code: u16, body: Value| {
                    let body = Full::from(body.to_string()).map_err(|never| match never {});
                    http::Response::builder()
                        .status(code)
                        .body(body.boxed_unsync())
                        .unwrap()
                };
                if fails {
                    return Ok(whole(503, json!({ "status": "Failure", "code": 503 })));
                }
                let latency = faults.lock().unwrap().latency;
                if let Some(latency) = latency {
                    env.sleep(latency).await;
                }
                let response = client.send(request).await?;
                if stale_group && path == "/apis" {
                    let bytes = response.into_body().collect_bytes().await?;
                    let mut groups: Value = serde_json::from_slice(&bytes).unwrap();
                    groups["items"].as_array_mut().unwrap().push(json!({
                        "metadata": { "name": "down.example.com" },
                        "versions": [{ "version": "v1", "freshness": "Stale" }],
                    }));
                    return Ok(whole(200, groups));
                }
                Ok::<_, kube::Error>(response.map(|body| {
                    let frames = BodyStream::new(body).then(move |frame| {
                        let (env, faults, path) = (env.clone(), faults.clone(), path.clone());
                        async move {
                            let is_stale = || {
                                faults
                                    .lock()
                                    .unwrap()
                                    .stale
                                    .is_some_and(|end| path.ends_with(end))
                            };
                            while is_watch && is_stale() {
                                env.sleep(Duration::from_millis(500)).await;
                            }
                            frame
                        }
                    });
                    StreamBody::new(frames).boxed_unsync()
                }))
            }
        });
        Client::new(service, "default")
    }

    pub async fn sleep(&self, seconds: u64) {
        self.inner.env.sleep(Duration::from_secs(seconds)).await;
    }

    pub async fn create(&self, collection: &str, object: Value) -> Value {
        let request =
            Request::new(collection).create(&PostParams::default(), object.to_string().into());
        self.inner.client.request(request.unwrap()).await.unwrap()
    }

    /// Returns an object, or null if there is none.
    pub async fn get(&self, collection: &str, name: &str) -> Value {
        let request = Request::new(collection).get(name, &Default::default());
        match self.inner.client.request(request.unwrap()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Value::Null,
            result => result.unwrap(),
        }
    }

    pub async fn has(&self, collection: &str, name: &str) -> bool {
        !self.get(collection, name).await.is_null()
    }

    pub async fn items(&self, collection: &str) -> Vec<Value> {
        let request = Request::new(collection).list(&Default::default());
        let list: Value = self.inner.client.request(request.unwrap()).await.unwrap();
        list["items"].as_array().unwrap().clone()
    }

    /// Sends a merge patch. `name` may end in a subresource.
    pub async fn patch(&self, collection: &str, name: &str, patch: Value) {
        let (at, params, patch) = (
            Request::new(collection),
            PatchParams::default(),
            Patch::Merge(patch),
        );
        let request = match name.split_once('/') {
            Some((name, subresource)) => at.patch_subresource(subresource, name, &params, &patch),
            None => at.patch(name, &params, &patch),
        };
        self.inner
            .client
            .request::<Value>(request.unwrap())
            .await
            .unwrap();
    }

    pub async fn delete(&self, collection: &str, name: &str) {
        self.delete_with(collection, name, PropagationPolicy::Background)
            .await;
    }

    pub async fn delete_with(&self, collection: &str, name: &str, policy: PropagationPolicy) {
        let params = DeleteParams {
            propagation_policy: Some(policy),
            ..Default::default()
        };
        let request = Request::new(collection).delete(name, &params);
        self.inner
            .client
            .request::<Value>(request.unwrap())
            .await
            .unwrap();
    }
}

pub const NAMESPACES: &str = "/api/v1/namespaces";
pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
pub const MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub const SECRETS: &str = "/api/v1/namespaces/default/secrets";

pub fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

/// Returns a pod on `node`, with `spec` added to its spec.
pub fn pod(name: &str, node: &str, mut spec: Value) -> Value {
    spec["nodeName"] = node.into();
    spec["containers"] = json!([{ "name": "c", "image": "none" }]);
    json!({ "metadata": { "name": name }, "spec": spec })
}
