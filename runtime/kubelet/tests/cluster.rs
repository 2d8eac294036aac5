//! Tests of simulated nodes against a real API server, in virtual time.

#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "cluster/addresses.rs"]
mod addresses;
#[path = "cluster/claims.rs"]
mod claims;
#[path = "cluster/daemon.rs"]
mod daemon;
#[path = "cluster/network.rs"]
mod network;
#[path = "cluster/node.rs"]
mod node;
#[path = "cluster/pods.rs"]
mod pods;
#[path = "cluster/registration.rs"]
mod registration;
#[path = "cluster/resources.rs"]
mod resources;
#[path = "cluster/simulated.rs"]
mod simulated;
#[path = "cluster/static_pods.rs"]
mod static_pods;
#[path = "cluster/storage.rs"]
mod storage;
#[path = "cluster/volumes.rs"]
mod volumes;

use futures::future::join_all;
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{
            ConfigMap, Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
            ServiceAccount,
        },
        node::v1::RuntimeClass,
    },
    serde::{Serialize, de::DeserializeOwned},
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_kube::{Informers, Objects};
use luthier_kubelet::{ErrorKind, Kubelet};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, Attachment, NetworkPlugin};
use luthier_runtime::{ContainerRuntime, NetworkOwner, Program, Simulated};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

struct Cluster {
    env: Env,
    api: ApiServer,
    admin: Client,
}

impl Cluster {
    async fn new() -> Self {
        Self::on(Env::simulated(1)).await
    }

    async fn on(env: Env) -> Self {
        let store = Arc::new(MemoryStore::new(&env));
        let api = ApiServer::builder(env.clone(), store)
            .build()
            .await
            .unwrap();
        let admin = api.client(Identity::admin());
        let create = PostParams::default();
        let ns: Namespace = serde_json::from_value(json!({"metadata": {"name": "ns"}})).unwrap();
        Api::all(admin.clone()).create(&create, &ns).await.unwrap();
        let account: ServiceAccount =
            serde_json::from_value(json!({"metadata": {"name": "default"}})).unwrap();
        let accounts = Api::namespaced(admin.clone(), "ns");
        accounts.create(&create, &account).await.unwrap();
        Self { env, api, admin }
    }

    fn node(&self, name: &str) -> luthier_kubelet::Builder {
        let runtime = Simulated::new(self.env.node(&format!("runtime {name}"), None));
        self.node_with(name, runtime)
    }

    fn node_with(&self, name: &str, runtime: Simulated) -> luthier_kubelet::Builder {
        let identity = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let client = self.api.client(identity);
        let env = self.env.node(name, None);
        Kubelet::builder(env, client, Arc::new(runtime)).node_name(name)
    }

    async fn run(&self, name: &str, node: &str) {
        self.run_with(name, node, json!({})).await;
    }

    async fn run_with(&self, name: &str, node: &str, mut spec: Value) -> Pod {
        spec["nodeName"] = json!(node);
        spec["containers"] = json!([{"name": "c", "image": "web"}]);
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let made = self.pods().create(&PostParams::default(), &pod).await;
        made.unwrap()
    }

    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.admin.clone(), "ns")
    }

    async fn after(&self, seconds: u64) {
        self.env.sleep(Duration::from_secs(seconds)).await;
    }

    async fn create<K>(&self, api: Api<K>, object: Value) -> K
    where
        K: Clone + std::fmt::Debug + Serialize + DeserializeOwned,
    {
        let object = serde_json::from_value(object).unwrap();
        api.create(&PostParams::default(), &object).await.unwrap()
    }

    /// Creates a pod of the node `n1` without a token. Returns its UID.
    async fn start_pod(&self, name: &str, mut spec: Value, mut container: Value) -> String {
        (container["name"], container["image"]) = (json!("c"), json!("web"));
        (spec["nodeName"], spec["containers"]) = (json!("n1"), json!([container]));
        spec["automountServiceAccountToken"] = json!(false);
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        self.create(self.pods(), pod).await.metadata.uid.unwrap()
    }

    /// Returns a pod's phase, reason and message.
    async fn outcome(&self, name: &str) -> String {
        let status = self.pods().get(name).await.unwrap().status.unwrap();
        let parts = [status.phase, status.reason, status.message];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    async fn pod_status(&self, name: &str) -> Value {
        json!(self.pods().get(name).await.unwrap().status)
    }

    async fn ready_pods(&self) -> Vec<String> {
        let all = self.pods().list(&Default::default()).await.unwrap();
        all.into_iter()
            .filter(is_ready)
            .filter_map(|pod| pod.metadata.name)
            .collect()
    }

    async fn delete(&self, name: &str) {
        self.pods()
            .delete(name, &DeleteParams::default())
            .await
            .unwrap();
    }

    async fn events(&self) -> String {
        let events = Api::<Event>::namespaced(self.admin.clone(), "ns");
        let events = events.list(&Default::default()).await.unwrap();
        events.items.into_iter().filter_map(|e| e.message).collect()
    }

    /// Returns a client of the node `n1` whose requests get no response while `silent` is set.
    fn flaky_client(&self, silent: Arc<AtomicBool>) -> Client {
        let client = self
            .api
            .client(Identity::new("system:node:n1").group("system:nodes"));
        let service = tower::service_fn(move |request| {
            let (client, is_silent) = (client.clone(), silent.load(SeqCst));
            async move {
                if is_silent {
                    std::future::pending().await
                } else {
                    client.send(request).await
                }
            }
        });
        Client::new(service, "default")
    }
}

fn is_ready(pod: &Pod) -> bool {
    let mut all = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}
