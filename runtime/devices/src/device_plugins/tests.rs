//! The manager against a device plugin in this process.

use super::{DevicePlugins, api, session::GRACE_PERIOD, state::Stage};
use crate::test_host::{TIMEOUT, TestHost, devices_of, pod, serve, skip, until};
use futures::stream;
use k8s_openapi::api::core::v1::Pod;
use luthier_core::MetricRecorder;
use luthier_env::{Cancel, Env, lock};
use luthier_kubelet::{DeviceCapacity, DeviceManager, pod_containers};
use luthier_plugins::{Client, Code, RpcError, Server};
use serde_json::{Value, from_value, json};
use std::{
    fs,
    future::{pending, ready},
    path::Path,
    sync::{Arc, Mutex},
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

const GPU: &str = "example.com/gpu";

struct Agent {
    plugins: DevicePlugins,
    host: Arc<TestHost>,
    stop: Cancel,
}

/// A plugin that prefers the last device, and passes the IDs in the variable `IDS`. It never
/// responds about the device `stuck`.
struct TestPlugin {
    lists: UnboundedSender<api::DeviceList>,
    calls: Arc<Mutex<Vec<String>>>,
    stop: Cancel,
}

impl Agent {
    async fn start(root: &Path) -> Self {
        let socket = root.join("device-plugins/kubelet.sock");
        let _ = fs::remove_file(&socket);
        let plugins = DevicePlugins::open(Env::real(), root, MetricRecorder::default()).unwrap();
        let host = Arc::new(TestHost::default());
        plugins.attach(host.clone());

        let stop = Cancel::new();
        Env::real()
            .spawn("manager", plugins.clone().run(stop.clone()))
            .detach();
        until("the kubelet listens", || socket.exists()).await;
        Self {
            plugins,
            host,
            stop,
        }
    }

    async fn register(
        &self,
        version: &str,
        endpoint: &str,
        resource: &str,
    ) -> Result<(), RpcError> {
        let request = api::RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource: resource.into(),
        };
        let client = Client::new(Env::real(), self.plugins.0.directory().join("kubelet.sock"));
        client.call(api::REGISTER, &request, TIMEOUT).await
    }

    async fn add_plugin(&self, resource: &str, ids: &[&str]) -> TestPlugin {
        let endpoint = resource.replace('/', "-");
        let plugin = TestPlugin::start(&self.plugins.0.directory().join(&endpoint));
        plugin.list(ids, &[]);
        self.register(api::VERSION, &endpoint, resource)
            .await
            .unwrap();
        self.until_capacity(resource, ids.len(), ids.len()).await;
        plugin
    }

    async fn until_capacity(&self, resource: &str, total: usize, healthy: usize) {
        let expected = DeviceCapacity::new(total, healthy);
        let holds = || self.plugins.capacity().get(resource) == Some(&expected);
        until("the capacity is as listed", holds).await;
    }

    async fn ids(&self, pod: &Pod, container: &str) -> String {
        let devices = devices_of(&self.plugins, pod, container).await.unwrap();
        devices.env[0].1.clone()
    }
}

impl TestPlugin {
    fn start(socket: &Path) -> Self {
        let (lists, receiver) = unbounded_channel();
        let receiver = Mutex::new(Some(receiver));
        let calls = Arc::new(Mutex::new(Vec::new()));
        let of_allocate = calls.clone();
        let of_pre_start = calls.clone();
        let options = api::Options {
            needs_pre_start: true,
            has_preferences: true,
        };

        let server = Server::new(Env::real())
            .with_unary(api::GET_OPTIONS, move |(): ()| ready(Ok(options.clone())))
            .with_stream(api::LIST_AND_WATCH, move |(): ()| {
                let mut receiver = lock(&receiver).take().unwrap();
                stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|list| list.map(Ok)))
            })
            .with_unary(api::GET_PREFERRED, |request: api::PreferredRequest| {
                let last = request.containers[0].available.last().unwrap().clone();
                let ids = vec!["no-such-device".to_owned(), last];
                let containers = vec![api::DeviceIds { ids }];
                ready(Ok(api::IdsByContainer { containers }))
            })
            .with_unary(api::ALLOCATE, move |request: api::IdsByContainer| {
                let ids = request.containers[0].ids.join(",");
                lock(&of_allocate).push(format!("allocate {ids}"));
                async move {
                    if ids == "stuck" {
                        pending::<()>().await;
                    }
                    let containers = vec![api::ContainerEdits {
                        env: [("IDS".to_owned(), ids)].into(),
                        cdi_devices: vec![format!("{GPU}=all")],
                        ..api::ContainerEdits::default()
                    }];
                    Ok(api::AllocateResponse { containers })
                }
            })
            .with_unary(api::PRE_START, move |request: api::DeviceIds| {
                lock(&of_pre_start).push(format!("pre-start {}", request.ids.join(",")));
                ready(Ok(()))
            });
        let stop = serve(server, socket);
        Self { lists, calls, stop }
    }

    fn list(&self, ids: &[&str], unhealthy: &[&str]) {
        let devices = ids.iter().map(|id| api::Device {
            id: (*id).to_owned(),
            health: if unhealthy.contains(id) {
                "Unhealthy"
            } else {
                api::HEALTHY
            }
            .to_owned(),
            topology: Some(api::Topology { nodes: vec![0] }),
        });
        let devices = devices.collect();
        self.lists.send(api::DeviceList { devices }).unwrap();
    }
}

fn container(name: &str, resource: &str, count: u32) -> Value {
    json!({"name": name, "resources": {"limits": {resource: count.to_string()}}})
}

fn wants(name: &str, resource: &str, count: u32) -> Pod {
    pod(
        name,
        json!({"containers": [container("c", resource, count)]}),
    )
}

#[tokio::test]
async fn device_goes_to_one_pod_until_that_pod_is_released() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let plugin = agent.add_plugin(GPU, &["a", "b"]).await;
    let [first, second, third] = ["1", "2", "3"].map(|name| wants(name, GPU, 1));

    agent.plugins.prepare(&first).await.unwrap();
    let devices = devices_of(&agent.plugins, &first, "c").await.unwrap();
    assert_eq!(devices.cdi_devices, ["example.com/gpu=all"]);
    assert_eq!(*lock(&plugin.calls), ["allocate b", "pre-start b"]);
    agent.plugins.prepare(&second).await.unwrap();
    assert_eq!(agent.ids(&second, "c").await, "a");

    let error = agent.plugins.prepare(&third).await.unwrap_err();
    assert!(error.is_rejection && error.message.contains("Requested: 1, Available: 0"));
    lock(&agent.host.leaving).insert("1".into());
    assert!(
        !agent
            .plugins
            .prepare(&third)
            .await
            .unwrap_err()
            .is_rejection
    );

    agent.plugins.release("1").await.unwrap();
    agent.plugins.prepare(&third).await.unwrap();
    assert_eq!(agent.ids(&third, "c").await, "b");
}

#[tokio::test]
async fn devices_of_init_containers_are_reused_and_those_of_sidecars_are_not() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let _plugin = agent.add_plugin(GPU, &["a", "b", "c"]).await;
    let mut sidecar = container("sidecar", GPU, 1);
    sidecar["restartPolicy"] = json!("Always");
    let spec = json!({
        "initContainers": [container("init", GPU, 2), sidecar],
        "containers": [container("main", GPU, 2), container("other", "example.com/manual", 1)],
    });
    let pod = pod("1", spec);

    agent.plugins.prepare(&pod).await.unwrap();
    assert_eq!(agent.ids(&pod, "init").await, "a,c");
    assert_eq!(agent.ids(&pod, "sidecar").await, "a");
    assert_eq!(agent.ids(&pod, "main").await, "b,c");
    assert!(
        devices_of(&agent.plugins, &pod, "other")
            .await
            .unwrap()
            .env
            .is_empty()
    );
}

#[tokio::test]
async fn allocation_survives_a_restart_and_its_pod_waits_for_the_plugin() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let _plugin = agent.add_plugin(GPU, &["a", "b"]).await;
    let first = wants("1", GPU, 1);
    agent.plugins.prepare(&first).await.unwrap();
    agent.stop.cancel();

    let agent = Agent::start(root.path()).await;
    assert!(!root.path().join("device-plugins/example.com-gpu").exists());
    assert_eq!(agent.plugins.capacity()[GPU], DeviceCapacity::new(0, 0));
    assert_eq!(agent.plugins.held_pods(), ["1"]);
    assert!(
        !agent
            .plugins
            .prepare(&first)
            .await
            .unwrap_err()
            .is_rejection
    );

    let _plugin = agent.add_plugin(GPU, &["a", "b"]).await;
    assert_eq!(agent.ids(&wants("2", GPU, 1), "c").await, "a");
    agent.plugins.prepare(&first).await.unwrap();
    assert_eq!(agent.ids(&first, "c").await, "b");
}

#[tokio::test]
async fn capacity_and_health_follow_the_plugin_until_it_has_been_gone_for_five_minutes() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let plugin = agent.add_plugin(GPU, &["a", "b"]).await;
    let first = wants("1", GPU, 1);
    agent.plugins.prepare(&first).await.unwrap();

    plugin.list(&["a", "b"], &["b"]);
    agent.until_capacity(GPU, 2, 1).await;
    assert!(lock(&agent.host.updated).contains("1"));
    let health = agent
        .plugins
        .health(&first, &pod_containers(&first)[0].container);
    let expected =
        json!([{"name": GPU, "resources": [{"resourceID": "b", "health": "Unhealthy"}]}]);
    assert_eq!(json!(health), expected);

    plugin.stop.cancel();
    agent.until_capacity(GPU, 2, 0).await;
    let error = agent
        .plugins
        .prepare(&wants("2", GPU, 1))
        .await
        .unwrap_err();
    assert!(error.is_rejection && error.message.contains("no healthy devices"));

    skip(GRACE_PERIOD).await;
    agent.until_capacity(GPU, 0, 0).await;
    *lock(&agent.host.node) =
        Arc::new(from_value(json!({"status": {"capacity": {GPU: "0"}}})).unwrap());
    skip(GRACE_PERIOD).await;
    until("the resource is forgotten", || {
        agent.plugins.capacity().is_empty()
    })
    .await;
}

#[tokio::test]
async fn pod_waits_five_minutes_for_a_first_list_and_a_later_one_still_counts() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let plugin = TestPlugin::start(&agent.plugins.0.directory().join("silent"));
    agent.register(api::VERSION, "silent", GPU).await.unwrap();
    let first = wants("1", GPU, 1);
    let error = agent.plugins.prepare(&first).await.unwrap_err();
    assert!(!error.is_rejection && error.message.contains("to list its devices"));

    skip(GRACE_PERIOD).await;
    until("the resource expires", || {
        agent.plugins.0.state.lock().resources[GPU].stage == Stage::Expired
    })
    .await;
    let error = agent.plugins.prepare(&first).await.unwrap_err();
    assert!(error.is_rejection && error.message.contains("no healthy devices"));

    plugin.list(&["a"], &[]);
    agent.until_capacity(GPU, 1, 1).await;
    assert_eq!(agent.ids(&wants("2", GPU, 1), "c").await, "a");
}

#[tokio::test]
async fn hanging_allocation_delays_no_other_pod_and_ends_in_a_rejection() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    let plugin = agent.add_plugin(GPU, &["a", "stuck"]).await;
    let plugins = agent.plugins.clone();
    let hanging = Env::real().spawn(
        "pod",
        async move { plugins.prepare(&wants("1", GPU, 1)).await },
    );
    until("the call has arrived", || !lock(&plugin.calls).is_empty()).await;

    assert_eq!(agent.ids(&wants("2", GPU, 1), "c").await, "a");
    skip(GRACE_PERIOD).await;
    let error = hanging.await.unwrap().unwrap_err();
    assert!(error.is_rejection && error.message.contains("DeadlineExceeded"));
}

#[tokio::test]
async fn invalid_registration_is_rejected_with_its_fault() {
    let root = tempfile::tempdir().unwrap();
    let agent = Agent::start(root.path()).await;
    for (version, endpoint, resource, fault) in [
        ("v1alpha", "a.sock", GPU, "version"),
        (api::VERSION, "../a.sock", GPU, "outside of device-plugins"),
        (api::VERSION, "a.sock", "cpu", "ResourceName"),
        (api::VERSION, "a.sock", "kubernetes.io/gpu", "ResourceName"),
        (api::VERSION, "a.sock", "example.com/a b", "ResourceName"),
    ] {
        let error = agent
            .register(version, endpoint, resource)
            .await
            .unwrap_err();
        assert_eq!(error.code, Code::InvalidArgument);
        assert!(error.message.contains(fault), "{error}");
    }
    assert!(agent.plugins.capacity().is_empty());
}
