//! The `api-peer` benchmark: the CPU time of each kind of request, beside kube-apiserver with etcd.
//!
//! Both servers run without controllers or nodes, and take turns. The client is a service account,
//! so that each request is authenticated by a token, authorized by RBAC, and subject to fairness.

use super::{CONCURRENT_REQUESTS, call, call_each, named, text};
use crate::{
    Outcome,
    availability::client::field,
    measurements::{Measurements, median},
    objects::STEP_TIMEOUT,
    server::{client, get},
    systems::{self, Parts, Product, System, administrator},
};
use clap::{Args, value_parser};
use futures::future::try_join_all;
use http::{Request, header};
use http_body_util::BodyExt;
use kube::{Client, client::Body};
use luthier::{env::Env, pki};
use serde_json::{Value, json};
use std::{cell::Cell, time::Duration};

const ROUNDS: usize = 3;
/// The number of objects that are read and changed in turn.
const TARGETS: usize = 512;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time that a server gets to fill its cache, before its memory is read.
const CACHE_DELAY: Duration = Duration::from_secs(3);
/// The bytes at each end of a page in which its continue token is sought.
const PAGE_END_BYTES: usize = 4096;

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const FIXED: &str = "/api/v1/namespaces/fixed";
const LISTED_PODS: &str = "/api/v1/namespaces/listed/pods";
const CREATED_PODS: &str = "/api/v1/namespaces/created/pods";

#[derive(Args, Debug)]
#[command(next_help_heading = "Options of `api-peer`")]
pub(crate) struct Rounds {
    /// Number of pods in a list
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
    listed_pods: u32,
    /// Length of each of the three rounds for a kind of request
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u64).range(100..))]
    round_millis: u64,
}

#[derive(Clone, Copy)]
enum Operation {
    Get,
    Apply,
    PatchStatus,
    List,
    ListPages,
    ListProtobuf,
    Create,
}

/// The rows, with their numbers of concurrent requests. Creation is last, as it fills the store.
const ROWS: [(&str, Operation, usize); 7] = [
    ("get a pod", Operation::Get, CONCURRENT_REQUESTS),
    ("apply a ConfigMap", Operation::Apply, CONCURRENT_REQUESTS),
    (
        "patch a pod's status",
        Operation::PatchStatus,
        CONCURRENT_REQUESTS,
    ),
    ("list in JSON", Operation::List, 1),
    ("list in pages of 500", Operation::ListPages, 1),
    ("list in protobuf", Operation::ListProtobuf, 1),
    ("create a pod", Operation::Create, CONCURRENT_REQUESTS),
];

pub(crate) async fn run(measurements: &mut Measurements, rounds: &Rounds) -> Outcome {
    let env = Env::real();
    let mut subjects = Vec::new();
    let mut kilobytes = Vec::new();
    for product in systems::installed(Parts::Api) {
        let mut subject = Subject::start(&env, product).await?;
        kilobytes.push(subject.fill(&env, rounds.listed_pods as usize).await?);
        subjects.push(subject);
    }
    compare(measurements, "memory of a pod", &kilobytes, "KB");

    let duration = Duration::from_millis(rounds.round_millis);
    for (name, operation, concurrency) in ROWS {
        let mut costs = vec![Vec::new(); subjects.len()];
        for _ in 0..ROUNDS {
            for (subject, costs) in subjects.iter().zip(&mut costs) {
                let cost = subject.cost(&env, operation, concurrency, duration).await;
                costs.push(
                    cost.map_err(|why| format!("{}: {name}: {why}", subject.system.product))?,
                );
            }
        }
        let micros = Vec::from_iter(costs.into_iter().map(|all| median(all).as_secs_f64() * 1e6));
        compare(measurements, &format!("CPU to {name}"), &micros, "µs");
    }
    Ok(())
}

/// Adds Luthier's value and, if there is a second, that of kube-apiserver and the ratio.
fn compare(measurements: &mut Measurements, what: &str, values: &[f64], unit: &'static str) {
    measurements.add(format!("{what}: luthier"), values[0], unit);
    if let [ours, theirs] = *values {
        measurements.add(format!("{what}: kube-apiserver with etcd"), theirs, unit);
        measurements.ratio(format!("{what}: ratio"), theirs / ours);
    }
}

/// A server under measurement.
struct Subject {
    system: System,
    client: Client,
    /// The number of operations so far, which makes each write a change.
    sequence: Cell<usize>,
    /// The body that creates a pod with a generated name.
    new_pod: String,
}

impl Subject {
    async fn start(env: &Env, product: Product) -> Outcome<Self> {
        let system = System::start(env, product, Parts::Api).await?;
        let admin = client(&system.kubeconfig(env, &administrator())?)?;
        for namespace in ["fixed", "listed", "created"] {
            call(&admin, "POST", "/api/v1/namespaces", named(namespace)).await?;
            let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
            call(&admin, "POST", &accounts, named("default")).await?;
        }

        let binding = json!({
            "metadata": { "name": "bench" },
            "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
            "subjects": [{ "kind": "ServiceAccount", "namespace": "fixed", "name": "default" }],
        });
        let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        call(&admin, "POST", bindings, binding.to_string()).await?;
        let tokens = format!("{FIXED}/serviceaccounts/default/token");
        let issued = call(&admin, "POST", &tokens, r#"{"spec":{}}"#.into()).await?;
        let issued: Value = serde_json::from_str(&issued)?;
        let token = issued["status"]["token"]
            .as_str()
            .ok_or("no token was issued")?;
        let authority = system.authority.certificate_pem();
        let client = client(&pki::kubeconfig_with_token(
            "bench",
            &system.url(),
            authority,
            token,
        ))?;

        // The authorizer learns of the binding from a watch.
        let started = env.now();
        while let Err(why) = get(&client, FIXED).await {
            if env.now() - started > STEP_TIMEOUT {
                return Err(why);
            }
            env.sleep(POLL_INTERVAL).await;
        }

        let target = |n| (format!("{FIXED}/pods"), pod("name", &format!("pod-{n}")));
        call_each(&client, "POST", 0..TARGETS, &target).await?;
        Ok(Self {
            system,
            client,
            sequence: Cell::new(0),
            new_pod: pod("generateName", "shop-"),
        })
    }

    /// Creates the pods that are listed, and returns the kilobytes of memory that one takes.
    async fn fill(&mut self, env: &Env, pods: usize) -> Outcome<f64> {
        let before = self.system.memory()?;
        let new_pod = &self.new_pod;
        let request = |_| (LISTED_PODS.to_owned(), new_pod.clone());
        call_each(&self.client, "POST", 0..pods, &request).await?;
        env.sleep(CACHE_DELAY).await;
        Ok((self.system.memory()? - before) * 1e3 / pods as f64)
    }

    /// Repeats an operation for `duration`, and returns the server's CPU time for one.
    async fn cost(
        &self,
        env: &Env,
        operation: Operation,
        concurrency: usize,
        duration: Duration,
    ) -> Outcome<Duration> {
        let first = self.sequence.get();
        let cpu_before = self.system.cpu()?;
        let deadline = env.now() + duration;
        let senders = (0..concurrency).map(|_| async {
            while env.now() < deadline {
                let n = self.sequence.replace(self.sequence.get() + 1);
                self.perform(operation, n).await?;
            }
            Outcome::Ok(())
        });
        try_join_all(senders).await?;

        let count = u32::try_from(self.sequence.get() - first)?;
        let cost = (self.system.cpu()? - cpu_before).checked_div(count);
        Ok(cost.ok_or("the round ended before its first request")?)
    }

    async fn perform(&self, operation: Operation, n: usize) -> Outcome {
        let target = n % TARGETS;
        let whole_list = || Request::get(format!("{LISTED_PODS}?resourceVersion=0"));
        let request = match operation {
            Operation::Get => {
                Request::get(format!("{FIXED}/pods/pod-{target}")).body(String::new())
            }
            Operation::Apply => {
                let name = format!("map-{target}");
                let data = json!({ "a": n.to_string(), "b": "x".repeat(900) });
                let map = json!({ "apiVersion": "v1", "kind": "ConfigMap",
                    "metadata": { "name": name }, "data": data });
                Request::patch(format!("{FIXED}/configmaps/{name}?fieldManager=bench"))
                    .header(header::CONTENT_TYPE, "application/apply-patch+yaml")
                    .body(map.to_string())
            }
            Operation::PatchStatus => {
                let seen = json!({ "type": "Seen", "status": "True", "message": n.to_string() });
                Request::patch(format!("{FIXED}/pods/pod-{target}/status"))
                    .header(
                        header::CONTENT_TYPE,
                        "application/strategic-merge-patch+json",
                    )
                    .body(json!({ "status": { "conditions": [seen] } }).to_string())
            }
            Operation::List => whole_list().body(String::new()),
            Operation::ListPages => return self.list_pages().await,
            Operation::ListProtobuf => whole_list()
                .header(header::ACCEPT, PROTOBUF)
                .body(String::new()),
            Operation::Create => Request::post(CREATED_PODS)
                .header(header::CONTENT_TYPE, JSON)
                .body(self.new_pod.clone()),
        };

        let mut body = self.send(request?).await?;
        while body.frame().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn list_pages(&self) -> Outcome {
        let mut token = String::new();
        loop {
            let request = Request::get(format!("{LISTED_PODS}?limit=500&continue={token}"));
            let page = self.send(request.body(String::new())?).await?;
            let page = page.collect().await?.to_bytes();

            // The list's metadata precedes or follows its items.
            let end_bytes = page.len().min(PAGE_END_BYTES);
            let ends = [&page[..end_bytes], &page[page.len() - end_bytes..]].concat();
            match field(&String::from_utf8_lossy(&ends), "continue") {
                Ok(next) if !next.is_empty() => token = next.to_owned(),
                _ => return Ok(()),
            }
        }
    }

    /// Sends a request, and returns the body of a successful response.
    async fn send(&self, request: Request<String>) -> Outcome<Body> {
        let request = request.map(|body| Body::from(body.into_bytes()));
        let response = self.client.send(request).await?;
        if response.status().is_success() {
            return Ok(response.into_body());
        }
        Err(text(response.into_body()).await?.into())
    }
}

/// Returns a pod with two containers, whose metadata has `name` in the field `name_field`.
fn pod(name_field: &str, name: &str) -> String {
    let settings =
        (0..8).map(|i| json!({ "name": format!("SETTING_{i}"), "value": format!("value-{i}") }));
    let settings = Value::from_iter(settings);
    let containers = [("app", 8080), ("proxy", 8081)].map(|(name, port)| {
        json!({
            "name": name,
            "image": format!("example.test/shop/{name}:1.4.2"),
            "args": ["--port=8080", "--log=info"],
            "env": settings,
            "ports": [{ "name": name, "containerPort": port }],
            "resources": {
                "requests": { "cpu": "100m", "memory": "128Mi" },
                "limits": { "cpu": "1", "memory": "256Mi" },
            },
            "readinessProbe": { "httpGet": { "path": "/ready", "port": port }, "periodSeconds": 5 },
            "volumeMounts": [{ "name": "cache", "mountPath": "/cache" }],
        })
    });
    let metadata = json!({
        name_field: name,
        "labels": { "app": "shop", "tier": "web", "track": "stable" },
        "annotations": { "example.test/owner": "payments", "example.test/scrape": "true" },
    });
    let spec =
        json!({ "containers": containers, "volumes": [{ "name": "cache", "emptyDir": {} }] });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string()
}
