//! The loops and the gate, in simulated time.

use super::api::Server;
use crate::{
    Policies, UnenforcedPolicies,
    policy::{compile::block, interest::Interest},
};
use futures::FutureExt;
use k8s_openapi::api::networking::v1::IPBlock;
use luthier_core::{Metrics, Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, ErrorKind, MemoryIpam, MemoryPolicies, NetworkPlugin,
    PolicyDataplane, Protocol, Simulated,
};
use serde_json::{Value, json};
use std::{
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

const POLICIES: &str = "networkpolicies";
const DB: &str = "10.42.0.2";
const WEB: &str = "10.42.0.3";
const REMOTE: &str = "10.42.1.2";
const DNS: &str = "10.43.0.10";

struct Harness {
    env: Env,
    server: Server,
    dataplane: Arc<MemoryPolicies>,
    plugin: Arc<dyn NetworkPlugin>,
    metrics: Metrics,
}

impl Harness {
    async fn start() -> Self {
        let (env, server) = (Env::simulated(1), Server::default());
        for name in ["x", "kube-system"] {
            let meta = json!({ "name": name, "labels": { "kubernetes.io/metadata.name": name } });
            server.write("namespaces", "ADDED", json!({ "metadata": meta }));
        }
        let informers = Informers::new(env.clone(), server.client());
        let dataplane = Arc::<MemoryPolicies>::default();
        let policies = Policies::new(&env, &informers, "a", dataplane.clone());
        let policies = policies.with_cluster_dns([ip(DNS)]);
        let addresses = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
        let plugin = policies.gate(Arc::new(Simulated::new(Arc::new(addresses))));
        let mut runner = Runner::new(env.clone());
        let metrics = Metrics::default();
        runner.add(policies, Options::default());
        runner.count_into(metrics.clone());
        env.spawn("loops", runner.run(Cancel::new())).detach();
        settle(&env).await;
        Self {
            env,
            server,
            dataplane,
            plugin,
            metrics,
        }
    }

    async fn write(&self, resource: &'static str, kind: &str, object: Value) {
        self.server.write(resource, kind, object);
        settle(&self.env).await;
    }

    fn allows(&self, from: &str, to: &str) -> bool {
        self.dataplane.allows(ip(from), ip(to), Protocol::Tcp, 80)
    }
}

fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}

async fn settle(env: &Env) {
    env.sleep(Duration::from_millis(100)).await;
}

fn pod(name: &str, node: &str, address: Option<&str>) -> Value {
    json!({
        "metadata": { "namespace": "x", "name": name, "uid": name, "labels": { "app": name } },
        "spec": { "nodeName": node, "containers": [] },
        "status": { "podIP": address },
    })
}

fn policy(name: &str, spec: Value) -> Value {
    json!({ "metadata": { "namespace": "x", "name": name }, "spec": spec })
}

fn web_to_db() -> Value {
    let app = |name| json!({ "matchLabels": { "app": name } });
    let rule = json!({ "from": [{ "podSelector": app("web") }] });
    policy("db", json!({ "podSelector": app("db"), "ingress": [rule] }))
}

fn request(pod: &str, address: &str) -> AttachRequest {
    let key = AttachKey::new("pods", pod, "eth0");
    AttachRequest::new(key, AttachTarget::Simulated(pod.into()))
        .with_address(ip(address))
        .with_label("namespace", "x")
        .with_label("pod", pod)
        .with_label("uid", pod)
}

#[tokio::test(start_paused = true)]
async fn pods_are_watched_only_while_a_policy_exists() {
    let h = Harness::start().await;
    h.write("pods", "ADDED", pod("db", "a", None)).await;
    h.plugin.attach(&request("db", DB)).await.unwrap();
    assert!(!h.server.is_watched("pods"));
    h.write(POLICIES, "ADDED", web_to_db()).await;
    assert!(h.server.is_watched("pods") && !h.allows(REMOTE, DB));
    h.write(POLICIES, "DELETED", web_to_db()).await;
    assert!(!h.server.is_watched("pods") && !h.server.is_watched("namespaces"));
    assert!(h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn attach_waits_for_a_policy_that_the_watch_has_not_delivered() {
    let h = Harness::start().await;
    h.server.hold_watches(true);
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", None)).await;
    let request = request("db", DB);
    let mut attach = h.plugin.attach(&request);
    assert!(
        h.env
            .timeout(Duration::from_secs(5), &mut attach)
            .await
            .is_err()
    );
    h.server.hold_watches(false);
    attach.await.unwrap();
    assert!(!h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn attach_waits_for_a_deletion_that_the_watch_has_not_delivered() {
    let h = Harness::start().await;
    let open = policy("open", json!({ "ingress": [{}] }));
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write(POLICIES, "ADDED", open.clone()).await;
    h.write("pods", "ADDED", pod("db", "a", None)).await;
    h.server.hold_watches(true);
    h.write(POLICIES, "DELETED", open).await;
    let request = request("db", DB);
    let mut attach = h.plugin.attach(&request);
    assert!(
        h.env
            .timeout(Duration::from_secs(5), &mut attach)
            .await
            .is_err()
    );
    h.server.hold_watches(false);
    attach.await.unwrap();
    assert!(!h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn attach_without_the_api_server_fails_and_attaches_nothing() {
    let h = Harness::start().await;
    h.server.0.lock().unwrap().is_down = true;
    let error = h.plugin.attach(&request("db", DB)).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::NotReady(_)), "{error}");
    assert_eq!(h.plugin.gc(&[].into()).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn reused_address_inherits_nothing_from_a_pod_that_the_api_still_has() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    h.write("pods", "ADDED", pod("web", "a", Some(WEB))).await;
    assert!(h.allows(WEB, DB));
    h.write("pods", "ADDED", pod("batch", "a", None)).await;
    h.plugin.attach(&request("batch", WEB)).await.unwrap();
    assert!(!h.allows(WEB, DB));
}

#[tokio::test(start_paused = true)]
async fn pod_that_is_deleted_by_force_stays_isolated_until_it_is_detached() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", None)).await;
    let key = h.plugin.attach(&request("db", DB)).await.unwrap().key;
    h.write("pods", "DELETED", pod("db", "a", None)).await;
    assert!(!h.allows(REMOTE, DB));
    h.plugin.detach(&key, None, None).await.unwrap();
    settle(&h.env).await;
    assert!(h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn peer_is_allowed_only_while_it_runs_with_its_label_and_own_address() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    for (part, field, value) in [
        ("metadata", "labels", json!({})),
        ("status", "phase", json!("Succeeded")),
        ("spec", "hostNetwork", json!(true)),
    ] {
        let mut web = pod("web", "b", Some(REMOTE));
        h.write("pods", "MODIFIED", web.clone()).await;
        assert!(h.allows(REMOTE, DB));
        web[part][field] = value;
        h.write("pods", "MODIFIED", web).await;
        assert!(!h.allows(REMOTE, DB), "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn usual_rule_for_kube_dns_allows_the_cluster_dns() {
    let h = Harness::start().await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    let peer = json!({
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "kube-system" } },
        "podSelector": { "matchLabels": { "k8s-app": "kube-dns" } },
    });
    let rule = json!({ "to": [peer], "ports": [{ "protocol": "UDP", "port": "dns" }] });
    h.write(
        POLICIES,
        "ADDED",
        policy("dns", json!({ "egress": [rule] })),
    )
    .await;
    let allows = |to| h.dataplane.allows(ip(DB), ip(to), Protocol::Udp, 53);
    assert!(allows(DNS) && !allows(REMOTE));
}

#[tokio::test(start_paused = true)]
async fn dataplane_that_cannot_verify_is_restored_within_35_seconds() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    h.dataplane.clear().now_or_never().unwrap().unwrap();
    h.env.sleep(Duration::from_secs(35)).await;
    assert!(!h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn enforcing_node_removes_a_stale_condition() {
    let h = Harness::start().await;
    let stale = json!({ "type": "NetworkPolicyUnenforced", "status": "True" });
    let node = json!({ "metadata": { "name": "a" }, "status": { "conditions": [stale] } });
    h.write("nodes", "ADDED", node).await;
    let writes = &h.server.0.lock().unwrap().writes;
    assert_eq!(writes[0]["status"]["conditions"][0]["$patch"], "delete");
}

#[tokio::test(start_paused = true)]
async fn node_that_cannot_enforce_sets_its_condition_and_warns_once_for_each_policy() {
    let (env, server) = (Env::simulated(1), Server::default());
    let informers = Informers::new(env.clone(), server.client());
    let mut runner = Runner::new(env.clone());
    let unenforced = UnenforcedPolicies::new(&env, &informers, "a", "macvlan");
    runner.add(unenforced, Options::default());
    server.write("nodes", "ADDED", json!({ "metadata": { "name": "a" } }));
    env.spawn("loops", runner.run(Cancel::new())).detach();
    for name in ["first", "second"] {
        settle(&env).await;
        server.write(POLICIES, "ADDED", policy(name, json!({})));
    }
    env.sleep(Duration::from_secs(5)).await;
    let writes = &server.0.lock().unwrap().writes;
    let condition = &writes[0]["status"]["conditions"][0];
    assert_eq!(
        [&condition["status"], &condition["message"]],
        ["True", "macvlan"]
    );
    let warned = writes[1..].iter().map(|e| &e["involvedObject"]["name"]);
    assert_eq!(Vec::from_iter(warned), ["first", "second"]);
    assert_eq!(writes[1]["reason"], "NetworkPolicyUnenforced");
}

#[test]
fn block_with_20_000_exceptions_is_split_in_linear_time() {
    let holes = (0..20_000).map(|n| format!("{}/128", Ipv6Addr::from_bits(n << 8)));
    let (cidr, except) = ("::/0".into(), Some(holes.collect()));
    let nets = block(&IPBlock { cidr, except }).unwrap();
    let size: u128 = nets.iter().map(|net| 1 << (128 - net.prefix_len())).sum();
    assert_eq!(size, u128::MAX - 19_999);
}

#[tokio::test(start_paused = true)]
async fn attach_waits_for_the_labels_of_a_pod_whose_namespace_has_no_policy() {
    let h = Harness::start().await;
    let mut elsewhere = web_to_db();
    elsewhere["metadata"]["namespace"] = "kube-system".into();
    h.write(POLICIES, "ADDED", elsewhere).await;
    h.server.hold_watches(true);
    h.write("pods", "ADDED", pod("web", "a", None)).await;
    let request = request("web", WEB);
    let mut attach = h.plugin.attach(&request);
    let early = h.env.timeout(Duration::from_secs(5), &mut attach).await;
    assert!(early.is_err());
    h.server.hold_watches(false);
    attach.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pod_that_the_api_has_lost_stays_isolated_across_a_restart() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", None)).await;
    let directory = std::env::temp_dir().join(format!("luthier-policy-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let start = || {
        let informers = Informers::new(h.env.clone(), h.server.client());
        let dataplane = Arc::<MemoryPolicies>::default();
        let policies = Policies::new(&h.env, &informers, "a", dataplane.clone());
        (policies.with_state_dir(&directory).unwrap(), dataplane)
    };
    let addresses = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
    let plugin = Arc::new(Simulated::new(Arc::new(addresses)));
    let gate = start().0.gate(plugin.clone());
    gate.attach(&request("db", DB)).await.unwrap();
    h.write("pods", "DELETED", pod("db", "a", None)).await;
    let (policies, dataplane) = start();
    policies.enforcer.sync().await.unwrap();
    assert!(!dataplane.allows(ip(REMOTE), ip(DB), Protocol::Tcp, 80));
    policies.gate(plugin).gc(&[].into()).await.unwrap();
    assert!(!policies.enforcer.sync().await.unwrap());
    std::fs::remove_dir(&directory).unwrap();
}

#[tokio::test(start_paused = true)]
async fn remote_pod_that_no_rule_selects_causes_no_work_until_it_takes_a_peers_address() {
    let h = Harness::start().await;
    h.write(POLICIES, "ADDED", web_to_db()).await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    h.write("pods", "ADDED", pod("web", "b", Some(REMOTE)))
        .await;
    let reconciles = || h.metrics.snapshot()["network-policies"].done;

    let before = reconciles();
    let other = pod("other", "b", Some("10.42.1.9"));
    h.write("pods", "ADDED", pod("other", "b", None)).await;
    h.write("pods", "MODIFIED", other.clone()).await;
    h.write("pods", "DELETED", other).await;
    assert_eq!(reconciles(), before);
    assert!(h.allows(REMOTE, DB));

    let mut newer = pod("newer", "b", Some(REMOTE));
    newer["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    h.write("pods", "ADDED", newer.clone()).await;
    assert!(!h.allows(REMOTE, DB));
    h.write("pods", "DELETED", newer).await;
    assert!(h.allows(REMOTE, DB));
}

#[tokio::test(start_paused = true)]
async fn new_remote_pod_is_allowed_by_its_namespace_or_its_named_port() {
    let h = Harness::start().await;
    let of_x = json!({ "matchLabels": { "kubernetes.io/metadata.name": "x" } });
    let ingress = json!({ "ingress": [{ "from": [{ "namespaceSelector": of_x }] }] });
    h.write(POLICIES, "ADDED", policy("p", ingress)).await;
    h.write("pods", "ADDED", pod("db", "a", Some(DB))).await;
    let mut web = pod("web", "b", Some(REMOTE));
    h.write("pods", "ADDED", web.clone()).await;
    assert!(h.allows(REMOTE, DB));

    let egress = json!({ "egress": [{ "ports": [{ "port": "http" }] }] });
    h.write(POLICIES, "MODIFIED", policy("p", egress)).await;
    assert!(!h.allows(DB, REMOTE));
    let ports = json!([{ "name": "http", "containerPort": 80 }]);
    web["spec"]["containers"] = json!([{ "name": "c", "ports": ports }]);
    h.write("pods", "MODIFIED", web).await;
    assert!(h.allows(DB, REMOTE));
}

#[tokio::test(start_paused = true)]
async fn compilation_reads_only_the_pods_that_a_rule_selects() {
    let h = Harness::start().await;
    for n in 0..50 {
        let other = pod(&format!("other-{n}"), "b", Some(&format!("10.42.2.{n}")));
        h.server.write("pods", "ADDED", other);
    }
    h.write("pods", "ADDED", pod("web", "b", Some(REMOTE)))
        .await;
    let informers = Informers::new(h.env.clone(), h.server.client());
    let pods = informers.all();
    let namespaces = informers.all();
    settle(&h.env).await;

    let mut everywhere = web_to_db();
    everywhere["spec"]["ingress"][0]["from"][0]["namespaceSelector"] = json!({});
    for policy in [web_to_db(), everywhere] {
        let policy = Arc::new(serde_json::from_value(policy).unwrap());
        let found = Interest::new(&[policy]).find(&pods, &namespaces);
        let names = found.iter().map(|pod| pod.metadata.name.as_deref());
        assert_eq!(Vec::from_iter(names), [Some("web")]);
    }
}
