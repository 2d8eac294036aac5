//! The StorageClass `local-path`, with a node that has only a node's credentials.

use crate::accounts::register;
use crate::harness::{TestCluster, from};
use k8s_openapi::api::{
    core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, Patch, PatchParams},
};
use luthier_apiserver::Identity;
use luthier_controllers::{ControllerContext, LocalDirectories, Options};
use luthier_core::Runner;
use luthier_env::Cancel;
use luthier_kube::Informers;
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};
use tempfile::TempDir;

struct Cluster {
    w: TestCluster,
    dir: TempDir,
    volumes: Api<PersistentVolume>,
    nodes: Api<Node>,
}

fn enabled(context: ControllerContext) -> ControllerContext {
    context.with_options(Options::default().with_local_storage(true))
}

impl Cluster {
    async fn start() -> Self {
        Self::on(TestCluster::with(1, enabled).await).await
    }

    async fn on(w: TestCluster) -> Self {
        let nodes = Api::all(w.client.clone());
        let labels = json!({ "metadata": { "labels": { "kubernetes.io/hostname": "host0" } } });
        let params = PatchParams::default();
        nodes
            .patch("n0", &params, &Patch::Merge(labels))
            .await
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let volumes = Api::all(w.client.clone());
        Self {
            w,
            dir,
            volumes,
            nodes,
        }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().canonicalize().unwrap().join("storage")
    }

    /// Runs the node's controller until the result is cancelled.
    fn start_node(&self) -> Cancel {
        let identity = Identity::new("system:node:n0").group("system:nodes");
        let informers = Informers::new(self.w.env.clone(), self.w.server.client(identity));
        let mut runner = Runner::new(self.w.env.clone());
        let stop = Cancel::new();
        let directories = LocalDirectories::new(&informers, "n0", self.root());
        runner.add(directories, luthier_core::Options::default());
        self.w.env.spawn("node", runner.run(stop.clone())).detach();
        stop
    }

    async fn settle(&self) {
        self.w.env.sleep(Duration::from_secs(20)).await;
    }

    /// Creates a claim as the scheduler leaves it, and returns its volume's name.
    async fn claim(&self, name: &str, mut spec: Value) -> String {
        spec["resources"] = json!({ "requests": { "storage": "1Gi" } });
        if spec["accessModes"].is_null() {
            spec["accessModes"] = json!(["ReadWriteOnce"]);
        }
        let annotations = json!({ "volume.kubernetes.io/selected-node": "n0" });
        let claim =
            json!({ "metadata": { "name": name, "annotations": annotations }, "spec": spec });
        let claim = self.w.create::<PersistentVolumeClaim>(claim).await;
        self.settle().await;
        format!("pvc-{}", claim.uid().unwrap())
    }

    /// Returns the name and the directory of a bound volume with a file in it.
    async fn used_volume(&self) -> (String, PathBuf) {
        let name = self.claim("data", json!({})).await;
        let path = self.root().join(format!("{name}_default_data"));
        fs::write(path.join("file"), "data").unwrap();
        (name, path)
    }

    async fn delete_claim(&self) {
        let claims = self.w.api::<PersistentVolumeClaim>();
        claims
            .delete("data", &DeleteParams::default())
            .await
            .unwrap();
        self.settle().await;
    }

    async fn delete_volume(&self, name: &str) {
        let params = DeleteParams::default();
        self.volumes.delete(name, &params).await.unwrap();
        self.settle().await;
    }

    async fn retain(&self, name: &str) {
        let patch = Patch::Merge(json!({ "spec": { "persistentVolumeReclaimPolicy": "Retain" } }));
        let params = PatchParams::default();
        self.volumes.patch(name, &params, &patch).await.unwrap();
        self.settle().await;
    }

    /// Returns the numbers of volumes, of directories and of tasks on the node.
    async fn counts(&self) -> [usize; 3] {
        let volumes = self.volumes.list(&Default::default()).await.unwrap();
        let node = self.nodes.get("n0").await.unwrap();
        let tasks = node.annotations().keys();
        let tasks = tasks.filter(|key| key.starts_with("local-path.")).count();
        let directories = self.root().read_dir().map_or(0, Iterator::count);
        [volumes.items.len(), directories, tasks]
    }

    /// Writes a task that the provisioner has not asked for, and returns its outcome.
    async fn forge(&self, volume: &str, work: Value) -> Value {
        let key = format!("local-path.luthier.dev/{volume}");
        let annotations = json!({ &key: json!({ "work": work }).to_string() });
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        self.nodes
            .patch("n0", &PatchParams::default(), &patch)
            .await
            .unwrap();
        self.settle().await;

        let node = self.nodes.get("n0").await.unwrap();
        let task: Value = serde_json::from_str(&node.annotations()[&key]).unwrap();
        task["outcome"].clone()
    }

    /// Creates a volume as the provisioner would, for the claim `data` with this `uid`.
    async fn volume(&self, name: &str, node: &str, policy: &str, uid: &str) {
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": "rancher.io/local-path",
            "local.path.provisioner/selected-node": node,
        });
        let on_node = json!({ "matchExpressions": [{ "key": "a", "operator": "Exists" }] });
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": { "storage": "1Gi" },
            "claimRef": { "namespace": "default", "name": "data", "uid": uid },
            "local": { "path": self.root().join(format!("{name}_default_data")) },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [on_node] } },
            "persistentVolumeReclaimPolicy": policy,
        });
        let metadata = json!({ "name": name, "annotations": annotations });
        let volume = from(json!({ "metadata": metadata, "spec": spec }));
        self.volumes
            .create(&Default::default(), &volume)
            .await
            .unwrap();
    }

    async fn has_failure(&self, claim: &str, cause: &str) -> bool {
        self.w.list::<Event>().await.iter().any(|event| {
            event.involved_object.name.as_deref() == Some(claim)
                && event.reason.as_deref() == Some("ProvisioningFailed")
                && event.message.as_ref().is_some_and(|m| m.contains(cause))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn claim_gets_a_writable_directory_that_is_deleted_with_it() {
    let c = Cluster::start().await;
    c.start_node();
    let (name, path) = c.used_volume().await;
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o777);
    let volume = json!(c.volumes.get(&name).await.unwrap());
    assert_eq!(volume["status"]["phase"], "Bound");
    assert_eq!(volume["spec"]["local"]["path"], json!(path));
    let term = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
    assert_eq!(term["matchExpressions"][0]["values"], json!(["host0"]));
    assert_eq!(c.counts().await, [1, 1, 0]);
    c.delete_claim().await;
    assert_eq!(c.counts().await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn deleted_volume_keeps_its_data_until_its_claim_is_deleted() {
    let c = Cluster::start().await;
    c.start_node();
    let (name, path) = c.used_volume().await;
    c.delete_volume(&name).await;
    assert!(path.join("file").exists());
    c.delete_claim().await;
    assert_eq!(c.counts().await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn retain_keeps_the_data_even_if_set_while_the_removal_waits_for_the_node() {
    let c = Cluster::start().await;
    let node = c.start_node();
    let (name, path) = c.used_volume().await;
    node.cancel();
    c.delete_claim().await;
    assert_eq!(c.counts().await, [1, 1, 1]);
    c.retain(&name).await;
    c.start_node();
    c.delete_volume(&name).await;
    assert_eq!(c.counts().await, [0, 1, 0]);
    assert!(path.join("file").exists());
}

#[tokio::test(start_paused = true)]
async fn volume_of_a_deleted_node_stays_until_a_user_deletes_it() {
    let c = Cluster::start().await;
    c.start_node();
    let (name, _) = c.used_volume().await;
    c.nodes
        .delete("n0", &DeleteParams::default())
        .await
        .unwrap();
    c.delete_claim().await;
    c.delete_volume(&name).await;
    assert_eq!(c.volumes.get_opt(&name).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn claim_deleted_before_the_node_acts_leaves_nothing() {
    let c = Cluster::start().await;
    c.claim("data", json!({})).await;
    assert_eq!(c.counts().await, [0, 0, 1]);
    c.delete_claim().await;
    c.start_node();
    c.settle().await;
    assert_eq!(c.counts().await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn unsupported_claims_are_refused_with_the_field() {
    let c = Cluster::start().await;
    c.start_node();
    let source = json!({ "kind": "PersistentVolumeClaim", "name": "other" });
    let cases = [
        ("volumeMode", json!("Block")),
        ("accessModes", json!(["ReadWriteMany"])),
        ("selector", json!({ "matchLabels": { "a": "b" } })),
        ("dataSource", source),
    ];
    for (field, value) in cases {
        let name = field.to_lowercase();
        c.claim(&name, json!({ field: value })).await;
        assert!(c.has_failure(&name, field).await, "{field}");
    }
    assert_eq!(c.counts().await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn failure_on_the_node_is_reported_and_retried() {
    let c = Cluster::start().await;
    fs::write(c.root(), "a file where the directory should be").unwrap();
    c.start_node();
    c.claim("data", json!({})).await;
    assert!(c.has_failure("data", "storage: File exists").await);
    fs::remove_file(c.root()).unwrap();
    c.settle().await;
    assert_eq!(c.counts().await, [1, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn path_from_a_node_that_is_not_the_volumes_directory_is_refused() {
    let c = Cluster::start().await;
    let name = c.claim("data", json!({})).await;
    let work = json!({ "create": format!("{name}_default_data") });
    let task = json!({ "work": work, "outcome": { "done": "/srv/other" } }).to_string();
    let annotations = json!({ format!("local-path.luthier.dev/{name}"): task });
    let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
    c.nodes
        .patch("n0", &PatchParams::default(), &patch)
        .await
        .unwrap();
    c.settle().await;
    assert!(c.has_failure("data", "unexpected path").await);
    assert_eq!(c.counts().await[0], 0);
}

#[tokio::test(start_paused = true)]
async fn node_removes_only_a_directory_that_its_volume_confirms() {
    // Without the provisioner, which could withdraw a task before the node sees it.
    let c = Cluster::on(TestCluster::start(1).await).await;
    c.start_node();
    let claim = c.claim("data", json!({ "volumeName": "bound" })).await;
    c.volume("bound", "n0", "Delete", claim.trim_start_matches("pvc-"))
        .await;
    c.volume("retained", "n0", "Retain", "gone").await;
    c.volume("elsewhere", "n1", "Delete", "gone").await;
    c.volume("due", "n0", "Delete", "gone").await;
    c.settle().await;

    for (volume, work, directory, cause) in [
        ("bound", "delete", "bound_default_data", "not Released"),
        ("bound", "discard", "bound_default_data", "belongs to"),
        ("bound_default", "discard", "bound_default_data", "the name"),
        ("retained", "delete", "retained_default_data", "policy"),
        ("elsewhere", "delete", "elsewhere_default_data", "its own"),
        ("absent", "delete", "absent_default_data", "its own"),
        ("due", "delete", "due_default_other", "another path"),
    ] {
        let path = c.root().join(directory);
        fs::create_dir_all(&path).unwrap();
        let outcome = c.forge(volume, json!({ work: path })).await;
        assert!(path.exists(), "{work} {volume}");
        assert!(outcome["failed"].to_string().contains(cause), "{outcome}");
    }

    let path = c.root().join("due_default_data");
    fs::create_dir(&path).unwrap();
    c.forge("due", json!({ "delete": path })).await;
    assert!(!path.exists());
}

#[tokio::test(start_paused = true)]
async fn class_is_created_only_on_request_and_does_not_overrule_the_user() {
    let w = TestCluster::start(0).await;
    let classes = Api::<StorageClass>::all(w.client.clone());
    let run_enabled_loops = async || {
        let informers = Informers::new(w.env.clone(), w.client.clone());
        let context = enabled(ControllerContext::new(
            w.env.clone(),
            w.client.clone(),
            informers,
        ));
        let mut runner = Runner::new(w.env.clone());
        register(&mut runner, &context);
        let running = runner.run(Cancel::new());
        assert!(
            w.env
                .timeout(Duration::from_secs(5), running)
                .await
                .is_err()
        );
    };
    w.env.sleep(Duration::from_secs(5)).await;
    assert_eq!(classes.get_opt("local-path").await.unwrap(), None);

    let default = json!({ "storageclass.kubernetes.io/is-default-class": "true" });
    let own = json!({ "metadata": { "name": "own", "annotations": default }, "provisioner": "a" });
    classes
        .create(&Default::default(), &from(own))
        .await
        .unwrap();
    run_enabled_loops().await;
    assert!(
        classes
            .get("local-path")
            .await
            .unwrap()
            .annotations()
            .is_empty()
    );

    classes
        .delete("local-path", &Default::default())
        .await
        .unwrap();
    run_enabled_loops().await;
    assert_eq!(classes.get_opt("local-path").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn simulated_node_provisions_and_deletes_a_volume_without_a_disk() {
    let c = Cluster::start().await;
    let informers = Informers::new(c.w.env.clone(), c.w.client.clone());
    let mut runner = Runner::new(c.w.env.clone());
    let directories = LocalDirectories::simulated(&informers, "n0");
    runner.add(directories, luthier_core::Options::default());
    c.w.env.spawn("node", runner.run(Cancel::new())).detach();
    let name = c.claim("data", json!({})).await;
    let volume = json!(c.volumes.get(&name).await.unwrap());
    assert_eq!(volume["status"]["phase"], "Bound");
    let path = volume["spec"]["local"]["path"].as_str().unwrap();
    assert!(!PathBuf::from(path).exists());
    c.delete_claim().await;
    assert_eq!(c.counts().await, [0, 0, 0]);
}
