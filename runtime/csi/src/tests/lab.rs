//! An API server without controllers, and one kubelet with simulated containers and a driver.

use super::driver::{FakeDriver, NAME};
use crate::{Csi, Options};
use k8s_openapi::api::{
    core::v1::{
        Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ServiceAccount,
    },
    storage::v1::{CSIDriver, VolumeAttachment},
};
use kube::{
    Api,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_kube::rules::VolumeId;
use luthier_kubelet::Kubelet;
use luthier_lab::wait;
use luthier_plugins::{Plugin, PluginHandler};
use luthier_runtime::{ContainerRuntime, Simulated};
use luthier_store::MemoryStore;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{fmt::Debug, path::PathBuf, sync::Arc, time::Duration};

pub(super) const NODE: &str = "n1";
pub(super) const NAMESPACE: &str = "ns";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(20);

pub(super) struct Lab {
    env: Env,
    api: ApiServer,
    pub(super) admin: kube::Client,
    runtime: Simulated,
    pub(super) driver: FakeDriver,
    agent: Option<(Kubelet, Arc<Csi>)>,
    directory: tempfile::TempDir,
}

impl Lab {
    /// Starts the node with a registered driver, whose CSIDriver has the spec `settings`.
    pub(super) async fn start(settings: Value) -> Self {
        let env = Env::real();
        let store = Arc::new(MemoryStore::new(&env));
        let api = ApiServer::builder(env.clone(), store)
            .build()
            .await
            .unwrap();
        let mut lab = Self {
            admin: api.client(Identity::admin()),
            runtime: Simulated::new(env.node("runtime", None)),
            driver: FakeDriver::default(),
            agent: None,
            directory: tempfile::tempdir().unwrap(),
            api,
            env,
        };

        let named = |name: &str| json!({"metadata": {"name": name}});
        create(lab.all::<Namespace>(), named(NAMESPACE)).await;
        let accounts = Api::<ServiceAccount>::namespaced(lab.admin.clone(), NAMESPACE);
        create(accounts, named("default")).await;
        let driver = json!({"metadata": {"name": NAME}, "spec": settings});
        create(lab.all::<CSIDriver>(), driver).await;

        lab.driver.serve(&lab.env, &lab.plugin().endpoint);
        lab.start_agent().await;
        lab.register().await;
        lab
    }

    pub(super) async fn start_agent(&mut self) {
        let identity = Identity::new(format!("system:node:{NODE}")).group("system:nodes");
        let client = self.api.client(identity);
        let env = self.env.node(NODE, None);
        let csi = Csi::open(env.clone(), client.clone(), Options::new(NODE, self.root()));
        let csi = Arc::new(csi.await.unwrap());
        let builder = Kubelet::builder(env, client, Arc::new(self.runtime.clone()))
            .node_name(NODE)
            .root_dir(self.root())
            .volume_plugin(csi.clone());
        self.agent = Some((builder.start().await.unwrap(), csi));
    }

    pub(super) async fn stop_agent(&mut self) {
        self.agent.take().unwrap().0.stop().await;
    }

    pub(super) fn take_agent(&mut self) -> (Kubelet, Arc<Csi>) {
        self.agent.take().unwrap()
    }

    /// Returns whether all containers of a pod have exited.
    pub(super) async fn has_exited(&self, uid: &str) -> bool {
        let view = ContainerRuntime::view(&self.runtime, uid).await.unwrap();
        view.containers.iter().all(|c| c.state.exit().is_some())
    }

    pub(super) fn csi(&self) -> &Csi {
        &self.agent.as_ref().unwrap().1
    }

    pub(super) fn plugin(&self) -> Plugin {
        Plugin::new(NAME, self.directory.path().join("csi.sock"), &["1.0.0"])
    }

    pub(super) async fn register(&self) {
        self.csi().register(&self.plugin()).await.unwrap();
    }

    pub(super) fn root(&self) -> PathBuf {
        self.directory.path().join("agent")
    }

    pub(super) fn all<K: kube::Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.admin.clone())
    }

    pub(super) fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.admin.clone(), NAMESPACE)
    }

    pub(super) fn claims(&self) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.admin.clone(), NAMESPACE)
    }

    /// Creates the claim `data`, bound to the volume `pv` with the handle `disk`.
    pub(super) async fn add_volume(
        &self,
        access_mode: &str,
        volume_mode: &str,
    ) -> PersistentVolume {
        let size = json!({"storage": "1Gi"});
        let claim = json!({"metadata": {"name": "data"}, "spec": {
            "accessModes": [access_mode], "volumeMode": volume_mode, "volumeName": "pv",
            "resources": {"requests": size}
        }});
        let claim = create(self.claims(), claim).await;
        patch_status(
            self.claims(),
            "data",
            json!({"phase": "Bound", "capacity": size}),
        )
        .await;

        let volume = json!({"metadata": {"name": "pv"}, "spec": {
            "accessModes": [access_mode], "volumeMode": volume_mode, "capacity": size,
            "mountOptions": ["noatime"],
            "csi": {"driver": NAME, "volumeHandle": "disk"},
            "claimRef": {"namespace": NAMESPACE, "name": "data", "uid": claim.metadata.uid}
        }});
        create(self.all::<PersistentVolume>(), volume).await
    }

    /// Creates the attachment of `disk` with this status, as the controller and an attacher would.
    pub(super) async fn attach(&self, status: Value) {
        let name = disk().attachment_name(NODE);
        let attachment = json!({"metadata": {"name": name}, "spec": {
            "attacher": NAME, "nodeName": NODE, "source": {"persistentVolumeName": "pv"}
        }});
        create(self.all::<VolumeAttachment>(), attachment).await;
        let is_attached = status["attached"] == true;
        patch_status(self.all::<VolumeAttachment>(), &name, status).await;
        if is_attached {
            let attached = json!([{"name": disk().to_string(), "devicePath": ""}]);
            patch_status(
                self.all::<Node>(),
                NODE,
                json!({"volumesAttached": attached}),
            )
            .await;
        }
    }

    /// Creates a pod that mounts the claim `data`, and returns its directory.
    pub(super) async fn add_pod(&self, name: &str) -> PathBuf {
        self.add_pod_with(name, claim_source(), mounted()).await
    }

    /// Creates a pod with the volume `v`, whose container has the fields of `container`.
    pub(super) async fn add_pod_with(
        &self,
        name: &str,
        mut volume: Value,
        mut container: Value,
    ) -> PathBuf {
        volume["name"] = json!("v");
        container["name"] = json!("c");
        container["image"] = json!("web");
        let pod = json!({"metadata": {"name": name}, "spec": {
            "nodeName": NODE, "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1, "volumes": [volume], "containers": [container]
        }});
        let uid = create(self.pods(), pod).await.metadata.uid.unwrap();
        self.root().join("pods").join(uid)
    }

    /// Changes a pod, which makes the node refresh its volumes.
    pub(super) async fn touch(&self, name: &str, value: &str) {
        let change = json!({"metadata": {"annotations": {"touched": value}}});
        patch(self.pods(), name, change).await;
    }

    pub(super) async fn delete_pod(&self, name: &str) {
        self.pods()
            .delete(name, &DeleteParams::default())
            .await
            .unwrap();
    }

    pub(super) async fn pod_status(&self, name: &str) -> Value {
        json!(self.pods().get(name).await.unwrap().status)
    }

    pub(super) async fn volumes_in_use(&self) -> Vec<String> {
        let node = self.all::<Node>().get(NODE).await.unwrap();
        node.status.unwrap().volumes_in_use.unwrap_or_default()
    }

    pub(super) async fn await_phase(&self, name: &str, phase: &str) {
        self.until(phase, async || {
            self.pod_status(name).await["phase"] == phase
        })
        .await;
    }

    pub(super) async fn await_removal(&self, name: &str) {
        let is_gone = async || self.pods().get_opt(name).await.unwrap().is_none();
        self.until("the pod's removal", is_gone).await;
    }

    pub(super) async fn await_calls(&self, methods: &[&str]) {
        self.until("the calls", async || self.driver.calls() == methods)
            .await;
    }

    pub(super) async fn await_event(&self, text: &str) {
        self.until(text, async || self.events().await.contains(text))
            .await;
    }

    async fn events(&self) -> String {
        let events = self
            .all::<Event>()
            .list(&ListParams::default())
            .await
            .unwrap();
        Vec::from_iter(events.into_iter().filter_map(|event| event.message)).join("\n")
    }

    pub(super) async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let sleep = |duration| self.env.sleep(duration);
        if !wait::holds_within(WAIT_TIMEOUT, POLL_PERIOD, sleep, holds).await {
            let events = self.events().await;
            let calls = self.driver.calls();
            panic!("waited for {what}\ncalls: {calls:?}\n{events}");
        }
    }
}

pub(super) fn disk() -> VolumeId {
    VolumeId::new(NAME, "disk")
}

pub(super) fn claim_source() -> Value {
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

pub(super) fn mounted() -> Value {
    json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]})
}

pub(super) async fn create<K>(api: Api<K>, object: Value) -> K
where
    K: Clone + Debug + DeserializeOwned + Serialize,
{
    let object = serde_json::from_value(object).unwrap();
    api.create(&PostParams::default(), &object).await.unwrap()
}

pub(super) async fn patch<K: Clone + Debug + DeserializeOwned>(
    api: Api<K>,
    name: &str,
    change: Value,
) {
    api.patch(name, &PatchParams::default(), &Patch::Merge(change))
        .await
        .unwrap();
}

pub(super) async fn patch_status<K: DeserializeOwned>(api: Api<K>, name: &str, status: Value) {
    let change = Patch::Merge(json!({"status": status}));
    api.patch_status(name, &PatchParams::default(), &change)
        .await
        .unwrap();
}
