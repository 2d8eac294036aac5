//! The requests that the deletion of a large namespace, or of an owner of many objects, takes.

use super::{TEAM_MAPS, owned, reference};
use crate::{
    accounts::register,
    faults::{FaultyCluster, MAPS, NAMESPACES, SECRETS, named, pod},
};
use kube::{
    Client,
    api::{DeleteParams, PropagationPolicy},
    client::Body,
    core::Request,
};
use luthier_controllers::{ControllerContext, Options};
use luthier_core::Runner;
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use serde_json::json;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const TEAM_PODS: &str = "/api/v1/namespaces/team/pods";

/// One controller, with a record of its requests as `METHOD PATH?QUERY`.
struct Observed(Arc<Mutex<Vec<String>>>);

impl Observed {
    /// Starts a controller whose requests that begin with `slow` take `delay`.
    fn start(cluster: &FaultyCluster, name: &str, slow: String, delay: Duration) -> Self {
        let env = cluster.inner.env.clone();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let shared = (cluster.inner.client.clone(), env.clone(), requests.clone());
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (client, env, requests) = shared.clone();
            let line = format!("{} {}", request.method(), request.uri());
            let is_slow = line.starts_with(&slow);
            requests.lock().unwrap().push(line);
            async move {
                if is_slow {
                    env.sleep(delay).await;
                }
                client.send(request).await
            }
        });

        run_controller(&env, Client::new(service, "default"), name);
        Self(requests)
    }

    fn count(&self, start: &str) -> usize {
        let requests = self.0.lock().unwrap();
        requests.iter().filter(|r| r.starts_with(start)).count()
    }
}

fn run_controller(env: &Env, client: Client, name: &str) {
    let informers = Informers::new(env.clone(), client.clone());
    let options = Options::default().with_controllers([name]);
    let context = ControllerContext::new(env.clone(), client, informers).with_options(options);
    let mut runner = Runner::new(env.clone());
    register(&mut runner, &context);
    env.spawn("controller", runner.run(Cancel::new())).detach();
}

/// Returns a client for which each continue token of a deletion of [`TEAM_MAPS`] has expired, and
/// only the token in the 410 response is valid. It records the kind of each token in `tokens`.
///
/// kube-apiserver's tokens expire at a compaction. Those of Luthier's deletions never do.
fn with_expiring_tokens(client: Client, tokens: Arc<Mutex<Vec<&'static str>>>) -> Client {
    const RENEWED: &str = "renewed-";

    let service = tower::service_fn(move |mut request: http::Request<Body>| {
        let client = client.clone();
        let tokens = tokens.clone();
        async move {
            if request.method() != http::Method::DELETE || request.uri().path() != TEAM_MAPS {
                return client.send(request).await;
            }

            let query = request.uri().query().unwrap_or_default().to_owned();
            let token = form_urlencoded::parse(query.as_bytes())
                .find(|(name, _)| name == "continue")
                .map(|(_, token)| token.into_owned());
            match token {
                None => tokens.lock().unwrap().push("none"),
                Some(token) if token.starts_with(RENEWED) => {
                    tokens.lock().unwrap().push("renewed");
                    let uri = format!("{TEAM_MAPS}?{}", query.replacen(RENEWED, "", 1));
                    *request.uri_mut() = uri.parse().unwrap();
                }
                Some(token) => {
                    tokens.lock().unwrap().push("expired");
                    let status = json!({
                        "kind": "Status", "status": "Failure", "code": 410, "reason": "Expired",
                        "metadata": { "continue": format!("{RENEWED}{token}") },
                    });
                    let body = Body::from(status.to_string().into_bytes());
                    return Ok(http::Response::builder().status(410).body(body).unwrap());
                }
            }
            client.send(request).await
        }
    });
    Client::new(service, "default")
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_namespace_are_deleted_once_and_not_listed_while_they_terminate() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    let accounts = "/api/v1/namespaces/team/serviceaccounts";
    cluster.create(accounts, named("default")).await;
    for n in 0..510 {
        let pod = pod(&format!("p{n}"), "absent", json!({}));
        cluster.create(TEAM_PODS, pod).await;
    }
    let seen = Observed::start(&cluster, "namespace-controller", "-".into(), Duration::ZERO);
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(1).await;

    let force = DeleteParams::default().grace_period(0);
    for n in 0..500 {
        let request = Request::new(TEAM_PODS).delete(&format!("p{n}"), &force);
        let client = &cluster.inner.client;
        client.request_text(request.unwrap()).await.unwrap();
    }
    cluster.sleep(12).await;
    assert_eq!(seen.count("DELETE "), 2, "two pages of pods");
    assert_eq!(seen.count("GET /api/v1/namespaces/team/"), 0);
    assert_eq!(seen.count("GET /api/v1/namespaces/team"), 3);
    let conditions = &cluster.get(NAMESPACES, "team").await["status"]["conditions"];
    let message = "Some resources are remaining: pods. has 10 resource instances";
    assert_eq!(conditions[3]["message"], message);

    let request = Request::new(TEAM_PODS).delete_collection(&force, &Default::default());
    let client = &cluster.inner.client;
    client.request_text(request.unwrap()).await.unwrap();
    cluster.sleep(1).await;
    assert!(!cluster.has(NAMESPACES, "team").await);
}

#[tokio::test(start_paused = true)]
async fn pod_that_another_server_admits_after_the_sweep_is_deleted() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    let _seen = Observed::start(&cluster, "namespace-controller", "-".into(), Duration::ZERO);
    let store = async |name: &str| {
        let mut pod = pod(
            name,
            "absent",
            json!({ "terminationGracePeriodSeconds": 30 }),
        );
        pod["kind"] = "Pod".into();
        pod["apiVersion"] = "v1".into();
        pod["metadata"]["namespace"] = "team".into();
        let key = format!("/registry/core/pods/team/{name}");
        let store = &*cluster.inner.server.server().store;
        let put = luthier_store::StoreExt::put(store, key, pod.to_string());
        put.await.unwrap();
    };
    store("early").await;
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(1).await;
    store("late").await;
    cluster.sleep(5).await;
    let late = cluster.get(TEAM_PODS, "late").await;
    assert!(late["metadata"]["deletionTimestamp"].is_string(), "{late}");
}

#[tokio::test(start_paused = true)]
async fn deletion_of_content_that_outlasts_a_reconcile_continues_at_its_page() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    for n in 0..1010 {
        let mut map = named(&format!("m{n}"));
        map["metadata"]["finalizers"] = json!(["example.com/hold"]);
        cluster.create(TEAM_MAPS, map).await;
    }
    let slow = format!("DELETE {TEAM_MAPS}");
    let delay = Duration::from_secs(20);
    let seen = Observed::start(&cluster, "namespace-controller", slow, delay);
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(61).await;

    let conditions = &cluster.get(NAMESPACES, "team").await["status"]["conditions"];
    let message = "Some resources are remaining: configmaps. has 1010 resource instances";
    assert_eq!(conditions[3]["message"], message);
    let maps = cluster.items(TEAM_MAPS).await;
    let is_marked = |map: &serde_json::Value| map["metadata"]["deletionTimestamp"].is_string();
    assert!(maps.iter().all(is_marked));
    // The second pass has begun.
    assert!(seen.count("DELETE /api/v1/namespaces/team/secrets") <= 2);
}

#[tokio::test(start_paused = true)]
async fn deletion_of_content_whose_continue_token_expires_goes_on_with_the_renewed_one() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    // The first page stays, so a deletion that started again would never reach the second.
    for n in 0..510 {
        let mut map = named(&format!("m{n}"));
        map["metadata"]["finalizers"] = json!(["example.com/hold"]);
        cluster.create(TEAM_MAPS, map).await;
    }

    let tokens = Arc::<Mutex<Vec<&'static str>>>::default();
    let client = with_expiring_tokens(cluster.inner.client.clone(), tokens.clone());
    run_controller(&cluster.inner.env, client, "namespace-controller");
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(4).await;

    let first_pass: Vec<_> = tokens.lock().unwrap().iter().copied().take(3).collect();
    assert_eq!(first_pass, ["none", "expired", "renewed"]);
    let maps = cluster.items(TEAM_MAPS).await;
    let is_marked = |map: &serde_json::Value| map["metadata"]["deletionTimestamp"].is_string();
    assert_eq!(maps.len(), 510);
    assert!(maps.iter().all(is_marked));
    let conditions = &cluster.get(NAMESPACES, "team").await["status"]["conditions"];
    assert_eq!(conditions[2]["reason"], "ContentDeleted");
}

#[tokio::test(start_paused = true)]
async fn kind_whose_deletion_hangs_is_reported_and_the_others_are_deleted() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/team/leases";
    cluster.create(leases, named("lease")).await;
    let hanging = format!("DELETE {TEAM_MAPS}");
    let delay = Duration::from_secs(3600);
    Observed::start(&cluster, "namespace-controller", hanging, delay);
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(28).await;

    let conditions = &cluster.get(NAMESPACES, "team").await["status"]["conditions"];
    let message = conditions[2]["message"].as_str().unwrap();
    assert!(message.contains("1 remaining: configmaps."), "{message}");
    assert!(message.contains("no response within 24s"), "{message}");
    assert!(cluster.items(leases).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn objects_are_deleted_by_name_if_the_deletion_of_their_collection_is_refused() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.create(TEAM_MAPS, named("map")).await;

    let client = cluster.inner.client.clone();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let client = client.clone();
        async move {
            if request.method() != http::Method::DELETE || request.uri().path() != TEAM_MAPS {
                return client.send(request).await;
            }
            let status = json!({ "kind": "Status", "status": "Failure", "code": 405 });
            let body = Body::from(status.to_string().into_bytes());
            Ok(http::Response::builder().status(405).body(body).unwrap())
        }
    });
    let client = Client::new(service, "default");
    run_controller(&cluster.inner.env, client, "namespace-controller");
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(10).await;

    assert!(cluster.items(TEAM_MAPS).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn dependents_of_one_owner_share_its_reads() {
    for (policy, most_reads) in [
        (PropagationPolicy::Background, 1),
        (PropagationPolicy::Foreground, 30),
    ] {
        let cluster = FaultyCluster::idle(0).await;
        let owner = reference(&cluster.create(MAPS, named("owner")).await);
        for n in 0..200 {
            let dependent = owned(&format!("s{n}"), owner.clone());
            cluster.create(SECRETS, dependent).await;
        }
        let read = format!("GET {MAPS}/owner");
        let delay = Duration::from_millis(10);
        let seen = Observed::start(
            &cluster,
            "garbage-collector-controller",
            read.clone(),
            delay,
        );
        cluster.sleep(1).await;
        cluster.delete_with(MAPS, "owner", policy).await;
        cluster.sleep(5).await;

        assert!(cluster.items(SECRETS).await.is_empty());
        assert!(!cluster.has(MAPS, "owner").await);
        let reads = seen.count(&read);
        assert!((1..=most_reads).contains(&reads), "{reads}");
    }
}
