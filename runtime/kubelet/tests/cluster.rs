//! Tests of simulated nodes against a real API server, in virtual time.

#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "cluster/addresses.rs"]
mod addresses;
#[path = "cluster/daemon.rs"]
mod daemon;
#[path = "cluster/node.rs"]
mod node;
#[path = "cluster/resources.rs"]
mod resources;
#[path = "cluster/simulated.rs"]
mod simulated;
#[path = "cluster/static_pods.rs"]
mod static_pods;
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
}

fn is_ready(pod: &Pod) -> bool {
    let mut all = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}

#[tokio::test(start_paused = true)]
async fn node_registers_runs_a_pod_and_completes_its_deletion() {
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
async fn readiness_that_is_overwritten_twice_in_one_second_is_restored() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    let unready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    let (params, patch) = (PatchParams::default(), Patch::Strategic(unready));
    for _ in 0..3 {
        c.pods().patch_status("a", &params, &patch).await.unwrap();
        c.env.sleep(Duration::from_millis(200)).await;
        assert!(is_ready(&c.pods().get("a").await.unwrap()));
    }
}

#[tokio::test(start_paused = true)]
async fn node_resets_unknown_ready_condition_and_follows_a_shortened_lease() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    c.after(20).await;
    let nodes = Api::<Node>::all(c.admin.clone());
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    let merge = |patch| Patch::Strategic(patch);
    let unknown = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let params = PatchParams::default();
    nodes
        .patch_status("n1", &params, &merge(unknown))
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
async fn second_agent_with_the_same_node_name_is_rejected() {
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
async fn drained_node_runs_its_pods_again_after_restart() {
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

/// A network plugin that only reports a status, which the test controls.
#[derive(Debug, Default)]
struct StatusOnlyPlugin(AtomicBool);

#[async_trait::async_trait]
impl NetworkPlugin for StatusOnlyPlugin {
    fn capabilities(&self) -> luthier_net::Capabilities {
        luthier_net::Capabilities::default()
    }

    async fn status(&self) -> luthier_net::Result<()> {
        let off = luthier_net::ErrorKind::NotReady("switched off".into());
        if self.0.load(SeqCst) {
            Ok(())
        } else {
            Err(luthier_net::Error::new(off, "status", "pods"))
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
        _: Option<&AttachTarget>,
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
    let plugin = Arc::new(StatusOnlyPlugin::default());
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
async fn restarted_node_stays_ready_unless_its_network_plugin_fails_to_start() {
    let c = Cluster::new().await;
    let nodes = Api::<Node>::all(c.admin.clone());
    for (start_seconds, expected) in [(0, "True"), (1, "True"), (60, "False")] {
        let plugin = Arc::new(StatusOnlyPlugin::default());
        plugin.0.store(start_seconds == 0, SeqCst);
        let runtime = Simulated::new(c.env.clone()).with_network(NetworkOwner::Agent);
        let kubelet = c.node_with("n1", runtime).network(plugin.clone());
        let env = c.env.clone();
        let _start = c.env.spawn("plugin", async move {
            env.sleep(Duration::from_secs(start_seconds)).await;
            plugin.0.store(true, SeqCst);
        });
        kubelet.start().await.unwrap().stop().await;
        let status = nodes.get("n1").await.unwrap().status.unwrap();
        let mut conditions = status.conditions.into_iter().flatten();
        let condition = conditions.find(|c| c.type_ == "Ready").unwrap();
        assert_eq!(condition.status, expected, "{start_seconds} s");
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
        assert_eq!(read("kubernetes.io~configmap/map/key"), value);
        let labels = Patch::Merge(json!({"metadata": {"labels": {"l": value}}}));
        c.pods().patch("a", &params, &labels).await.unwrap();
        c.after(1).await;
        assert_eq!(read("kubernetes.io~downward-api/downward/label"), value);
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
    assert_eq!(read("kubernetes.io~configmap/map/key"), "2");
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

impl Cluster {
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

#[tokio::test(start_paused = true)]
async fn volume_kinds_handlers_and_taints_that_the_node_lacks_or_has_fail_a_pod() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    for handler in ["runsc", "runc"] {
        let class = json!({"metadata": {"name": handler}, "handler": handler});
        c.create(Api::<RuntimeClass>::all(c.admin.clone()), class)
            .await;
        c.start_pod(handler, json!({"runtimeClassName": handler}), json!({}))
            .await;
    }
    let nfs = json!({"volumes": [{"name": "v", "nfs": {"server": "s", "path": "/"}}]});
    c.start_pod("nfs", nfs, json!({})).await;
    c.after(2).await;
    let taint = json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}});
    let nodes = Api::<Node>::all(c.admin.clone());
    nodes
        .patch("n1", &PatchParams::default(), &Patch::Merge(taint))
        .await
        .unwrap();
    c.start_pod("intolerant", json!({}), json!({})).await;
    c.after(2).await;
    for (name, expected) in [
        ("runc", "Running"),
        (
            "runsc",
            "Failed PodFeatureUnsupported Pod was rejected: spec.runtimeClassName",
        ),
        (
            "nfs",
            "Failed PodFeatureUnsupported Pod was rejected: spec.volumes[v].nfs",
        ),
        ("intolerant", "Failed TaintToleration"),
    ] {
        let outcome = c.outcome(name).await;
        assert!(outcome.starts_with(expected), "{outcome}");
    }
}

#[tokio::test(start_paused = true)]
async fn resize_conditions_are_added_and_removed_in_the_api() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    let requests = |cpus: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpus}}});
    c.start_pod("a", json!({}), requests("1")).await;
    c.start_pod("other", json!({}), requests("2")).await;
    for (cpus, in_force, is_pending) in [("3", "1", true), ("2", "2", false)] {
        c.after(1).await;
        let patch = Patch::Strategic(json!({"spec": {"containers": [requests(cpus)]}}));
        let (pods, params) = (c.pods(), PatchParams::default());
        pods.patch_subresource("resize", "a", &params, &patch)
            .await
            .unwrap();
        c.after(1).await;
        let status = json!(pods.get("a").await.unwrap().status);
        assert_eq!(
            status["containerStatuses"][0]["resources"]["requests"]["cpu"],
            in_force
        );
        assert_eq!(
            status.to_string().contains("PodResize"),
            is_pending,
            "{status}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_a_storage_limit_is_evicted_and_its_files_are_freed() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let volume = |empty_dir: Value| json!({"volumes": [{"name": "v", "emptyDir": empty_dir}]});
    let limited = json!({"resources": {"limits": {"ephemeral-storage": "1Mi"}}});
    for (name, empty_dir, container, expected) in [
        ("within", json!({"sizeLimit": "4Mi"}), json!({}), "Running"),
        (
            "size",
            json!({"sizeLimit": "1Mi"}),
            json!({}),
            "Failed Evicted Usage of EmptyDir",
        ),
        (
            "pod",
            json!({}),
            limited,
            "Failed Evicted Pod ephemeral local storage",
        ),
    ] {
        let uid = c.start_pod(name, volume(empty_dir), container).await;
        c.after(1).await;
        let file = root
            .path()
            .join("pods")
            .join(uid)
            .join("volumes/kubernetes.io~empty-dir/v/file");
        fs::write(&file, vec![1; 2 << 20]).unwrap();
        c.after(15).await;
        let outcome = c.outcome(name).await;
        assert!(outcome.starts_with(expected), "{outcome}");
        assert_eq!(file.exists(), expected == "Running");
    }
}

#[tokio::test(start_paused = true)]
async fn claim_is_mounted_only_if_its_volume_names_it_and_an_ephemeral_one_only_by_its_owner() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let size = json!({"storage": "1Gi"});
    let claim_spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}});
    let ephemeral =
        json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec}}});
    let owner = c
        .start_pod("owner", json!({"volumes": [ephemeral]}), json!({}))
        .await;
    let mut uids = Vec::new();
    for name in ["owner-v", "stranger-v"] {
        let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": "owner", "uid": owner, "controller": true}]);
        let mut claim =
            json!({"metadata": {"name": name, "ownerReferences": owners}, "spec": claim_spec});
        claim["spec"]["volumeName"] = json!("data");
        let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
        uids.push(c.create(claims, claim).await.metadata.uid);
    }
    let volume = json!({"metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": {"path": root.path()},
        "claimRef": {"namespace": "ns", "name": "owner-v", "uid": uids[0]}
    }});
    c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
        .await;
    c.start_pod("stranger", json!({"volumes": [ephemeral]}), json!({}))
        .await;
    let borrowed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "stranger-v"}});
    c.start_pod("borrower", json!({"volumes": [borrowed]}), json!({}))
        .await;
    c.after(10).await;
    assert_eq!(c.outcome("owner").await, "Running");
    let link = root.path().join("pods").join(owner).join("links/v");
    assert_eq!(fs::read_link(link).unwrap(), root.path());
    assert_eq!(
        [c.outcome("stranger").await, c.outcome("borrower").await],
        ["Pending"; 2]
    );
    let events = c.events().await;
    assert!(
        events.contains("ns/stranger-v was not created for this pod"),
        "{events}"
    );
    assert!(
        events.contains("data is not bound to the claim ns/stranger-v"),
        "{events}"
    );
}

#[tokio::test(start_paused = true)]
async fn container_restarts_with_its_environment_while_the_api_is_silent_across_agent_restarts() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let seen = Arc::new(Mutex::new(Vec::new()));
    let values = seen.clone();
    let runtime = Simulated::new(c.env.node("runtime", None)).with_programs(move |config| {
        let value = config.env.iter().find(|(name, _)| name == "key");
        values.lock().unwrap().push(value.cloned().unwrap().1);
        Program::new()
    });
    let silent = Arc::new(AtomicBool::new(false));
    let start = |env: &Env| {
        let client = c.flaky_client(silent.clone());
        let builder = Kubelet::builder(env.clone(), client, Arc::new(runtime.clone()));
        builder.node_name("n1").root_dir(root.path()).start()
    };
    let map = json!({"metadata": {"name": "m"}, "data": {"key": "value"}});
    c.create(Api::<ConfigMap>::namespaced(c.admin.clone(), "ns"), map)
        .await;
    let spec = json!({"volumes": [{"name": "v", "configMap": {"name": "m"}}]});
    let uid = c
        .start_pod(
            "a",
            spec,
            json!({"envFrom": [{"configMapRef": {"name": "m"}}]}),
        )
        .await;
    let newest = async || {
        runtime
            .view(&uid)
            .await
            .unwrap()
            .container("c")
            .cloned()
            .unwrap()
    };
    let crash = async || {
        let before = newest().await;
        runtime.exit(&before.id, 1);
        c.after(30).await;
        let after = newest().await;
        assert!(after.attempt == before.attempt + 1 && after.state.is_running());
    };
    let env = c.env.node("n1", None);
    let first = start(&env).await.unwrap();
    c.after(2).await;
    first.stop().await;

    // The API becomes unreachable after the agent's restart.
    let second = start(&env).await.unwrap();
    c.after(2).await;
    silent.store(true, SeqCst);
    crash().await;
    c.after(60).await;
    let cause = env.health().failure("heartbeat").unwrap();
    assert!(cause.contains("no response from the API"), "{cause}");
    second.stop().await;

    // The agent restarts while the API is unreachable, and registers once it is back.
    let (third, ()) = futures::join!(start(&env), async {
        crash().await;
        silent.store(false, SeqCst);
    });
    let _third = third.unwrap();
    c.after(600).await;
    let status = c.pods().get("a").await.unwrap().status.unwrap();
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 2);
    assert_eq!(env.health().failure("heartbeat"), None);
    assert_eq!(*seen.lock().unwrap(), ["value"; 3]);
}

#[tokio::test(start_paused = true)]
async fn deleted_node_is_registered_again() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").max_pods(7).start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    nodes.delete("n1", &DeleteParams::default()).await.unwrap();
    c.after(11).await;
    let status = nodes.get("n1").await.unwrap().status.unwrap();
    assert_eq!(status.allocatable.unwrap()["pods"].0, "7");
}

#[tokio::test(start_paused = true)]
async fn registration_outlasts_a_short_denial_and_fails_after_a_long_one() {
    for (denied_seconds, expected) in [(10, None), (60, Some(ErrorKind::Refused))] {
        let c = Cluster::new().await;
        let node = Identity::new("system:node:n1").group("system:nodes");
        let (node, stranger) = (c.api.client(node), c.api.client(Identity::new("stranger")));
        let env = c.env.clone();
        let until = env.now() + Duration::from_secs(denied_seconds);
        let service = tower::service_fn(move |request| {
            let client = if env.now() < until { &stranger } else { &node }.clone();
            async move { client.send(request).await }
        });
        let runtime = Arc::new(Simulated::new(c.env.node("runtime", None)));
        let client = Client::new(service, "default");
        let builder = Kubelet::builder(c.env.node("n1", None), client, runtime);
        let started = builder.node_name("n1").start().await;
        assert_eq!(started.err().map(|e| e.kind), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn volumes_are_closed_to_other_users_of_the_node() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let pods = root.path().join("pods");
    fs::create_dir(&pods).unwrap();
    fs::set_permissions(&pods, fs::Permissions::from_mode(0o755)).unwrap();
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let mode = fs::metadata(pods).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[tokio::test(start_paused = true)]
async fn released_claim_or_volume_with_a_restricting_mount_option_is_not_mounted() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    let anywhere = json!([{"key": "kubernetes.io/hostname", "operator": "Exists"}]);
    for (name, option, finalizer, fault) in [
        ("protected", "noatime", "kubernetes.io/pvc-protection", None),
        (
            "released",
            "noatime",
            "example.com/other",
            Some("ns/released is being deleted"),
        ),
        (
            "noexec",
            "rw,noexec",
            "kubernetes.io/pvc-protection",
            Some("\"noexec\" in the mountOptions"),
        ),
    ] {
        let spec =
            json!({"accessModes": modes, "resources": {"requests": size}, "volumeName": name});
        let claim = json!({"metadata": {"name": name, "finalizers": [finalizer]}, "spec": spec});
        let uid = c.create(claims.clone(), claim).await.metadata.uid;
        let volume = json!({"metadata": {"name": name}, "spec": {
            "accessModes": modes, "capacity": size, "local": {"path": root.path()},
            "mountOptions": [option], "claimRef": {"namespace": "ns", "name": name, "uid": uid},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": anywhere}]}}
        }});
        c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
            .await;
        claims.delete(name, &DeleteParams::default()).await.unwrap();
        // Admission has added the protection to each claim.
        let kept = Patch::Merge(json!({"metadata": {"finalizers": [finalizer]}}));
        claims
            .patch(name, &PatchParams::default(), &kept)
            .await
            .unwrap();
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
        c.start_pod(name, json!({"volumes": [volume]}), json!({}))
            .await;
        c.after(10).await;
        let events = c.events().await;
        let phase = fault.map_or("Running", |_| "Pending");
        assert_eq!(c.outcome(name).await, phase, "{events}");
        assert!(fault.is_none_or(|fault| events.contains(fault)), "{events}");
    }
}
