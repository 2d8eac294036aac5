use futures::{StreamExt, future::BoxFuture};
use http::{Request, Response};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams},
    client::Body,
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::{Informers, Objects};
use luthier_sched_kube::{Configuration, Profiles, Scheduling};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

/// A request of the scheduler's, which is sent when this is awaited.
pub(crate) type Call = BoxFuture<'static, kube::Result<Response<Body>>>;

pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) pods: Objects<Pod>,
    pub(crate) seen: Informers,
    server: ApiServer,
}

/// The profiles of a configuration with these fields.
pub(crate) fn configured(mut fields: Value) -> Profiles {
    fields["apiVersion"] = "kubescheduler.config.k8s.io/v1".into();
    fields["kind"] = "KubeSchedulerConfiguration".into();
    Configuration::read(&fields)
        .and_then(|c| c.profiles())
        .expect("valid")
}

impl World {
    /// With the default scheduler.
    pub(crate) async fn new() -> Self {
        Self::with(Env::simulated(1), Profiles::default()).await
    }

    pub(crate) async fn with(env: Env, profiles: Profiles) -> Self {
        let world = Self::bare(env, |_| true).await;
        world.schedule(&world.env, profiles, |_, call| call);
        world
    }

    /// Without a scheduler, and with some groups of the API.
    pub(crate) async fn bare(env: Env, groups: fn(&str) -> bool) -> Self {
        let store = Arc::new(MemoryStore::new(&env));
        let server = ApiServer::builder(env.clone(), store)
            .with_pod_groups()
            .with_groups(groups);
        let server = server.build().await.expect("a server over an empty store");
        let client = server.client(Identity::admin());
        let seen = Informers::new(env.clone(), client.clone());
        let world = Self {
            pods: seen.all(),
            seen,
            env,
            client,
            server,
        };
        // Otherwise a control loop's work
        let account = json!({ "metadata": { "name": "default" } });
        world
            .post("/api/v1/namespaces/default/serviceaccounts", account)
            .await
            .expect("made");
        let class = json!({ "metadata": { "name": "urgent" }, "value": 1000 });
        world
            .post("/apis/scheduling.k8s.io/v1/priorityclasses", class)
            .await
            .expect("made");
        world
    }

    /// Starts a scheduler whose writes go through `tamper`, with their path.
    pub(crate) fn schedule(
        &self,
        env: &Env,
        profiles: Profiles,
        mut tamper: impl FnMut(&str, Call) -> Call + Send + 'static,
    ) {
        let direct = self.server.client(Identity::new("system:kube-scheduler"));
        let informers = Informers::new(env.clone(), direct.clone());
        let service = tower::service_fn(move |request: Request<Body>| {
            let (direct, path) = (direct.clone(), request.uri().path().to_owned());
            tamper(&path, Box::pin(async move { direct.send(request).await }))
        });
        let scheduling =
            Scheduling::with_profiles(env, Client::new(service, "default"), &informers, profiles);
        let mut runner = Runner::new(env.clone());
        runner.add(scheduling, Options::default());
        env.spawn("scheduler", runner.run(Cancel::new())).detach();
    }

    pub(crate) async fn post(&self, path: &str, object: Value) -> kube::Result<String> {
        let request = Request::post(path).header("content-type", "application/json");
        let request = request.body(object.to_string().into_bytes());
        self.client.request_text(request.expect("a request")).await
    }

    pub(crate) async fn node(&self, name: &str, cpu: &str) {
        let node = json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
            "status": { "allocatable": { "cpu": cpu, "memory": "8Gi", "pods": "110" } },
        });
        self.post("/api/v1/nodes", node).await.expect("made");
        // It begins as one that is not ready; to see that it is would be a control loop's work
        let ready = Patch::Merge(json!({ "spec": { "taints": null } }));
        let nodes = Api::<Node>::all(self.client.clone());
        nodes
            .patch(name, &PatchParams::default(), &ready)
            .await
            .expect("ready");
    }

    pub(crate) async fn pod(&self, name: &str, cpu: &str, mut spec: Value) {
        if spec["containers"].is_null() {
            spec["containers"] =
                json!([{ "name": "c", "image": "x", "resources": { "requests": { "cpu": cpu } } }]);
        }
        let pod = json!({ "metadata": { "name": name }, "spec": spec });
        self.post("/api/v1/namespaces/default/pods", pod)
            .await
            .expect("made");
    }

    /// Removes a pod at once, as its agent would when it has ended.
    pub(crate) async fn remove(&self, pod: &str) {
        let pods = Api::<Pod>::namespaced(self.client.clone(), "default");
        pods.delete(pod, &DeleteParams::default().grace_period(0))
            .await
            .expect("deleted");
    }

    /// Looks at `objects` at every change until `found` finds what it looks for. It gives up before the queue would try a forgotten pod again.
    pub(crate) async fn watch<K: Debug, T>(
        &self,
        objects: &Objects<K>,
        found: impl Fn(&[Arc<K>]) -> Option<T>,
    ) -> T {
        let mut changes = objects.subscribe();
        let look = async {
            loop {
                if let Some(found) = found(&objects.list()) {
                    return found;
                }
                changes.next().await.expect("a cache goes on");
            }
        };
        let found = self.env.timeout(Duration::from_secs(100), look).await;
        let state = |p: &Arc<Pod>| json!([p.metadata.name, p.status]);
        found.unwrap_or_else(|_| {
            panic!(
                "never: {}",
                self.pods.list().iter().map(state).collect::<Value>()
            )
        })
    }

    pub(crate) async fn until<T>(&self, found: impl Fn(&[Arc<Pod>]) -> Option<T>) -> T {
        self.watch(&self.pods, found).await
    }

    pub(crate) async fn until_pod<T>(&self, name: &str, found: impl Fn(&Pod) -> Option<T>) -> T {
        self.until(|pods| {
            found(
                pods.iter()
                    .find(|p| p.metadata.name.as_deref() == Some(name))?,
            )
        })
        .await
    }

    pub(crate) async fn bound(&self, name: &str) -> String {
        self.until_pod(name, |pod| pod.spec.as_ref()?.node_name.clone())
            .await
    }

    /// Waits until a pod is not scheduled for `reason`, with `text` in the message. Returns the message.
    pub(crate) async fn waits(&self, name: &str, reason: &str, text: &str) -> String {
        let said = |pod: &Pod| {
            let mut conditions = pod.status.as_ref()?.conditions.as_ref()?.iter();
            let condition = conditions
                .find(|c| c.type_ == "PodScheduled" && c.reason.as_deref() == Some(reason))?;
            condition
                .message
                .clone()
                .filter(|message| message.contains(text))
        };
        self.until_pod(name, said).await
    }

    /// Waits for an event about a pod with `text` in its message.
    pub(crate) async fn event(&self, pod: &str, reason: &str, text: &str) -> Arc<Event> {
        let fits = |e: &&Arc<Event>| {
            e.involved_object.name.as_deref() == Some(pod)
                && e.reason.as_deref() == Some(reason)
                && e.message
                    .as_ref()
                    .is_some_and(|message| message.contains(text))
        };
        self.watch(&self.seen.all(), |all| all.iter().find(fits).cloned())
            .await
    }

    /// The pods that have been asked to end.
    pub(crate) fn ending(&self) -> Vec<String> {
        let ending = self
            .pods
            .list()
            .into_iter()
            .filter(|p| p.metadata.deletion_timestamp.is_some());
        ending.filter_map(|p| p.metadata.name.clone()).collect()
    }
}

/// The node of each pod.
pub(crate) fn nodes(pods: &[Arc<Pod>]) -> BTreeMap<String, Option<String>> {
    let of = |pod: &Arc<Pod>| {
        let node = pod.spec.as_ref().and_then(|s| s.node_name.clone());
        (pod.metadata.name.clone().unwrap_or_default(), node)
    };
    pods.iter().map(of).collect()
}
