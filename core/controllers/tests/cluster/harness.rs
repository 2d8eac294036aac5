//! A test cluster in one process and in virtual time: the API server, all controllers, and fake
//! nodes that only report status.

use crate::accounts::{assert_nothing_was_denied, register};
use futures::StreamExt;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        coordination::v1::Lease,
        core::v1::{Namespace, Node, Pod},
    },
    apimachinery::pkg::apis::meta::v1::MicroTime,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_controllers::ControllerContext;
use luthier_core::{Delta, ReconcileOutcome, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::{Informers, Objects};
use luthier_store::MemoryStore;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex},
    time::Duration,
};

/// A namespaced resource type that the test helpers accept.
pub trait Kind:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + DeserializeOwned
    + Serialize
    + Debug
    + Send
    + Sync
    + 'static
{
}
impl<T> Kind for T where
    T: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + Serialize
        + Debug
        + Send
        + Sync
        + 'static
{
}

/// Reconcile counts by controller name.
pub type ReconcileCounts = Arc<Mutex<BTreeMap<&'static str, usize>>>;

/// A running test cluster. Dropping it stops the controllers and the nodes.
pub struct TestCluster {
    pub env: Env,
    pub client: Client,
    cancel: Cancel,
    pub server: ApiServer,
    /// The number of reconciles that each controller has run.
    pub reconciles: ReconcileCounts,
}

impl TestCluster {
    /// Starts a cluster with the `default` namespace and `nodes` nodes, named `n0`, `n1` and so on.
    pub async fn start(nodes: usize) -> Self {
        Self::with(nodes, |context| context).await
    }

    /// Like `start`, but lets `configure` change the controllers' context.
    pub async fn with(
        nodes: usize,
        configure: impl FnOnce(ControllerContext) -> ControllerContext,
    ) -> Self {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let server = ApiServer::builder(env.clone(), store)
            .with_pod_groups()
            .build()
            .await
            .unwrap();
        let client = server.client(Identity::admin());
        let informers = Informers::new(env.clone(), client.clone());
        let world = Self {
            env: env.clone(),
            client: client.clone(),
            cancel: Cancel::new(),
            server,
            reconciles: ReconcileCounts::default(),
        };
        for name in ["default", "kube-node-lease"] {
            let namespace = from(json!({ "metadata": { "name": name } }));
            let all = Api::<Namespace>::all(client.clone());
            // The API server may have created it already.
            let _ = all.create(&PostParams::default(), &namespace).await;
        }
        for n in 0..nodes {
            world.add_node(&format!("n{n}")).await;
        }
        let mut runner = Runner::new(env.clone());
        let reconciles = world.reconciles.clone();
        runner.observe(Arc::new(move |turn| {
            *reconciles.lock().unwrap().entry(turn.name).or_default() += 1;
            if *turn.outcome != ReconcileOutcome::Done {
                // Shown only if the test fails.
                println!("{} {:?}: {:?}", turn.name, turn.key, turn.outcome);
            }
        }));
        register(
            &mut runner,
            &configure(ControllerContext::new(
                env.clone(),
                client.clone(),
                informers.clone(),
            )),
        );
        env.spawn("loops", runner.run(world.cancel.clone()))
            .detach();
        let pods = run_pods(
            client.clone(),
            env.clone(),
            informers.all(),
            informers.all(),
        );
        env.spawn("pods", pods).detach();
        world
    }

    /// Adds a ready node that renews its lease until the result is cancelled.
    pub async fn add_node(&self, name: &str) -> Cancel {
        let node: Node = from(json!({ "metadata": { "name": name } }));
        let nodes = Api::<Node>::all(self.client.clone());
        nodes.create(&PostParams::default(), &node).await.unwrap();
        let now = luthier_kube::time(self.env.wall());
        let ready = json!({ "type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now });
        let status = Patch::Merge(json!({ "status": { "conditions": [ready] } }));
        nodes
            .patch_status(name, &PatchParams::default(), &status)
            .await
            .unwrap();
        let stop = self.cancel.child();
        let (env, client, name, stopped) = (
            self.env.clone(),
            self.client.clone(),
            name.to_owned(),
            stop.clone(),
        );
        let heartbeat = async move {
            let leases = Api::<Lease>::namespaced(client, "kube-node-lease");
            let lease: Lease = from(
                json!({ "metadata": { "name": name, "namespace": "kube-node-lease" }, "spec": {} }),
            );
            let _ = leases.create(&PostParams::default(), &lease).await;
            while !stopped.is_cancelled() {
                let now = MicroTime(luthier_kube::time(env.wall()).0);
                let renewed = Patch::Merge(json!({ "spec": { "renewTime": now } }));
                leases
                    .patch(&name, &PatchParams::default(), &renewed)
                    .await
                    .unwrap();
                env.sleep(Duration::from_secs(10)).await;
            }
        };
        self.env.spawn("beat", heartbeat).detach();
        stop
    }

    pub fn api<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), "default")
    }

    pub async fn create<K: Kind>(&self, object: Value) -> K {
        self.api::<K>()
            .create(&PostParams::default(), &from(object))
            .await
            .unwrap()
    }

    pub async fn patch<K: Kind>(&self, name: &str, patch: Value) -> K {
        self.api::<K>()
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .unwrap()
    }

    /// Lists all objects of a kind in the `default` namespace.
    pub async fn list<K: Kind>(&self) -> Vec<K> {
        self.api::<K>()
            .list(&Default::default())
            .await
            .unwrap()
            .items
    }

    /// Waits until the objects of a kind in the `default` namespace satisfy `holds`.
    pub async fn until<K: Kind>(&self, what: &str, holds: impl Fn(&[K]) -> bool) -> Vec<K> {
        let probe = async || Some(self.list::<K>().await).filter(|seen| holds(seen));
        match self.poll(probe).await {
            Some(seen) => seen,
            None => panic!(
                "timed out waiting for `{what}`: {:#?}",
                self.list::<K>().await
            ),
        }
    }

    /// Waits until `probe` returns a value.
    pub async fn wait<T>(&self, what: &str, probe: impl AsyncFn() -> Option<T>) -> T {
        self.poll(probe)
            .await
            .unwrap_or_else(|| panic!("timed out waiting for `{what}`"))
    }

    /// Calls `probe` at growing intervals, for about an hour of virtual time.
    async fn poll<T>(&self, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
        for turn in 0..1000u64 {
            if let Some(found) = probe().await {
                return Some(found);
            }
            self.env
                .sleep(Duration::from_millis((10 * turn).min(5000)))
                .await;
        }
        None
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.cancel.cancel();
        if !std::thread::panicking() {
            assert_nothing_was_denied();
        }
    }
}

pub fn from<K: DeserializeOwned>(object: Value) -> K {
    serde_json::from_value(object).unwrap()
}

/// Acts as scheduler and kubelet. Binds pods to ready nodes round-robin, or to the node they are
/// pinned to, and marks them as running. A pod with the label `ends` then moves to that phase. Pods
/// on unready nodes are left unchanged.
async fn run_pods(client: Client, env: Env, pods: Objects<Pod>, nodes: Objects<Node>) {
    let mut changes = pods.subscribe();
    let mut turn = 0;
    while let Some(change) = changes.next().await {
        let Delta::Upsert { new: pod, .. } = change else {
            continue;
        };
        let api = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap());
        let name = pod.name_any();
        let status = pod.status.clone().unwrap_or_default();
        let ready: Vec<String> = nodes
            .list()
            .iter()
            .filter(|n| is_ready(n))
            .map(|n| n.name_any())
            .collect();
        let now = luthier_kube::time(env.wall());
        let set = |status: Value| Patch::Merge(json!({ "status": status }));
        let merge = PatchParams::default();
        match pod.spec.as_ref().and_then(|s| s.node_name.clone()) {
            None if pod.metadata.deletion_timestamp.is_some() => {}
            None => {
                let text = serde_json::to_string(&pod.spec.as_ref().unwrap().affinity).unwrap();
                let pinned = ready.iter().find(|n| text.contains(&format!("[\"{n}\"]")));
                turn += 1;
                if let Some(node) = pinned.or_else(|| ready.get(turn % ready.len().max(1))) {
                    bind(&api, &name, node).await;
                }
            }
            Some(node) if !ready.contains(&node) => {}
            Some(_) if pod.metadata.deletion_timestamp.is_some() => {
                let _ = api
                    .delete(&name, &DeleteParams::default().grace_period(0))
                    .await;
            }
            Some(_) if status.phase.as_deref() == Some("Pending") => {
                let ip = format!("10.1.{}.{}", turn / 250 % 250, turn % 250);
                let ready = json!({ "type": "Ready", "status": "True", "lastTransitionTime": now });
                let runs = json!({ "phase": "Running", "startTime": now, "podIP": ip, "podIPs": [{ "ip": ip }], "conditions": [ready] });
                let _ = api.patch_status(&name, &merge, &set(runs)).await;
            }
            Some(_) if status.phase.as_deref() == Some("Running") => {
                if let Some(phase) = pod.labels().get("ends") {
                    let _ = api
                        .patch_status(
                            &name,
                            &merge,
                            &set(json!({ "phase": phase, "conditions": [] })),
                        )
                        .await;
                }
            }
            Some(_) => {}
        }
    }
}

async fn bind(pods: &Api<Pod>, name: &str, node: &str) {
    let binding = json!({
        "apiVersion": "v1", "kind": "Binding", "metadata": { "name": name }, "target": { "kind": "Node", "name": node },
    });
    let params = PostParams::default();
    // This fails if the pod has been deleted in the meantime.
    let _ = pods
        .create_subresource::<Value, Value>("binding", name, &params, &binding)
        .await;
}

fn is_ready(node: &Node) -> bool {
    let existing = node.status.as_ref().and_then(|s| s.conditions.as_ref());
    existing.is_some_and(|c| c.iter().any(|c| c.type_ == "Ready" && c.status == "True"))
}
