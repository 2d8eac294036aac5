//! The volumes that an agent mounts as root. The containers and the clock are simulated.
#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "../src/volumes/local.rs"]
mod local;

use k8s_openapi::{
    api::core::v1::{
        Namespace, PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
    },
    serde::{Serialize, de::DeserializeOwned},
};
use kube::{Api, Client, api::PostParams};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_fstree::MountTable;
use luthier_kubelet::{Kubelet, Machine, unmount_volumes};
use luthier_runtime::{
    Capabilities, ContainerRuntime, Handler, RuntimeWrapper, Simulated, Wrapped,
};
use luthier_store::MemoryStore;
use nix::mount::{MsFlags, mount, umount};
use serde_json::{Value, from_value, json};
use std::{
    fmt::Debug,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;

/// A simulated runtime whose handler claims to be real, so that the agent mounts its volumes.
#[derive(Debug)]
struct Mounting {
    inner: Simulated,
    capabilities: Capabilities,
}

impl RuntimeWrapper for Mounting {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.inner
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        name.is_empty()
            .then(|| Handler::new(&self.capabilities, self.inner.images()))
    }
}

/// A kubelet's root directory. Dropping it unmounts everything.
struct Root(TempDir);

impl Root {
    fn new() -> Self {
        luthier_lab::require::root();
        Self(TempDir::new().unwrap())
    }

    fn pod_dir(&self, uid: &str) -> PathBuf {
        self.0.path().join("pods").join(uid)
    }

    fn mount_count(&self, uid: &str) -> usize {
        MountTable::read()
            .unwrap()
            .within(&self.pod_dir(uid))
            .count()
    }

    fn unmount(&self) {
        unmount_volumes(self.0.path()).unwrap();
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// An API server with the Secret `s`, and the parts of one node.
struct Cluster {
    env: Env,
    api: ApiServer,
    runtime: Simulated,
    root: Root,
}

impl Cluster {
    async fn new() -> Self {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let cluster = Self {
            root: Root::new(),
            api: ApiServer::builder(env.clone(), store)
                .build()
                .await
                .unwrap(),
            runtime: Simulated::new(env.node("runtime", None)),
            env,
        };

        let namespaces = Api::<Namespace>::all(cluster.client());
        create(namespaces, json!({"metadata": {"name": "ns"}})).await;
        let accounts = Api::<ServiceAccount>::namespaced(cluster.client(), "ns");
        create(accounts, json!({"metadata": {"name": "default"}})).await;
        let secret = json!({"metadata": {"name": "s"}, "data": {"key": "aGk="}});
        create(Api::<Secret>::namespaced(cluster.client(), "ns"), secret).await;
        cluster
    }

    fn client(&self) -> Client {
        self.api.client(Identity::admin())
    }

    async fn start_agent(&self) -> Kubelet {
        let inner = self.runtime.clone();
        let mut capabilities = inner.capabilities().clone();
        capabilities.name = "mounting".into();
        capabilities.simulated = false;
        let runtime = Arc::new(Wrapped(Mounting {
            inner,
            capabilities,
        }));

        let mut machine = Machine::simulated(2000, 8 << 30, 110);
        machine.hugepages = [(2 << 20, 2 << 20), (1 << 30, 1 << 30)].into();
        let builder = Kubelet::builder(self.env.node("n1", None), self.client(), runtime);
        let builder = builder.node_name("n1").machine(machine);
        builder.root_dir(self.root.0.path()).start().await.unwrap()
    }

    /// Runs a pod with one container, and returns its UID.
    async fn run(&self, volumes: Value, mut container: Value) -> String {
        container["name"] = json!("c");
        container["image"] = json!("web");
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "nodeName": "n1", "automountServiceAccountToken": false,
            "volumes": volumes, "containers": [container],
        }});
        let pod: Pod = create(Api::namespaced(self.client(), "ns"), pod).await;
        let uid = pod.metadata.uid.unwrap();
        self.assert_starts(&uid).await;
        uid
    }

    async fn assert_starts(&self, uid: &str) {
        // Longer than the back-off of the first restarts
        self.env.sleep(Duration::from_secs(60)).await;
        let view = self.runtime.view(uid).await.unwrap();
        let is_running = view.container("c").is_some_and(|c| c.state.is_running());
        let pods = Api::<Pod>::namespaced(self.client(), "ns");
        assert!(is_running, "{:?}", pods.get("p").await.unwrap().status);
    }

    async fn end_container(&self, uid: &str) {
        let view = self.runtime.view(uid).await.unwrap();
        assert!(self.runtime.exit(&view.container("c").unwrap().id, 1));
    }
}

async fn create<K: Clone + Debug + Serialize + DeserializeOwned>(api: Api<K>, object: Value) -> K {
    let object = from_value(object).unwrap();
    api.create(&PostParams::default(), &object).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn memory_volumes_are_mounted_once_keep_their_files_and_return_after_a_reboot() {
    let cluster = Cluster::new().await;
    let mut agent = cluster.start_agent().await;
    let volumes = json!([
        {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
        {"name": "secret", "secret": {"secretName": "s"}}
    ]);
    let mount = json!({"name": "memory", "mountPath": "/v", "subPath": "part"});
    let uid = cluster.run(volumes, json!({"volumeMounts": [mount]})).await;
    let pod_dir = cluster.root.pod_dir(&uid);
    let memory = pod_dir.join("volumes/kubernetes.io~empty-dir/memory");
    let key = pod_dir.join("volumes/kubernetes.io~secret/secret/key");

    fs::write(memory.join("small"), "kept").unwrap();
    assert!(fs::write(memory.join("large"), vec![0; 2 << 20]).is_err());
    fs::remove_file(memory.join("large")).unwrap();

    // A new agent sets up the volumes again, and a new container its subPath.
    agent.stop().await;
    cluster.end_container(&uid).await;
    agent = cluster.start_agent().await;
    cluster.assert_starts(&uid).await;
    assert_eq!(cluster.root.mount_count(&uid), 3);
    assert_eq!(fs::read_to_string(memory.join("small")).unwrap(), "kept");

    // A reboot also takes the sandbox and the mounts.
    agent.stop().await;
    for sandbox in &cluster.runtime.view(&uid).await.unwrap().sandboxes {
        cluster.runtime.remove_sandbox(&sandbox.id).await.unwrap();
    }
    cluster.root.unmount();
    assert_eq!(cluster.root.mount_count(&uid), 0);
    assert!(!key.exists());

    let _agent = cluster.start_agent().await;
    cluster.assert_starts(&uid).await;
    assert_eq!(cluster.root.mount_count(&uid), 3);
    assert_eq!(fs::read_to_string(key).unwrap(), "hi");
}

#[tokio::test(start_paused = true)]
async fn huge_page_volume_is_a_hugetlbfs_of_a_size_that_the_pod_requests() {
    let cluster = Cluster::new().await;
    if !Path::new("/sys/kernel/mm/hugepages/hugepages-2048kB").exists() {
        return eprintln!("SKIPPED on this kernel: the mount of huge pages of 2 MiB");
    }

    let _agent = cluster.start_agent().await;
    let volumes = json!([{"name": "v", "emptyDir": {"medium": "HugePages-2Mi"}}]);
    let amounts = json!({"memory": "64Mi", "hugepages-2Mi": "2Mi", "hugepages-1Gi": "1Gi"});
    let container = json!({"resources": {"requests": amounts, "limits": amounts}});
    let uid = cluster.run(volumes, container).await;

    let pod_dir = cluster.root.pod_dir(&uid);
    let volume = fs::metadata(pod_dir.join("volumes/kubernetes.io~empty-dir/v"));
    assert_eq!(volume.unwrap().blksize(), 2 << 20);
}

#[test]
fn local_volume_is_bound_once_and_again_after_a_reboot_and_keeps_its_files() {
    let root = Root::new();
    let disk = TempDir::new().unwrap();
    fs::write(disk.path().join("file"), "kept").unwrap();
    let pod_dir = root.pod_dir("uid");
    let at = pod_dir.join("volumes/kubernetes.io~local-volume/pv");

    for _ in 0..2 {
        local::expose(disk.path(), &at, true).unwrap();
        local::expose(disk.path(), &at, true).unwrap();
        assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "kept");
        assert_eq!(root.mount_count("uid"), 1);
        assert!(fs::remove_file(at.join("file")).is_err());
        root.unmount();
    }

    luthier_fstree::remove(pod_dir).unwrap();
    assert!(disk.path().join("file").exists());
}

#[tokio::test(start_paused = true)]
async fn pod_waits_for_the_disk_of_its_local_volume_after_a_restart_and_after_a_reboot() {
    let disk = TempDir::new().unwrap();
    let cluster = Cluster::new().await;
    // Below `plugins`, so that it is unmounted with the root directory.
    let point = cluster.root.0.path().join("plugins/disk");
    fs::create_dir_all(&point).unwrap();
    let none: Option<&str> = None;
    let mount_disk = || mount(Some(disk.path()), &point, none, MsFlags::MS_BIND, none).unwrap();
    mount_disk();

    let claim = json!({"metadata": {"name": "claim"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "volumeName": "pv",
        "resources": {"requests": {"storage": "1Gi"}}
    }});
    let claim: PersistentVolumeClaim = create(Api::namespaced(cluster.client(), "ns"), claim).await;
    let on_node = json!({"key": "kubernetes.io/hostname", "operator": "Exists"});
    let volume = json!({"metadata": {"name": "pv"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "local": {"path": point},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        "claimRef": {"namespace": "ns", "name": "claim", "uid": claim.metadata.uid}
    }});
    create(Api::<PersistentVolume>::all(cluster.client()), volume).await;

    let agent = cluster.start_agent().await;
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}]);
    let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let uid = cluster.run(volumes, container).await;
    let assert_waits_for_the_disk = async || {
        cluster.env.sleep(Duration::from_secs(30)).await;
        let view = cluster.runtime.view(&uid).await.unwrap();
        assert!(!view.containers.iter().any(|c| c.state.is_running()));
        mount_disk();
        cluster.assert_starts(&uid).await;
    };

    // A pod of an earlier release has only its bind mount.
    fs::remove_file(cluster.root.pod_dir(&uid).join("claims/v")).unwrap();
    umount(&point).unwrap();
    cluster.end_container(&uid).await;
    assert_waits_for_the_disk().await;

    agent.stop().await;
    for sandbox in &cluster.runtime.view(&uid).await.unwrap().sandboxes {
        cluster.runtime.remove_sandbox(&sandbox.id).await.unwrap();
    }
    cluster.root.unmount();
    let _agent = cluster.start_agent().await;
    assert_waits_for_the_disk().await;
}
