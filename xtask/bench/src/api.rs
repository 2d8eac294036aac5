//! Benchmarks of the API server alone, on Raft and over HTTPS.
//!
//! Costs are CPU time of the server's process. The client parses no responses, because it shares
//! the cores with the server.

pub(crate) mod flood;
pub(crate) mod peer;
pub(crate) mod rules;
pub(crate) mod scale;

use crate::{Outcome, process::Up};
use futures::{TryStreamExt, stream};
use http::{Request, header};
use http_body_util::BodyExt;
use kube::{Client, client::Body};
use luthier::env::Env;
use std::ops::Range;

const FLAGS: &[&str] = &[
    "--disable-agent",
    "--disable-scheduler",
    "--disable-controller-manager",
];
const CONCURRENT_REQUESTS: usize = 64;
const PODS_PER_NODE: usize = 100;
const PODS: &str = "/api/v1/namespaces/default/pods";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";

async fn start(env: &Env) -> Outcome<(Up, Client)> {
    let mut up = Up::start(env, FLAGS)?;
    let client = up.client(env).await?;
    call(&client, "POST", ACCOUNTS, named("default")).await?;
    Ok((up, client))
}

fn named(name: &str) -> String {
    format!(r#"{{"metadata":{{"name":"{name}"}}}}"#)
}

/// Sends JSON, as a merge patch for PATCH, and returns the body of a successful response.
pub(crate) async fn open(client: &Client, method: &str, path: &str, body: String) -> Outcome<Body> {
    let media = match method {
        "PATCH" => "application/merge-patch+json",
        _ => "application/json",
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::CONTENT_TYPE, media);
    let response = client.send(request.body(body.into_bytes().into())?).await?;
    if response.status().is_success() {
        Ok(response.into_body())
    } else {
        Err(format!("{method} {path}: {}", text(response.into_body()).await?).into())
    }
}

pub(crate) async fn call(
    client: &Client,
    method: &str,
    path: &str,
    body: String,
) -> Outcome<String> {
    text(open(client, method, path, body).await?).await
}

async fn text(body: Body) -> Outcome<String> {
    Ok(String::from_utf8(body.collect().await?.to_bytes().into())?)
}

/// Sends one request for each number. `request` returns its path and body.
async fn call_each(
    client: &Client,
    method: &str,
    numbers: Range<usize>,
    request: &(dyn Fn(usize) -> (String, String) + Sync),
) -> Outcome {
    stream::iter(numbers.map(Ok))
        .try_for_each_concurrent(CONCURRENT_REQUESTS, |n| async move {
            let (path, body) = request(n);
            call(client, method, &path, body).await.map(drop)
        })
        .await
}

/// Creates the pods `pod-N`, which are bound to nodes and have two containers.
async fn create_pods(client: &Client, numbers: Range<usize>) -> Outcome {
    let env =
        Vec::from_iter((0..8).map(|i| format!(r#"{{"name":"SETTING_{i}","value":"value-{i}"}}"#)))
            .join(",");
    let containers = [("app", 8080), ("proxy", 8081)].map(|(name, port)| {
        format!(
            r#"{{"name":"{name}","image":"example.test/shop/{name}:1.4.2","args":["--log=info"],
            "env":[{env}],"ports":[{{"name":"{name}","containerPort":{port}}}],
            "resources":{{"requests":{{"cpu":"100m"}},"limits":{{"cpu":"1","memory":"256Mi"}}}},
            "readinessProbe":{{"httpGet":{{"path":"/ready","port":{port}}}}},
            "volumeMounts":[{{"name":"cache","mountPath":"/cache"}}]}}"#
        )
    });
    let containers = containers.join(",");
    let pod = |n| {
        format!(
            r#"{{"metadata":{{"name":"pod-{n}","labels":{{"app":"shop","tier":"web"}}}},
            "spec":{{"nodeName":"node-{}","containers":[{containers}],
            "volumes":[{{"name":"cache","emptyDir":{{}}}}]}}}}"#,
            n / PODS_PER_NODE
        )
    };
    call_each(client, "POST", numbers, &|n| (PODS.into(), pod(n))).await
}
