//! A leader that was frozen, as by SIGSTOP, writes nothing more once another has taken over.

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
    ControlPlane, Leading, Role,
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

const TERM: Duration = Duration::from_secs(15);
const LIMIT: Duration = Duration::from_secs(600);

/// A write that was sent, and what the API answered if it did.
#[derive(Clone, Debug)]
struct Write {
    what: String,
    term: Option<String>,
    answer: Option<StatusCode>,
}

type Writes = Arc<Mutex<Vec<Write>>>;

/// The same client, which notes what it writes.
fn noted(client: Client, writes: Writes) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = service_fn(move |request: Request<Body>| {
        let (client, writes) = (client.clone(), writes.clone());
        async move {
            let term = request.headers().get(LEADER_HEADER);
            let term = term.map(|t| t.to_str().expect("it is text").to_owned());
            let what = format!("{} {}", request.method(), request.uri().path());
            let sent = (!request.method().is_safe()).then(|| {
                let mut writes = writes.lock().expect("not poisoned");
                let answer = None;
                writes.push(Write { what, term, answer });
                writes.len() - 1
            });
            let response = client.send(request).await.map_err(BoxError::from)?;
            if let Some(sent) = sent {
                writes.lock().expect("not poisoned")[sent].answer = Some(response.status());
            }
            Ok::<_, BoxError>(response)
        }
    });
    Client::new(service, namespace)
}

/// One of two that could lead, on a machine of its own.
struct Candidate {
    env: Env,
    writes: Writes,
}

impl Candidate {
    fn start(cluster: &ControlPlane, world: &Env, role: &Role, name: &str) -> Self {
        let (env, writes) = (world.node(name, None), Writes::default());
        let user = Identity::new(format!("system:{}", role.name())).group("system:masters");
        let client = noted(cluster.api().client(user), writes.clone());
        let informers = Informers::new(env.clone(), client.clone());
        let part = Leading::new(env.clone(), role.clone(), client, informers);
        let part = part.with_election(name, TERM);
        env.spawn("candidate", part.run(Cancel::new())).detach();
        Self { env, writes }
    }

    /// What it wrote so far as a leader.
    fn led(&self) -> Vec<Write> {
        let all = self.writes.lock().expect("not poisoned").clone();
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
    let (params, new) = (PostParams::default(), new.expect("a Deployment"));
    let created = deployments.create(&params, &new).await;
    created.expect("is valid");
}

async fn available(cluster: &ControlPlane, env: &Env, name: &str, replicas: i32) {
    let done = move |d: Option<&Deployment>| {
        let status = d.and_then(|d| d.status.as_ref());
        status.is_some_and(|s| s.available_replicas == Some(replicas))
    };
    let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
    let done = env.timeout(LIMIT, await_condition(deployments, name, done));
    done.await.expect("in time").expect("no error");
}

/// Freezes the leader of `role` in the middle of its work, which `begun` tells of a pod.
fn freeze_a_leader(role: Role, begun: fn(&Pod) -> bool) {
    run(3, async move |world| {
        let env = world.env;
        let builder = ControlPlane::builder(env.clone());
        let cluster = match role {
            Role::Scheduler(_) => builder.without_scheduler(),
            _ => builder.without_controllers(),
        };
        let cluster = cluster.start().await.expect("starts");
        let a = Candidate::start(&cluster, &env, &role, "a");
        let mut kubelets = vec![];
        for name in ["n1", "n2"] {
            let agent = cluster.worker(name, Simulated::new(env.node(name, None)));
            kubelets.push(agent.start().await.expect("registers"));
        }
        create(&cluster, "first", 2).await;
        available(&cluster, &env, "first", 2).await;
        let b = Candidate::start(&cluster, &env, &role, "b");

        create(&cluster, "second", 60).await;
        let pods = Api::<Pod>::namespaced(cluster.admin(), "default");
        let second = ListParams::default().labels("app=second");
        let so_far = async || {
            let pods = pods.list(&second).await.expect("lists").items;
            pods.iter().filter(|p| begun(p)).count()
        };
        while so_far().await == 0 {
            env.sleep(Duration::from_micros(10)).await;
        }
        a.env.freeze();
        assert!(so_far().await < 60, "it was frozen too late");
        let leases = Api::<Lease>::namespaced(cluster.admin(), "kube-system");
        let taken = |l: Option<&Lease>| {
            let spec = l.and_then(|l| l.spec.as_ref());
            spec.and_then(|s| s.holder_identity.as_deref()) == Some("b")
        };
        let taken = await_condition(leases, role.name(), taken);
        let taken = env.timeout(LIMIT, taken).await.expect("in time");
        taken.expect("no error");
        available(&cluster, &env, "second", 60).await;

        let before = a.led();
        a.env.thaw();
        create(&cluster, "third", 20).await;
        available(&cluster, &env, "third", 20).await;
        env.sleep(TERM * 4).await;
        let after = &a.led()[before.len()..];
        let accepted = |w: &&Write| w.answer.is_some_and(|a| a.is_success());
        let accepted = after.iter().find(accepted).map(|w| &w.what);
        assert!(
            accepted.is_none(),
            "written by who leads no more: {accepted:?}"
        );
        assert!(!b.led().is_empty());

        let term = before[0].term.as_deref().expect("it led");
        let late = Request::post("/api/v1/namespaces/default/configmaps");
        let late = late.header(LEADER_HEADER, term);
        let map = json!({ "metadata": { "name": "late" } }).to_string();
        let late = late.body(map.into_bytes()).expect("a request");
        match cluster.admin().request::<ConfigMap>(late).await {
            Err(kube::Error::Api(e)) => assert_eq!((e.code, &*e.reason), (409, "StaleLeader")),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn frozen_control_loops_write_nothing_after_another_took_over() {
    let role = Role::Controllers(luthier::controllers::Options::default(), None);
    freeze_a_leader(role, |_| true);
}

#[test]
fn a_frozen_scheduler_writes_nothing_after_another_took_over() {
    let is_bound = |pod: &Pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    freeze_a_leader(Role::Scheduler(Default::default()), is_bound);
}
