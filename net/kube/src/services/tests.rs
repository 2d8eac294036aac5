use super::*;
use luthier_core::{Options, Runner, Shared};
use luthier_env::{Cancel, Env};
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{ErrorKind, Frontend, MemoryServices, Protocol, ServiceDelta, ServiceState};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

struct World {
    env: Env,
    services: Arc<Shared<ObjectKey, Service>>,
    slices: Arc<Shared<ObjectKey, EndpointSlice>>,
    plane: Arc<MemoryServices>,
}

const NODE: [u8; 4] = [192, 0, 2, 1];

impl World {
    fn start(wrap: impl FnOnce(Arc<MemoryServices>) -> Arc<dyn ServiceDataplane>) -> Self {
        let world = Self {
            env: Env::simulated(1),
            services: Arc::new(Shared::synced()),
            slices: Arc::new(Shared::synced()),
            plane: Arc::default(),
        };
        let plane = wrap(world.plane.clone());
        let (services, slices) = (world.services.clone(), world.slices.clone());
        let looped = Services::over(services, slices, plane, [NODE.into()]);
        let mut runner = Runner::new(world.env.clone());
        runner.add(looped, Options::default());
        world.env.spawn("loops", runner.run(Cancel::new())).detach();
        world
    }

    fn service(&self, spec: Value) {
        self.named_service("web", spec);
    }

    fn named_service(&self, name: &str, spec: Value) {
        let spec = json!({ "metadata": { "name": name, "namespace": "a" }, "spec": spec });
        let service: Service = serde_json::from_value(spec).unwrap();
        self.services.put(key_of(&service), service);
    }

    /// Endpoints as `(address, ready)` on one port.
    fn slice(&self, name: &str, port: u16, endpoints: &[(&str, bool)]) {
        let endpoints = endpoints.iter().map(|(address, ready)| {
            let ending = json!({ "ready": ready, "serving": true, "terminating": !ready });
            json!({ "addresses": [address], "conditions": ending })
        });
        let slice: EndpointSlice = serde_json::from_value(json!({
            "metadata": {
                "name": name, "namespace": "a", "labels": { "kubernetes.io/service-name": "web" },
            },
            "addressType": "IPv4",
            "ports": [{ "name": "http", "port": port, "protocol": "TCP" }],
            "endpoints": endpoints.collect::<Vec<_>>(),
        }))
        .unwrap();
        self.slices.put(key_of(&slice), slice);
    }

    /// Whom connections to the node port reach, once the loop has had its turn.
    async fn reached(&self) -> BTreeSet<String> {
        self.env.sleep(Duration::from_millis(10)).await;
        let port = Frontend::node_port(Protocol::Tcp, 30080);
        let one = |_| self.plane.connect([10, 0, 0, 9].into(), &port);
        (0..20)
            .filter_map(one)
            .map(|a: SocketAddr| a.to_string())
            .collect()
    }
}

fn set<const N: usize>(all: [&str; N]) -> BTreeSet<String> {
    all.into_iter().map(str::to_owned).collect()
}

fn spec() -> Value {
    json!({
        "type": "NodePort", "clusterIPs": ["10.43.0.5"],
        "ports": [{ "name": "http", "port": 80, "nodePort": 30080 }],
    })
}

#[tokio::test(start_paused = true)]
async fn a_node_port_leads_to_all_ready_endpoints_each_on_its_own_port() {
    let w = World::start(|plane| plane);
    w.service(spec());
    assert_eq!(w.reached().await, set([]));
    w.slice("web-1", 8001, &[("192.0.2.1", true)]);
    w.slice("web-2", 8002, &[("192.0.2.1", true), ("192.0.2.2", false)]);
    assert_eq!(w.reached().await, set(["192.0.2.1:8001", "192.0.2.1:8002"]));
    w.slice("web-1", 8001, &[]);
    assert_eq!(w.reached().await, set(["192.0.2.1:8002"]));
    // When none is ready, those that are ending serve to the last
    w.slice("web-2", 8002, &[("192.0.2.2", false)]);
    assert_eq!(w.reached().await, set(["192.0.2.2:8002"]));
    w.services.remove(&ObjectKey::new("a", "web"));
    assert_eq!(w.reached().await, set([]));
    assert!(w.plane.state().services.is_empty());
}

#[tokio::test(start_paused = true)]
async fn local_policy_and_affinity_are_obeyed() {
    let w = World::start(|plane| plane);
    let mut spec = spec();
    spec["externalTrafficPolicy"] = "Local".into();
    w.service(spec.clone());
    w.slice("web-1", 80, &[("192.0.2.1", true), ("192.0.2.2", true)]);
    assert_eq!(w.reached().await, set(["192.0.2.1:80"]));
    spec["externalTrafficPolicy"] = "Cluster".into();
    spec["sessionAffinity"] = "ClientIP".into();
    w.service(spec);
    assert_eq!(w.reached().await.len(), 1);
    let state = w.plane.state();
    let inside = Frontend::address([10, 43, 0, 5].into(), Protocol::Tcp, 80);
    let target = &state.services[&inside];
    assert_eq!(target.endpoints.len(), 2);
    assert_eq!(target.affinity, Some(Duration::from_secs(10_800)));
    assert_eq!(target.name, "a/web:http");
}

/// Loses its state once.
#[derive(Debug)]
struct Forgetful(Arc<MemoryServices>, AtomicBool);

#[async_trait]
impl ServiceDataplane for Forgetful {
    async fn apply(&self, delta: &ServiceDelta) -> Result<(), Error> {
        if !self.1.swap(true, SeqCst) {
            let kind = ErrorKind::Gap {
                have: 0,
                from: delta.from,
            };
            return Err(Error::new(kind, "apply", "services"));
        }
        self.0.apply(delta).await
    }
    async fn resync(&self, full: &ServiceState) -> Result<(), Error> {
        self.0.resync(full).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_dataplane_that_missed_a_change_is_told_everything() {
    let w = World::start(|plane| Arc::new(Forgetful(plane, AtomicBool::new(false))));
    w.env.sleep(Duration::from_millis(10)).await;
    w.service(spec());
    w.slice("web-1", 80, &[("192.0.2.2", true)]);
    w.env.sleep(Duration::from_secs(6)).await;
    assert_eq!(w.reached().await, set(["192.0.2.2:80"]));
}

fn cluster_ip() -> Frontend {
    Frontend::address([10, 43, 0, 5].into(), Protocol::Tcp, 80)
}

#[tokio::test(start_paused = true)]
async fn cluster_ip_wins_over_an_equal_external_ip() {
    let w = World::start(|plane| plane);
    w.service(spec());
    let earlier = json!({
        "clusterIPs": ["10.43.0.6"], "externalIPs": ["10.43.0.5"], "ports": [{ "port": 80 }],
    });
    w.named_service("aaa", earlier);
    w.reached().await;
    assert_eq!(w.plane.state().services[&cluster_ip()].name, "a/web:http");
    w.services.remove(&ObjectKey::new("a", "web"));
    w.reached().await;
    assert_eq!(w.plane.state().services[&cluster_ip()].name, "a/aaa");
}

/// Counts resyncs, and fails to verify once it is empty.
#[derive(Debug)]
struct Verifying(Arc<MemoryServices>, Arc<AtomicUsize>);

#[async_trait]
impl ServiceDataplane for Verifying {
    async fn apply(&self, delta: &ServiceDelta) -> Result<(), Error> {
        self.0.apply(delta).await
    }
    async fn resync(&self, full: &ServiceState) -> Result<(), Error> {
        self.1.fetch_add(1, SeqCst);
        self.0.resync(full).await
    }
    async fn verify(&self) -> Result<(), Error> {
        match self.0.state().generation {
            0 => Err(Error::new(ErrorKind::Failed("lost".into()), "verify", "")),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dataplane_that_verifies_is_resynced_only_after_a_loss() {
    let resyncs = Arc::<AtomicUsize>::default();
    let w = World::start(|plane| Arc::new(Verifying(plane, resyncs.clone())));
    w.service(spec());
    w.slice("web-1", 80, &[("192.0.2.2", true)]);
    w.env.sleep(10 * BLIND_RESYNC_PERIOD).await;
    assert_eq!(resyncs.load(SeqCst), 1);
    w.plane.clear().await.unwrap();
    w.env.sleep(VERIFY_PERIOD).await;
    assert_eq!(w.reached().await, set(["192.0.2.2:80"]));
}

#[tokio::test(start_paused = true)]
async fn dataplane_that_cannot_verify_is_resynced_on_a_timer() {
    let w = World::start(|plane| plane);
    w.service(spec());
    w.slice("web-1", 80, &[("192.0.2.2", true)]);
    w.reached().await;
    w.plane.clear().await.unwrap();
    w.env.sleep(BLIND_RESYNC_PERIOD + VERIFY_PERIOD).await;
    assert_eq!(w.reached().await, set(["192.0.2.2:80"]));
}
