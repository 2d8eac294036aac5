//! A test node in virtual time: the pod workers over the simulated runtime, with a minimal fake
//! API.

use crate::{
    agent::{
        Agent,
        config::{ClusterDns, PodConfig, Policy, ResolvConf},
        directories::Directories,
        events::Events,
        local_node::LocalNode,
        node_state::NodeState,
        pod_manager::PodManager,
        pod_network::PodNetwork,
        records::RecordStore,
        runtime_class::RuntimeHandlers,
    },
    network,
    pods::PodWorkers,
    settings::{credentials::ImageCredentials, machine::Machine, options::KubeletOptions},
    spec::sysctls::AllowList,
};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::{Client, client::Body};
use luthier_core::{Cache, MemoryCache, MetricRecorder, Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::{ObjectKey, Objects, Recorder, key_of, time};
use luthier_net::NetworkPlugin;
use luthier_runtime::{ContainerRuntime, Simulated};
use serde_json::{Map, Value, json};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

/// A simulated node, with its fake API and pod cache.
#[derive(Debug)]
pub(crate) struct TestNode {
    pub(crate) env: Env,
    pub(crate) runtime: Simulated,
    pub(crate) pods: Arc<MemoryCache<ObjectKey, Pod>>,
    pub(crate) api: Arc<FakeApi>,
    pub(crate) agent: Arc<Agent>,
    plugin: Option<Arc<dyn NetworkPlugin>>,
    stop: Cancel,
    /// The directory of the pods' records.
    pub(crate) disk: tempfile::TempDir,
}

#[derive(Debug, Default)]
pub(crate) struct FakeApi {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    version: u64,
    /// ConfigMaps and Secrets by path.
    others: BTreeMap<String, Value>,
    events: Vec<String>,
    writes: usize,
    loses_next_delete: bool,
    /// The time that a request takes on top of the usual.
    delay: Duration,
}

impl TestNode {
    /// Starts a node named `node`.
    pub(crate) fn new(seed: u64, runtime: impl FnOnce(Simulated) -> Simulated) -> Self {
        Self::with_network(seed, runtime, |_| None)
    }

    /// Starts a node with a network plugin.
    pub(crate) fn with_network(
        seed: u64,
        runtime: impl FnOnce(Simulated) -> Simulated,
        plugin: impl FnOnce(&Env) -> Option<Arc<dyn NetworkPlugin>>,
    ) -> Self {
        let env = Env::simulated(seed);
        let runtime = runtime(Simulated::new(env.node("runtime", None)));
        let plugin = plugin(&env);
        let node = |p: &Pod| p.spec.iter().flat_map(|s| s.node_name.clone()).collect();
        let pods = Arc::new(MemoryCache::synced().with_index("node", node));
        let api = Arc::new(FakeApi::default());
        let client = client(env.clone(), api.clone(), pods.clone());
        let services: Objects<Service> = Arc::new(MemoryCache::synced());
        let machine = Machine::simulated(4000, 16 << 30, 1000);
        let options = KubeletOptions::default();
        let disk = tempfile::tempdir().unwrap();
        let local_node = LocalNode::new("node".into(), Arc::new(MemoryCache::synced()));
        let recorder = Recorder::new(&env, client.clone(), "kubelet", "node");
        let agent = Arc::new(Agent {
            env: env.clone(),
            watches: crate::VolumeWatches::new(env.clone(), client.clone()),
            client,
            runtime: Arc::new(runtime.clone()),
            handlers: RuntimeHandlers::new(Arc::new(runtime.clone())),
            host: None,
            network: Arc::new(PodNetwork::new(plugin.clone()).with_runtime_bandwidth(true)),
            resolv_conf: ResolvConf::Empty,
            pages: Default::default(),
            id_ranges: Arc::default(),
            events: Events::new(Some(recorder), local_node.clone()),
            services,
            node: local_node,
            addresses: crate::NodeAddresses::new([[192, 0, 2, 1].into()]),
            directories: Directories::new(env.clone(), None),
            allocatable: machine.allocatable(&options, false).unwrap(),
            pods: pod_manager(pods.clone(), &machine, PodConfig::default()),
            machine: Arc::new(machine),
            credentials: Arc::new(ImageCredentials::new(env.clone(), &options).unwrap()),
            options: Arc::new(options),
            records: Arc::new(RecordStore::open(disk.path()).unwrap()),
            node_state: Arc::new(NodeState::new(MetricRecorder::enabled())),
            stats: Arc::default(),
            started: env.wall(),
            policy: Policy {
                os: "linux".into(),
                sysctls: AllowList::new("6.1", &["kernel.msg*".into()]).unwrap(),
                selinux: false,
            },
            tracker: Arc::default(),
            dns: ClusterDns::default(),
            api_address: None,
        });
        let mut test_node = Self {
            env,
            runtime,
            pods,
            api,
            agent,
            plugin,
            stop: Cancel::new(),
            disk,
        };
        test_node.start();
        test_node
    }

    /// Kills the agent, and starts a new one without its in-memory state.
    pub(crate) fn restart_agent(&mut self) {
        let config = self.agent.pods.config.clone();
        let old = self.agent.env.clone();
        old.kill();
        let env = self.env.node("again", None);
        self.agent = Arc::new(Agent {
            directories: Directories::new(env.clone(), None),
            env,
            handlers: RuntimeHandlers::new(self.agent.runtime.clone()),
            events: Events::new(None, self.agent.node.clone()),
            records: Arc::new(RecordStore::open(self.disk.path()).unwrap()),
            pods: pod_manager(self.pods.clone(), &self.agent.machine, config),
            tracker: Arc::default(),
            network: Arc::new(PodNetwork::new(self.plugin.clone()).with_runtime_bandwidth(true)),
            ..(*self.agent).clone()
        });
        self.start();
    }

    /// Replaces an agent that has no pods yet by one with a device manager.
    pub(crate) fn add_device_manager(&mut self, manager: Arc<dyn crate::DeviceManager>) {
        let mut config = self.agent.pods.config.clone();
        config.devices.add(manager);
        let env = self.agent.env.node("devices", None);
        self.stop.cancel();
        self.stop = Cancel::new();
        self.agent = Arc::new(Agent {
            env,
            pods: pod_manager(self.pods.clone(), &self.agent.machine, config),
            ..(*self.agent).clone()
        });
        self.start();
    }

    /// Restarts the agent with a runtime that has lost all its sandboxes and containers.
    pub(crate) async fn reboot(&mut self) {
        self.agent.env.kill();
        for view in self.runtime.views().await.unwrap() {
            for sandbox in &view.sandboxes {
                self.runtime.remove_sandbox(&sandbox.id).await.unwrap();
            }
        }
        self.restart_agent();
    }

    fn start(&mut self) {
        let env = self.agent.env.clone();
        let mut runner = Runner::new(env.clone());
        runner.add(
            PodWorkers::new(self.agent.clone(), self.pods.clone()),
            Options::default(),
        );
        let agent = self.agent.clone();
        runner.service("pod network", |_, cancel| async move {
            network::maintain(agent.networking(), cancel).await;
        });
        env.spawn("kubelet", runner.run(self.stop.clone())).detach();
    }

    pub(crate) fn add(&self, pod: Value) {
        let mut pod: Pod = serde_json::from_value(pod).unwrap();
        let meta = &mut pod.metadata;
        meta.namespace.get_or_insert_with(|| "ns".into());
        let name = meta.name.clone().unwrap();
        meta.uid.get_or_insert_with(|| format!("uid-{name}"));
        meta.generation = Some(1);
        pod.spec.as_mut().unwrap().node_name = Some("node".into());
        self.api.put(&self.pods, pod);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<Pod>> {
        self.pods.get(&ObjectKey::new("ns", name))
    }

    /// Deletes a pod as `kubectl delete` does: it is marked as terminating until the node removes
    /// it. A grace period of 0 removes it immediately.
    pub(crate) fn delete(&self, name: &str, grace: i64) {
        let mut pod = (*self.get(name).unwrap()).clone();
        if grace == 0 {
            return self.api.remove(&self.pods, &key_of(&pod));
        }
        let until = self.env.wall().0 + grace as u64 * 1_000_000_000;
        pod.metadata.deletion_timestamp = Some(time(luthier_env::WallTime(until)));
        pod.metadata.deletion_grace_period_seconds = Some(grace);
        self.api.put(&self.pods, pod);
    }

    /// Makes the API accept the node's next deletion and keep the pod, as a restore does.
    pub(crate) fn lose_next_delete(&self) {
        self.api.state.lock().unwrap().loses_next_delete = true;
    }

    /// Makes each later request to the API take `delay` longer.
    pub(crate) fn delay_requests(&self, delay: Duration) {
        self.api.state.lock().unwrap().delay = delay;
    }

    /// Changes a pod's spec.
    pub(crate) fn update(&self, name: &str, change: impl FnOnce(&mut Value)) {
        let mut pod = json!(*self.get(name).unwrap());
        change(&mut pod["spec"]);
        let mut pod: Pod = serde_json::from_value(pod).unwrap();
        pod.metadata.generation = pod.metadata.generation.map(|g| g + 1);
        self.api.put(&self.pods, pod);
    }

    pub(crate) fn put_config_map(&self, name: &str, data: Value) {
        let path = format!("/api/v1/namespaces/ns/configmaps/{name}");
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        self.api.state.lock().unwrap().others.insert(path, map);
    }

    pub(crate) async fn after(&self, seconds: f64) {
        self.env.sleep(Duration::from_secs_f64(seconds)).await;
    }

    /// Returns the phase, readiness and container states in one line, or `gone` if the pod is not
    /// in the API.
    pub(crate) fn summary(&self, name: &str) -> String {
        let Some(pod) = self.get(name) else {
            return "gone".into();
        };
        let Some(s) = &pod.status else {
            return "new".into();
        };
        let ready = |c: &&k8s_openapi::api::core::v1::PodCondition| c.type_ == "Ready";
        let ready = s.conditions.iter().flatten().find(ready);
        let mut out = s.phase.clone().unwrap_or_default();
        if ready.is_some_and(|c| c.status == "True") {
            out.push_str(" ready");
        }
        let all = [&s.init_container_statuses, &s.container_statuses];
        for c in all.into_iter().flatten().flatten() {
            let current = c.state.clone().unwrap_or_default();
            let what = if let Some(t) = current.terminated {
                format!("{}({})", t.reason.unwrap_or_default(), t.exit_code)
            } else if let Some(w) = current.waiting {
                w.reason.unwrap_or_default()
            } else {
                "runs".into()
            };
            out.push_str(&format!(" {}#{}:{what}", c.name, c.restart_count));
        }
        out
    }

    /// Returns the events so far, as `Reason: message`.
    pub(crate) fn events(&self) -> Vec<String> {
        self.api.state.lock().unwrap().events.clone()
    }

    pub(crate) fn writes(&self) -> usize {
        self.api.state.lock().unwrap().writes
    }

    /// Returns the newest attempt of the named container.
    pub(crate) async fn container(
        &self,
        pod: &str,
        name: &str,
    ) -> luthier_runtime::ContainerStatus {
        let view = self.runtime.view(&format!("uid-{pod}")).await.unwrap();
        view.container(name).unwrap().clone()
    }
}

pub(crate) fn pod_manager(
    pods: Objects<Pod>,
    machine: &Machine,
    config: PodConfig,
) -> Arc<PodManager> {
    Arc::new(PodManager::new("node", pods, config, machine.memory))
}

impl FakeApi {
    fn put(&self, pods: &MemoryCache<ObjectKey, Pod>, mut pod: Pod) {
        let version = self.next();
        pod.metadata.resource_version = Some(version.to_string());
        pods.put(key_of(&pod), pod);
        pods.advance(version);
    }

    fn remove(&self, pods: &MemoryCache<ObjectKey, Pod>, key: &ObjectKey) {
        pods.remove(key);
        pods.advance(self.next());
    }

    fn next(&self) -> u64 {
        let mut state = self.state.lock().unwrap();
        state.version += 1;
        state.version
    }

    fn handle(
        &self,
        pods: &MemoryCache<ObjectKey, Pod>,
        method: &Method,
        path: &str,
        body: &Value,
    ) -> Result<Value, u16> {
        let parts: Vec<&str> = path.split('/').collect();
        if parts.get(5) == Some(&"events") {
            let text = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
            if *method == Method::POST {
                let event = format!("{}: {}", text("reason"), text("message"));
                self.state.lock().unwrap().events.push(event);
            }
            return Ok(body.clone());
        }
        if parts.get(5) != Some(&"pods") {
            return self
                .state
                .lock()
                .unwrap()
                .others
                .get(path)
                .cloned()
                .ok_or(404);
        }
        let key = ObjectKey::new(parts[4], parts[6]);
        let pod = pods.get(&key).ok_or(404u16)?;
        self.state.lock().unwrap().writes += 1;
        if *method == Method::DELETE {
            assert_eq!(body["preconditions"]["uid"], json!(pod.metadata.uid));
            let is_lost = std::mem::take(&mut self.state.lock().unwrap().loses_next_delete);
            if !is_lost {
                self.remove(pods, &key);
            }
            return Ok(json!(*pod));
        }
        assert_eq!(body["metadata"]["uid"], json!(pod.metadata.uid));
        let mut new = json!(*pod);
        if new["status"].is_null() {
            new["status"] = json!({});
        }
        let status = new["status"].as_object_mut().unwrap();
        merge(status, body["status"].as_object().unwrap());
        let new: Pod = serde_json::from_value(new).unwrap();
        self.put(pods, new);
        Ok(json!(*pods.get(&key).unwrap()))
    }
}

/// Applies the subset of strategic merge patch that a pod's status needs.
pub(crate) fn merge(into: &mut Map<String, Value>, patch: &Map<String, Value>) {
    for (key, value) in patch {
        match value {
            Value::Null => drop(into.remove(key)),
            Value::Array(list) if key == "conditions" => {
                let old = into.entry(key).or_insert_with(|| json!([]));
                let old = old.as_array_mut().unwrap();
                for c in list {
                    if c["$patch"] == "delete" {
                        old.retain(|o| o["type"] != c["type"]);
                        continue;
                    }
                    let mut c = c.clone();
                    c.as_object_mut().unwrap().retain(|_, v| !v.is_null());
                    match old.iter_mut().find(|o| o["type"] == c["type"]) {
                        Some(o) => *o = c,
                        None => old.push(c),
                    }
                }
            }
            Value::Array(list) => {
                let all = list.iter().filter(|v| v.get("$patch").is_none());
                into.insert(key.clone(), all.cloned().collect());
            }
            value => drop(into.insert(key.clone(), value.clone())),
        }
    }
}

fn client(env: Env, api: Arc<FakeApi>, pods: Arc<MemoryCache<ObjectKey, Pod>>) -> Client {
    let serve = tower::service_fn(move |request: Request<Body>| {
        let (env, api, pods) = (env.clone(), api.clone(), pods.clone());
        async move {
            let delay = api.state.lock().unwrap().delay;
            env.sleep(Duration::from_millis(2) + delay).await;
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body = serde_json::from_slice(&body).unwrap_or_default();
            let (code, response) = match api.handle(&pods, &head.method, head.uri.path(), &body) {
                Ok(response) => (200, response),
                Err(code) => (
                    code,
                    json!({"kind": "Status", "status": "Failure", "code": code, "reason": "NotFound", "message": ""}),
                ),
            };
            let response = Full::new(bytes::Bytes::from(response.to_string()));
            let response = Response::builder().status(code).body(response).unwrap();
            Ok::<_, Infallible>(response)
        }
    });
    Client::new(serve, "default")
}
