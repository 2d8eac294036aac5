use super::*;
use async_trait::async_trait;
use luthier_core::{MemoryCache, Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{ErrorKind, Frontend, MemoryServices, Protocol, ServiceDelta, ServiceState};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

struct Harness {
    env: Env,
    services: Arc<MemoryCache<ObjectKey, Service>>,
    slices: Arc<MemoryCache<ObjectKey, EndpointSlice>>,
    dataplane: Arc<MemoryServices>,
}

const NODE: [u8; 4] = [192, 0, 2, 1];

impl Harness {
    fn start(wrap: impl FnOnce(Arc<MemoryServices>) -> Arc<dyn ServiceDataplane>) -> Self {
        Self::start_with(Env::simulated(1), wrap, |services| services)
    }

    fn start_with(
        env: Env,
        wrap: impl FnOnce(Arc<MemoryServices>) -> Arc<dyn ServiceDataplane>,
        configure: impl FnOnce(Services) -> Services,
    ) -> Self {
        let harness = Self {
            env,
            services: Arc::new(MemoryCache::synced()),
            slices: Arc::new(MemoryCache::synced()),
            dataplane: Arc::default(),
        };
        let dataplane = wrap(harness.dataplane.clone());
        let (services, slices) = (harness.services.clone(), harness.slices.clone());
        let control_loop = Services::over(services, slices, dataplane, [NODE.into()]);
        let mut runner = Runner::new(harness.env.clone());
        runner.add(configure(control_loop), Options::default());
        harness
            .env
            .spawn("loops", runner.run(Cancel::new()))
            .detach();
        harness
    }

    fn service(&self, spec: Value) {
        self.named_service("web", spec);
    }

    fn named_service(&self, name: &str, spec: Value) {
        let spec = json!({ "metadata": { "name": name, "namespace": "a" }, "spec": spec });
        let service: Service = serde_json::from_value(spec).unwrap();
        self.services.put(key_of(&service), service);
    }

    /// Stores an EndpointSlice with one port and the `(address, ready)` pairs as endpoints.
    fn slice(&self, name: &str, port: u16, endpoints: &[(&str, bool)]) {
        let endpoints = endpoints.iter().map(|(address, ready)| {
            let conditions = json!({ "ready": ready, "serving": true, "terminating": !ready });
            json!({ "addresses": [address], "conditions": conditions })
        });
        self.put_slice(name, port, endpoints.collect());
    }

    fn endpoints(&self, endpoints: Value) {
        self.put_slice("web-1", 80, endpoints);
    }

    fn put_slice(&self, name: &str, port: u16, endpoints: Value) {
        let slice: EndpointSlice = serde_json::from_value(json!({
            "metadata": {
                "name": name, "namespace": "a", "labels": { "kubernetes.io/service-name": "web" },
            },
            "addressType": "IPv4",
            "ports": [{ "name": "http", "port": port, "protocol": "TCP" }],
            "endpoints": endpoints,
        }))
        .unwrap();
        self.slices.put(key_of(&slice), slice);
    }

    /// Lets the loop run, and returns the endpoints that the node port reaches.
    async fn reached(&self) -> BTreeSet<String> {
        self.env.sleep(Duration::from_millis(10)).await;
        let port = Frontend::node_port(Protocol::Tcp, 30080);
        let one = |_| self.dataplane.connect([10, 0, 0, 9].into(), &port);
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
async fn node_port_reaches_all_ready_endpoints_on_their_slice_ports() {
    let harness = Harness::start(|dataplane| dataplane);
    harness.service(spec());
    assert_eq!(harness.reached().await, set([]));
    harness.slice("web-1", 8001, &[("192.0.2.1", true)]);
    harness.slice("web-2", 8002, &[("192.0.2.1", true), ("192.0.2.2", false)]);
    assert_eq!(
        harness.reached().await,
        set(["192.0.2.1:8001", "192.0.2.1:8002"])
    );
    harness.slice("web-1", 8001, &[]);
    assert_eq!(harness.reached().await, set(["192.0.2.1:8002"]));
    // Without a ready endpoint, terminating endpoints that still serve are used.
    harness.slice("web-2", 8002, &[("192.0.2.2", false)]);
    assert_eq!(harness.reached().await, set(["192.0.2.2:8002"]));
    harness.services.remove(&ObjectKey::new("a", "web"));
    assert_eq!(harness.reached().await, set([]));
    assert!(harness.dataplane.state().services.is_empty());
}

#[tokio::test(start_paused = true)]
async fn local_traffic_policy_and_session_affinity_are_applied() {
    let harness = Harness::start(|dataplane| dataplane);
    let mut spec = spec();
    spec["externalTrafficPolicy"] = "Local".into();
    harness.service(spec.clone());
    harness.slice("web-1", 80, &[("192.0.2.1", true), ("192.0.2.2", true)]);
    assert_eq!(harness.reached().await, set(["192.0.2.1:80"]));
    spec["externalTrafficPolicy"] = "Cluster".into();
    spec["sessionAffinity"] = "ClientIP".into();
    harness.service(spec);
    assert_eq!(harness.reached().await.len(), 1);
    let state = harness.dataplane.state();
    let inside = Frontend::address([10, 43, 0, 5].into(), Protocol::Tcp, 80);
    let target = &state.services[&inside];
    assert_eq!(target.endpoints.len(), 2);
    assert_eq!(target.affinity, Some(Duration::from_secs(10_800)));
    assert_eq!(target.name, "a/web:http");
}

#[tokio::test(start_paused = true)]
async fn dataplane_with_fixed_addresses_gets_services_only_if_node_ports_are_unrestricted() {
    for (choice, expected) in [
        (NodePortAddresses::All, set(["192.0.2.1:80"])),
        (NodePortAddresses::Primary, set([])),
    ] {
        let nodes = Arc::new(MemoryCache::<ObjectKey, Node>::synced());
        let configure = |services: Services| services.with_node_port_addresses(nodes, "a", choice);
        let harness = Harness::start_with(Env::simulated(1), |dataplane| dataplane, configure);

        harness.service(spec());
        harness.slice("web-1", 80, &[("192.0.2.1", true)]);

        assert_eq!(harness.reached().await, expected);
    }
}

/// A dataplane that rejects its first delta, as if it had lost its state.
#[derive(Debug)]
struct RejectsFirstDelta(Arc<MemoryServices>, AtomicBool);

#[async_trait]
impl ServiceDataplane for RejectsFirstDelta {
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
async fn dataplane_is_resynced_after_a_generation_gap() {
    let harness =
        Harness::start(|dataplane| Arc::new(RejectsFirstDelta(dataplane, AtomicBool::new(false))));
    harness.env.sleep(Duration::from_millis(10)).await;
    harness.service(spec());
    harness.slice("web-1", 80, &[("192.0.2.2", true)]);
    harness.env.sleep(Duration::from_secs(6)).await;
    assert_eq!(harness.reached().await, set(["192.0.2.2:80"]));
}

fn cluster_ip() -> Frontend {
    Frontend::address([10, 43, 0, 5].into(), Protocol::Tcp, 80)
}

#[tokio::test(start_paused = true)]
async fn cluster_ip_wins_over_an_equal_external_ip() {
    let harness = Harness::start(|dataplane| dataplane);
    harness.service(spec());
    let earlier = json!({
        "clusterIPs": ["10.43.0.6"], "externalIPs": ["10.43.0.5"], "ports": [{ "port": 80 }],
    });
    harness.named_service("aaa", earlier);
    harness.reached().await;
    assert_eq!(
        harness.dataplane.state().services[&cluster_ip()].name,
        "a/web:http"
    );
    harness.services.remove(&ObjectKey::new("a", "web"));
    harness.reached().await;
    assert_eq!(
        harness.dataplane.state().services[&cluster_ip()].name,
        "a/aaa"
    );
}

/// A dataplane that counts resyncs, and fails verification after it is cleared.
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
    let harness = Harness::start(|dataplane| Arc::new(Verifying(dataplane, resyncs.clone())));
    harness.service(spec());
    harness.slice("web-1", 80, &[("192.0.2.2", true)]);
    harness.env.sleep(10 * FALLBACK_RESYNC_PERIOD).await;
    assert_eq!(resyncs.load(SeqCst), 1);
    harness.dataplane.clear().await.unwrap();
    harness.env.sleep(VERIFY_PERIOD).await;
    assert_eq!(harness.reached().await, set(["192.0.2.2:80"]));
}

#[tokio::test(start_paused = true)]
async fn dataplane_that_cannot_verify_is_resynced_on_a_timer() {
    let harness = Harness::start(|dataplane| dataplane);
    harness.service(spec());
    harness.slice("web-1", 80, &[("192.0.2.2", true)]);
    harness.reached().await;
    harness.dataplane.clear().await.unwrap();
    harness
        .env
        .sleep(FALLBACK_RESYNC_PERIOD + VERIFY_PERIOD)
        .await;
    assert_eq!(harness.reached().await, set(["192.0.2.2:80"]));
}

#[tokio::test(start_paused = true)]
async fn node_that_changes_its_zone_gets_that_zones_endpoints() {
    let nodes = Arc::new(MemoryCache::<ObjectKey, Node>::synced());
    let harness = Harness::start_with(
        Env::simulated(1),
        |dataplane| dataplane,
        |services| services.on_node("here", []).with_topology(nodes.clone()),
    );
    harness.service(spec());
    harness.endpoints(json!([
        { "addresses": ["10.42.0.2"], "hints": { "forZones": [{ "name": "east" }] } },
        { "addresses": ["10.42.1.2"], "hints": { "forZones": [{ "name": "west" }] } },
    ]));
    assert_eq!(harness.reached().await.len(), 2);
    for (zone, endpoint) in [("east", "10.42.0.2:80"), ("west", "10.42.1.2:80")] {
        let labels = json!({ "topology.kubernetes.io/zone": zone });
        let node = json!({ "metadata": { "name": "here", "labels": labels } });
        let node: Node = serde_json::from_value(node).unwrap();
        nodes.put(key_of(&node), node);
        assert_eq!(harness.reached().await, set([endpoint]));
    }
}

#[tokio::test]
async fn health_check_port_follows_ready_local_endpoints_and_closes_with_the_service() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    luthier_lab::pace_clock!();
    // An address of this process alone, so that a fixed port is free on it.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let address = SocketAddr::from(([127, 128 + high, middle, low], 31999));
    let harness = Harness::start_with(
        Env::real(),
        |dataplane| dataplane,
        |services| {
            services
                .on_node("here", [address.ip()])
                .with_health_checks()
        },
    );
    let get = async || {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let becomes = async |expected: &str| {
        let wait = async {
            loop {
                match get().await.unwrap_or_else(|error| error.to_string()) {
                    response if response.contains(expected) => return response,
                    _ => harness.env.sleep(Duration::from_millis(5)).await,
                }
            }
        };
        let waited = harness.env.timeout(Duration::from_secs(10), wait).await;
        waited.expect(expected)
    };
    let mut spec = spec();
    spec["externalTrafficPolicy"] = json!("Local");
    spec["healthCheckNodePort"] = json!(address.port());
    harness.service(spec);
    becomes("503 Service Unavailable").await;

    let remote = json!({ "addresses": ["10.42.1.2"], "nodeName": "there" });
    let mut local = json!({ "addresses": ["10.42.0.2"], "nodeName": "here" });
    harness.endpoints(json!([local, remote]));
    let response = becomes("200 OK").await;
    let body: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    let service = json!({ "namespace": "a", "name": "web" });
    let expected = json!({ "service": service, "localEndpoints": 1, "serviceProxyHealthy": true });
    assert_eq!(body, expected);

    local["conditions"] = json!({ "ready": false, "serving": true, "terminating": true });
    harness.endpoints(json!([local, remote]));
    becomes("503 Service Unavailable").await;
    assert_eq!(harness.reached().await, set(["10.42.0.2:80"]));
    harness.services.remove(&ObjectKey::new("a", "web"));
    becomes("refused").await;
}

#[tokio::test(start_paused = true)]
async fn dns_port_is_served_only_for_a_cluster_ip_in_kube_system_with_endpoints() {
    const DNS: &str = "10.43.0.10";
    let address: IpAddr = DNS.parse().unwrap();
    for (namespace, field, has_endpoints, is_served) in [
        ("kube-system", "/spec/clusterIPs/0", true, true),
        ("kube-system", "/spec/clusterIPs/0", false, false),
        ("kube-system", "/spec/externalIPs/0", true, false),
        ("a", "/spec/clusterIPs/0", true, false),
        ("a", "/spec/externalIPs/0", true, false),
        ("a", "/status/loadBalancer/ingress/0/ip", true, false),
    ] {
        let reserve = |services: Services| services.with_cluster_dns([address]);
        let harness = Harness::start_with(Env::simulated(1), |dataplane| dataplane, reserve);
        let labels = json!({ "kubernetes.io/service-name": "dns" });
        let metadata = json!({ "name": "dns", "namespace": namespace, "labels": labels });
        let ports = json!([{ "name": "dns", "port": 53 }, { "name": "http", "port": 80 }]);
        let mut service = json!({
            "metadata": metadata,
            "spec": { "clusterIPs": ["10.43.0.5"], "externalIPs": ["192.0.2.5"], "ports": ports },
            "status": { "loadBalancer": { "ingress": [{ "ip": "192.0.2.6" }] } },
        });
        *service.pointer_mut(field).unwrap() = json!(DNS);
        let slice = json!({
            "metadata": metadata, "addressType": "IPv4", "ports": ports,
            "endpoints": [{ "addresses": ["10.42.0.2"], "conditions": { "ready": has_endpoints } }],
        });

        let key = ObjectKey::new(namespace, "dns");
        let service: Service = serde_json::from_value(service).unwrap();
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        harness.services.put(key.clone(), service);
        harness.slices.put(key, slice);
        harness.env.sleep(Duration::from_millis(10)).await;

        let served = harness.dataplane.state().services;
        let has_port = |port| served.contains_key(&Frontend::address(address, Protocol::Tcp, port));
        assert_eq!(has_port(53), is_served, "{namespace} {field}");
        assert!(has_port(80), "{namespace} {field}");
    }
}

#[tokio::test(start_paused = true)]
async fn slice_is_ignored_while_it_is_labelled_as_headless() {
    let harness = Harness::start(|dataplane| dataplane);
    harness.service(spec());
    let key = ObjectKey::new("a", "web-1");
    for _ in 0..2 {
        harness.slice("web-1", 80, &[("192.0.2.2", true)]);
        assert_eq!(harness.reached().await, set(["192.0.2.2:80"]));

        let slices: Objects<EndpointSlice> = harness.slices.clone();
        let mut slice = (*slices.get(&key).unwrap()).clone();
        let labels = slice.metadata.labels.get_or_insert_default();
        labels.insert("service.kubernetes.io/headless".into(), String::new());
        harness.slices.put(key.clone(), slice);
        assert_eq!(harness.reached().await, set([]));
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_ip_of_a_further_range_is_not_served_while_a_node_or_its_pods_have_it() {
    for (address, is_spared) in [
        ("192.0.2.2", true),
        ("10.42.1.7", true),
        ("10.44.0.7", false),
        ("10.43.0.5", false),
    ] {
        let nodes = Arc::new(MemoryCache::<ObjectKey, Node>::synced());
        let own_ranges = vec!["10.43.0.0/16".parse().unwrap()];
        let guard = |services: Services| services.with_overlap_guard(nodes.clone(), own_ranges);
        let harness = Harness::start_with(Env::simulated(1), |dataplane| dataplane, guard);
        let frontend = Frontend::address(address.parse().unwrap(), Protocol::Tcp, 80);
        let is_served = async || {
            harness.env.sleep(Duration::from_millis(10)).await;
            harness.dataplane.state().services.contains_key(&frontend)
        };
        harness.service(json!({ "clusterIPs": [address], "ports": [{ "port": 80 }] }));
        assert!(is_served().await, "{address}");

        let internal = |address| json!({ "type": "InternalIP", "address": address });
        let node = json!({
            "metadata": { "name": "there" },
            "spec": { "podCIDR": "10.42.1.0/24" },
            "status": { "addresses": [internal("192.0.2.2"), internal("10.43.0.5")] },
        });
        let node: Node = serde_json::from_value(node).unwrap();
        let key = key_of(&node);
        nodes.put(key.clone(), node);
        assert_eq!(is_served().await, !is_spared, "{address}");

        nodes.remove(&key);
        assert!(is_served().await, "{address}");
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_ip_of_a_further_range_is_served_only_while_the_node_routes_it() {
    use k8s_openapi::api::networking::v1::ServiceCIDR;
    let cidrs = Arc::new(MemoryCache::<ObjectKey, ServiceCIDR>::synced());
    for (name, range) in [("kubernetes", "10.43.0.0/16"), ("wide", "10.0.0.0/8")] {
        let cidr = json!({ "metadata": { "name": name }, "spec": { "cidrs": [range] } });
        let cidr: ServiceCIDR = serde_json::from_value(cidr).unwrap();
        cidrs.put(key_of(&cidr), cidr);
    }
    let ranges = Arc::<crate::routed::SharedRanges>::default();
    let routed = RoutedRanges {
        service_cidrs: cidrs,
        ranges: ranges.clone(),
    };
    let guard = |services: Services| services.with_routed_ranges(routed);
    let harness = Harness::start_with(Env::simulated(1), |dataplane| dataplane, guard);
    for (name, ip) in [
        ("own", "10.43.0.5"),
        ("further", "10.0.0.1"),
        ("old", "172.16.0.5"),
    ] {
        harness.named_service(
            name,
            json!({ "clusterIPs": [ip], "ports": [{ "port": 80 }] }),
        );
    }
    let served = async || {
        harness.env.sleep(Duration::from_millis(10)).await;
        let services = harness.dataplane.state().services;
        BTreeSet::from_iter(services.into_values().map(|service| service.name))
    };
    assert_eq!(served().await, set(["a/own", "a/old"]));

    ranges.set(vec!["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(served().await, set(["a/own", "a/old", "a/further"]));

    ranges.set(vec![]);
    assert_eq!(served().await, set(["a/own", "a/old"]));
}

/// A dataplane whose every sync fails.
#[derive(Debug)]
struct Failing {
    isolates_failures: bool,
}

#[async_trait]
impl ServiceDataplane for Failing {
    async fn apply(&self, _: &ServiceDelta) -> Result<(), Error> {
        Err(Error::new(
            ErrorKind::Failed("no".into()),
            "apply",
            "services",
        ))
    }
    async fn resync(&self, _: &ServiceState) -> Result<(), Error> {
        Err(Error::new(
            ErrorKind::Failed("no".into()),
            "resync",
            "services",
        ))
    }
    fn isolates_failures(&self) -> bool {
        self.isolates_failures
    }
}

#[tokio::test(start_paused = true)]
async fn port_that_cannot_be_opened_leaves_the_proxy_healthy_and_a_failed_sync_does_not() {
    for (isolates_failures, is_stalled) in [(true, false), (false, true)] {
        let mut probe = None;
        let configure = |services: Services| {
            let services = services.with_health_checks();
            probe = services.health.as_ref().map(|h| lock(h).pending_probe());
            services
        };
        let failing = Arc::new(Failing { isolates_failures });
        let harness = Harness::start_with(Env::simulated(1), |_| failing, configure);

        harness.service(spec());
        harness.env.sleep(Duration::from_secs(62)).await;

        assert_eq!(probe.unwrap()(), is_stalled);
    }
}
