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

/// A request from the scheduler, which is sent when the future is awaited.
pub(crate) type Call = BoxFuture<'static, kube::Result<Response<Body>>>;

pub(crate) struct TestCluster {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) pods: Objects<Pod>,
    pub(crate) informers: Informers,
    server: ApiServer,
}

/// Builds the profiles of a configuration with these fields.
pub(crate) fn configured(mut fields: Value) -> Profiles {
    fields["apiVersion"] = "kubescheduler.config.k8s.io/v1".into();
    fields["kind"] = "KubeSchedulerConfiguration".into();
    Configuration::read(&fields)
        .and_then(|c| c.profiles())
        .expect("the configuration is valid")
}

impl TestCluster {
    /// Starts an API server and the default scheduler.
    pub(crate) async fn new() -> Self {
        Self::with(Env::simulated(1), Profiles::default()).await
    }

    pub(crate) async fn with(env: Env, profiles: Profiles) -> Self {
        let cluster = Self::bare(env, |_| true).await;
        cluster.schedule(&cluster.env, profiles, |_, call| call);
        cluster
    }

    /// Starts an API server without a scheduler, serving the API groups that `groups` accepts.
    pub(crate) async fn bare(env: Env, groups: fn(&str) -> bool) -> Self {
        let store = Arc::new(MemoryStore::new(&env));
        let server = ApiServer::builder(env.clone(), store)
            .with_pod_groups()
            .with_groups(groups);
        let server = server.build().await.expect("the API server starts");
        let client = server.client(Identity::admin());
        let informers = Informers::new(env.clone(), client.clone());
        let cluster = Self {
            pods: informers.all(),
            informers,
            env,
            client,
            server,
        };
        // No controller runs to create the default ServiceAccount.
        let account = json!({ "metadata": { "name": "default" } });
        cluster
            .post("/api/v1/namespaces/default/serviceaccounts", account)
            .await
            .expect("the ServiceAccount is created");
        let class = json!({ "metadata": { "name": "urgent" }, "value": 1000 });
        cluster
            .post("/apis/scheduling.k8s.io/v1/priorityclasses", class)
            .await
            .expect("the PriorityClass is created");
        cluster
    }

    /// Starts a scheduler whose requests are passed to `tamper` with their path.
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
        self.client
            .request_text(request.expect("the request is valid"))
            .await
    }

    pub(crate) async fn node(&self, name: &str, cpu: &str) {
        let node = json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
            "status": { "allocatable": { "cpu": cpu, "memory": "8Gi", "pods": "110" } },
        });
        self.post("/api/v1/nodes", node)
            .await
            .expect("the Node is created");
        // A new node has the not-ready taint, and no controller runs to remove it.
        let ready = Patch::Merge(json!({ "spec": { "taints": null } }));
        let nodes = Api::<Node>::all(self.client.clone());
        nodes
            .patch(name, &PatchParams::default(), &ready)
            .await
            .expect("the taints are removed");
    }

    pub(crate) async fn pod(&self, name: &str, cpu: &str, mut spec: Value) {
        if spec["containers"].is_null() {
            spec["containers"] =
                json!([{ "name": "c", "image": "x", "resources": { "requests": { "cpu": cpu } } }]);
        }
        let pod = json!({ "metadata": { "name": name }, "spec": spec });
        self.post("/api/v1/namespaces/default/pods", pod)
            .await
            .expect("the Pod is created");
    }

    /// Deletes a pod immediately, as the kubelet does once the pod has terminated.
    pub(crate) async fn remove(&self, pod: &str) {
        let pods = Api::<Pod>::namespaced(self.client.clone(), "default");
        pods.delete(pod, &DeleteParams::default().grace_period(0))
            .await
            .expect("the Pod is deleted");
    }

    /// Calls `found` on every change of `objects` until it returns a value. Times out before the
    /// queue would flush an unschedulable pod, so that a missed requeue fails the test.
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
                changes.next().await.expect("the informer keeps running");
            }
        };
        let found = self.env.timeout(Duration::from_secs(100), look).await;
        let state = |p: &Arc<Pod>| json!([p.metadata.name, p.status]);
        found.unwrap_or_else(|_| {
            panic!(
                "timed out; pods: {}",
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

    /// Waits for a `PodScheduled` condition with `reason` and a message that contains `text`.
    /// Returns the message.
    pub(crate) async fn failed_scheduling(&self, name: &str, reason: &str, text: &str) -> String {
        let condition_of = |pod: &Pod| {
            let mut conditions = pod.status.as_ref()?.conditions.as_ref()?.iter();
            let condition = conditions
                .find(|c| c.type_ == "PodScheduled" && c.reason.as_deref() == Some(reason))?;
            condition
                .message
                .clone()
                .filter(|message| message.contains(text))
        };
        self.until_pod(name, condition_of).await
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
        self.watch(&self.informers.all(), |all| all.iter().find(fits).cloned())
            .await
    }

    /// Returns the names of the terminating pods.
    pub(crate) fn terminating(&self) -> Vec<String> {
        let terminating = self
            .pods
            .list()
            .into_iter()
            .filter(|p| p.metadata.deletion_timestamp.is_some());
        terminating
            .filter_map(|p| p.metadata.name.clone())
            .collect()
    }
}

/// Returns the node of each pod, by pod name.
pub(crate) fn nodes(pods: &[Arc<Pod>]) -> BTreeMap<String, Option<String>> {
    let of = |pod: &Arc<Pod>| {
        let node = pod.spec.as_ref().and_then(|s| s.node_name.clone());
        (pod.metadata.name.clone().unwrap_or_default(), node)
    };
    pods.iter().map(of).collect()
}
