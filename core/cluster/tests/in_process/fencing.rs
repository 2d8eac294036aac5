//! Fencing: a leader that was paused, as by SIGSTOP, cannot write after another has taken over.

use http::{Request, StatusCode};
use k8s_openapi::api::{
    apps::v1::Deployment,
    coordination::v1::Lease,
    core::v1::{ConfigMap, Pod},
};
use kube::{
    Api, Client,
    api::{ListParams, PostParams},
    client::Body,
    runtime::wait::await_condition,
};
use luthier::{
    ComponentRunner, ControlPlane, ControlPlaneComponent,
    apiserver::Identity,
    env::{Cancel, Env},
    kube::{Informers, LEADER_HEADER},
    runtime::Simulated,
};
use luthier_sim::run;
use serde_json::json;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tower::{BoxError, service_fn};

const LEASE_DURATION: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(600);

/// A write request and its response status, if any.
#[derive(Clone, Debug)]
struct Write {
    target: String,
    term: Option<String>,
    status: Option<StatusCode>,
}

type Writes = Arc<Mutex<Vec<Write>>>;

/// Wraps `client` to record its writes, and delays them by different amounts, so that a burst is
/// spread over virtual time and can be interrupted.
fn recording_client(env: Env, client: Client, writes: Writes) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = service_fn(move |request: Request<Body>| {
        let (env, client, writes) = (env.clone(), client.clone(), writes.clone());
        async move {
            let term = request.headers().get(LEADER_HEADER);
            let term = term.map(|t| {
                t.to_str()
                    .expect("the leader header should be ASCII")
                    .to_owned()
            });
            let target = format!("{} {}", request.method(), request.uri().path());
            let sent = (!request.method().is_safe()).then(|| {
                let mut writes = writes.lock().expect("the lock should not be poisoned");
                let status = None;
                writes.push(Write {
                    target,
                    term,
                    status,
                });
                writes.len() - 1
            });
            if let Some(sent) = sent {
                env.sleep(Duration::from_millis(sent as u64 % 10)).await;
            }
            let response = client.send(request).await.map_err(BoxError::from)?;
            if let Some(sent) = sent {
                writes.lock().expect("the lock should not be poisoned")[sent].status =
                    Some(response.status());
            }
            Ok::<_, BoxError>(response)
        }
    });
    Client::new(service, namespace)
}

/// An election candidate on its own simulated node.
struct Candidate {
    env: Env,
    writes: Writes,
}

impl Candidate {
    fn start(
        cluster: &ControlPlane,
        root: &Env,
        component: &ControlPlaneComponent,
        name: &str,
    ) -> Self {
        let (env, writes) = (root.node(name, None), Writes::default());
        let user = Identity::new(format!("system:{}", component.name())).group("system:masters");
        let client = recording_client(env.clone(), cluster.api().client(user), writes.clone());
        let informers = Informers::new(env.clone(), client.clone());
        let runner = ComponentRunner::new(env.clone(), component.clone(), client, informers);
        let runner = runner.with_election(name, LEASE_DURATION);
        env.spawn("candidate", runner.run(Cancel::new())).detach();
        Self { env, writes }
    }

    /// Returns the writes that this candidate sent as leader.
    fn leader_writes(&self) -> Vec<Write> {
        let all = self
            .writes
            .lock()
            .expect("the lock should not be poisoned")
            .clone();
        all.into_iter().filter(|w| w.term.is_some()).collect()
    }
}

async fn create(cluster: &ControlPlane, name: &str, replicas: i32) {
    let labels = json!({ "app": name });
    let pod = json!({ "containers": [{ "name": "main", "image": "any" }] });
    let template = json!({ "metadata": { "labels": labels }, "spec": pod });
    let spec = json!({ "replicas": replicas, "selector": { "matchLabels": labels }, "template": template });
    let new = serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec }));
    let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
    let (params, new) = (
        PostParams::default(),
        new.expect("the object should deserialize"),
    );
    let created = deployments.create(&params, &new).await;
    created.expect("the write should be accepted");
}

async fn wait_until_available(cluster: &ControlPlane, env: &Env, name: &str, replicas: i32) {
    let done = move |d: Option<&Deployment>| {
        let status = d.and_then(|d| d.status.as_ref());
        status.is_some_and(|s| s.available_replicas == Some(replicas))
    };
    let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
    let done = env.timeout(TIMEOUT, await_condition(deployments, name, done));
    done.await
        .expect("the condition should hold before the timeout")
        .expect("the watch should not fail");
}

/// Freezes the leader of `component` once `is_processed` holds for some, but not all, pods.
fn freeze_a_leader(component: ControlPlaneComponent, is_processed: fn(&Pod) -> bool) {
    run(3, async move |sim| {
        let env = sim.env;
        let builder = ControlPlane::builder(env.clone());
        let cluster = match component {
            ControlPlaneComponent::Scheduler(_) => builder.without_scheduler(),
            _ => builder.without_controllers(),
        };
        let cluster = cluster
            .start()
            .await
            .expect("the control plane should start");
        let a = Candidate::start(&cluster, &env, &component, "a");
        let mut kubelets = vec![];
        for name in ["n1", "n2"] {
            let agent = cluster.kubelet(name, Simulated::new(env.node(name, None)));
            kubelets.push(agent.start().await.expect("the kubelet should register"));
        }
        create(&cluster, "first", 2).await;
        wait_until_available(&cluster, &env, "first", 2).await;
        let b = Candidate::start(&cluster, &env, &component, "b");

        create(&cluster, "second", 60).await;
        let pods = Api::<Pod>::namespaced(cluster.admin(), "default");
        let second = ListParams::default().labels("app=second");
        let processed_pods = async || {
            let pods = pods
                .list(&second)
                .await
                .expect("the read should succeed")
                .items;
            pods.iter().filter(|p| is_processed(p)).count()
        };
        while processed_pods().await == 0 {
            env.sleep(Duration::from_micros(10)).await;
        }
        a.env.freeze();
        assert!(
            processed_pods().await < 60,
            "the leader finished its work before it was frozen"
        );
        let leases = Api::<Lease>::namespaced(cluster.admin(), "kube-system");
        let taken = |l: Option<&Lease>| {
            let spec = l.and_then(|l| l.spec.as_ref());
            spec.and_then(|s| s.holder_identity.as_deref()) == Some("b")
        };
        let taken = await_condition(leases, component.name(), taken);
        let taken = env
            .timeout(TIMEOUT, taken)
            .await
            .expect("the condition should hold before the timeout");
        taken.expect("the watch should not fail");
        wait_until_available(&cluster, &env, "second", 60).await;

        let before = a.leader_writes();
        a.env.thaw();
        create(&cluster, "third", 20).await;
        wait_until_available(&cluster, &env, "third", 20).await;
        env.sleep(LEASE_DURATION * 4).await;
        let after = &a.leader_writes()[before.len()..];
        let accepted = |w: &&Write| w.status.is_some_and(|a| a.is_success());
        let accepted = after.iter().find(accepted).map(|w| &w.target);
        assert!(
            accepted.is_none(),
            "a stale leader's write was accepted: {accepted:?}"
        );
        assert!(!b.leader_writes().is_empty());

        let term = before[0]
            .term
            .as_deref()
            .expect("a leader's write should carry its term");
        let late = Request::post("/api/v1/namespaces/default/configmaps");
        let late = late.header(LEADER_HEADER, term);
        let map = json!({ "metadata": { "name": "late" } }).to_string();
        let late = late
            .body(map.into_bytes())
            .expect("the request should be valid");
        match cluster.admin().request::<ConfigMap>(late).await {
            Err(kube::Error::Api(e)) => assert_eq!((e.code, &*e.reason), (409, "StaleLeader")),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn frozen_controllers_cannot_write_after_takeover() {
    let component =
        ControlPlaneComponent::Controllers(luthier::controllers::Options::default(), None);
    freeze_a_leader(component, |_| true);
}

#[test]
fn frozen_scheduler_cannot_write_after_takeover() {
    let is_bound = |pod: &Pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    freeze_a_leader(
        ControlPlaneComponent::Scheduler(Default::default()),
        is_bound,
    );
}
