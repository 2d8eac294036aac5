//! Simulated nodes of a real API server, in virtual time.

#![allow(clippy::unwrap_used, reason = "tests")]

use futures::future::join_all;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Event, Namespace, Node, Pod, ServiceAccount},
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_kube::{Informers, Objects};
use luthier_kubelet::{ErrorKind, Kubelet};
use luthier_net::{AttachKey, AttachRequest, Attachment, NetworkPlugin, Place};
use luthier_runtime::{ContainerRuntime, NetworkOwner, Simulated};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc,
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
        let env = Env::simulated(1);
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
}

fn is_ready(pod: &Pod) -> bool {
    let mut all = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}

#[tokio::test(start_paused = true)]
async fn a_node_registers_runs_its_pods_and_lets_them_go() {
    let c = Cluster::new().await;
    let kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    let pod = c.pods().get("a").await.unwrap();
    assert!(is_ready(&pod), "{:?}", pod.status);
    let node = Api::<Node>::all(c.admin.clone()).get("n1").await.unwrap();
    let status = node.status.unwrap();
    let ready = status
        .conditions
        .iter()
        .flatten()
        .find(|c| c.type_ == "Ready");
    assert_eq!(ready.unwrap().status, "True");
    assert_eq!(status.capacity.unwrap()["cpu"].0, "4");
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    let before = leases.get("n1").await.unwrap().spec.unwrap().renew_time;
    c.after(11).await;
    assert_ne!(
        leases.get("n1").await.unwrap().spec.unwrap().renew_time,
        before
    );
    let events = Api::<Event>::namespaced(c.admin.clone(), "ns");
    let events = events.list(&Default::default()).await.unwrap();
    let reasons: Vec<_> = events
        .items
        .iter()
        .filter_map(|e| e.reason.clone())
        .collect();
    assert!(reasons.contains(&"Started".to_owned()), "{reasons:?}");
    c.pods()
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    c.after(2).await;
    assert!(c.pods().get_opt("a").await.unwrap().is_none());
    assert!(kubelet.stop().await.stragglers.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_node_speaks_up_when_it_is_doubted_and_as_often_as_its_lease_says() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    c.after(20).await;
    let nodes = Api::<Node>::all(c.admin.clone());
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    let merge = |patch| Patch::Strategic(patch);
    let doubt = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let params = PatchParams::default();
    nodes
        .patch_status("n1", &params, &merge(doubt))
        .await
        .unwrap();
    let shorter = json!({"spec": {"leaseDurationSeconds": 4}});
    leases.patch("n1", &params, &merge(shorter)).await.unwrap();
    c.after(11).await;
    let status = nodes.get("n1").await.unwrap().status.unwrap();
    let mut conditions = status.conditions.iter().flatten();
    assert!(conditions.any(|c| c.type_ == "Ready" && c.status == "True"));
    let renewed = async || leases.get("n1").await.unwrap().spec.unwrap().renew_time;
    let before = renewed().await;
    c.after(2).await;
    assert_ne!(renewed().await, before);
}

#[tokio::test(start_paused = true)]
async fn a_name_belongs_to_one_agent() {
    let c = Cluster::new().await;
    let first = c.node("n1").identity("one").start().await.unwrap();
    let second = c.node("n1").identity("two").start().await;
    assert_eq!(second.unwrap_err().kind, ErrorKind::NameTaken);
    first.stop().await;
    c.node("n1")
        .identity("one")
        .start()
        .await
        .unwrap()
        .stop()
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_was_switched_off_runs_its_pods_again() {
    let c = Cluster::new().await;
    let kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    kubelet.drain(Duration::from_secs(5)).await;
    let _again = c.node("n1").start().await.unwrap();
    c.after(2).await;
    let pod = c.pods().get("a").await.unwrap();
    assert!(is_ready(&pod));
    let status = pod.status.unwrap().container_statuses.unwrap();
    assert_eq!(status[0].restart_count, 1);
}

#[tokio::test(start_paused = true)]
async fn many_nodes_share_one_watch() {
    let c = Cluster::new().await;
    let (nodes, pods) = (50, 250);
    let all = Informers::new(c.env.clone(), c.admin.clone());
    let start = (0..nodes).map(|i| {
        let node = c
            .node(&format!("n{i}"))
            .informers(all.clone())
            .events(false);
        node.start()
    });
    let kubelets = join_all(start).await;
    assert!(kubelets.iter().all(Result::is_ok));
    for i in 0..pods {
        c.run(&format!("p{i}"), &format!("n{}", i % nodes)).await;
    }
    c.after(2).await;
    let seen: Objects<Pod> = all.all();
    assert_eq!(seen.list().iter().filter(|p| is_ready(p)).count(), pods);
}

/// A plugin that has nothing but a status.
#[derive(Debug, Default)]
struct Switch(AtomicBool);

#[async_trait::async_trait]
impl NetworkPlugin for Switch {
    fn capabilities(&self) -> luthier_net::Capabilities {
        luthier_net::Capabilities::default()
    }

    async fn status(&self) -> luthier_net::Result<()> {
        let off = luthier_net::ErrorKind::NotReady("switched off".into());
        match self.0.load(SeqCst) {
            true => Ok(()),
            false => Err(luthier_net::Error::new(off, "status", "pods")),
        }
    }

    async fn attach(&self, request: &AttachRequest) -> luthier_net::Result<Attachment> {
        Ok(Attachment::new(request.key.clone(), Vec::new()))
    }

    async fn check(&self, _: &Attachment) -> luthier_net::Result<()> {
        Ok(())
    }

    async fn detach(
        &self,
        _: &AttachKey,
        _: Option<&Place>,
        _: Option<&Attachment>,
    ) -> luthier_net::Result<()> {
        Ok(())
    }

    async fn gc(&self, _: &BTreeSet<AttachKey>) -> luthier_net::Result<Vec<AttachKey>> {
        Ok(Vec::new())
    }
}

#[tokio::test(start_paused = true)]
async fn ready_condition_follows_the_network_plugin_promptly() {
    let c = Cluster::new().await;
    let plugin = Arc::new(Switch::default());
    let runtime = Simulated::new(c.env.clone()).with_network(NetworkOwner::Agent);
    let kubelet = c.node_with("n1", runtime).network(plugin.clone());
    let _kubelet = kubelet.start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    for (ready, within_millis) in [(false, 20), (true, 10), (false, 1100), (true, 200)] {
        plugin.0.store(ready, SeqCst);
        c.env.sleep(Duration::from_millis(within_millis)).await;
        let status = nodes.get("n1").await.unwrap().status.unwrap();
        let mut conditions = status.conditions.into_iter().flatten();
        let condition = conditions.find(|c| c.type_ == "Ready").unwrap();
        assert_eq!(condition.status == "True", ready, "{within_millis} ms");
        assert_eq!(condition.message.unwrap().contains("switched off"), !ready);
    }
}

#[tokio::test(start_paused = true)]
async fn mounted_files_follow_the_api_within_a_second_also_after_an_agent_restart() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let runtime = Simulated::new(c.env.node("runtime", None));
    let start = || {
        c.node_with("n1", runtime.clone())
            .root_dir(root.path())
            .start()
    };
    let first = start().await.unwrap();
    let maps = Api::<ConfigMap>::namespaced(c.admin.clone(), "ns");
    let map = json!({"metadata": {"name": "m"}, "data": {"key": "0"}});
    let map = serde_json::from_value(map).unwrap();
    maps.create(&PostParams::default(), &map).await.unwrap();
    let label = json!({"path": "label", "fieldRef": {"fieldPath": "metadata.labels['l']"}});
    let spec = json!({"automountServiceAccountToken": false, "volumes": [
        {"name": "map", "configMap": {"name": "m"}},
        {"name": "downward", "downwardAPI": {"items": [label]}}
    ]});
    let uid = c.run_with("a", "n1", spec).await.metadata.uid.unwrap();
    let volumes = root.path().join("pods").join(&uid).join("volumes");
    let read = |path: &str| fs::read_to_string(volumes.join(path)).unwrap();
    let change = async |value: &str| {
        let params = PatchParams::default();
        c.after(1).await;
        let data = Patch::Merge(json!({"data": {"key": value}}));
        maps.patch("m", &params, &data).await.unwrap();
        c.after(1).await;
        assert_eq!(read("map/key"), value);
        let labels = Patch::Merge(json!({"metadata": {"labels": {"l": value}}}));
        c.pods().patch("a", &params, &labels).await.unwrap();
        c.after(1).await;
        assert_eq!(read("downward/label"), value);
    };
    change("1").await;
    assert!(first.stop().await.stragglers.is_empty());
    let _second = start().await.unwrap();
    change("2").await;

    // A container restarts with the files it had when their ConfigMap is gone.
    maps.delete("m", &DeleteParams::default()).await.unwrap();
    c.after(1).await;
    let container = async || {
        runtime
            .view(&uid)
            .await
            .unwrap()
            .container("c")
            .cloned()
            .unwrap()
    };
    runtime.exit(&container().await.id, 1);
    c.after(1).await;
    let restarted = container().await;
    assert!(restarted.attempt == 1 && restarted.state.is_running());
    assert_eq!(read("map/key"), "2");
}

#[tokio::test(start_paused = true)]
async fn id_range_is_recorded_for_the_life_of_its_pod() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let spec = json!({"automountServiceAccountToken": false, "hostUsers": false});
    let uid = c.run_with("a", "n1", spec).await.metadata.uid.unwrap();
    c.after(1).await;
    assert!(is_ready(&c.pods().get("a").await.unwrap()));
    let record = root.path().join("pods").join(uid).join("userns");
    assert!(record.exists());
    c.pods()
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    c.after(2).await;
    assert!(!record.exists());
}
