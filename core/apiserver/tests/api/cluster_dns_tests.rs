//! The Service `kube-dns`, and its reserved addresses.

use super::test_fixture::{get, json_of, send, settle, write};
use luthier_apiserver::ApiServer;
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::sync::Arc;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const KUBE_DNS: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const V4: &str = "10.43.0.10";
const V6: &str = "fd43::a";

/// A store on which servers start one after another.
struct Cluster {
    env: Env,
    store: Arc<MemoryStore>,
}

impl Cluster {
    fn new() -> Self {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        Self { env, store }
    }

    async fn start(&self, dns: &[&str]) -> ApiServer {
        let builder = ApiServer::builder(self.env.clone(), self.store.clone())
            .with_service_ranges("10.43.0.0/28".parse().unwrap(), 30000..=32767)
            .with_secondary_service_range("fd43::/112".parse().unwrap())
            .with_cluster_dns(dns.iter().map(|ip| ip.parse().unwrap()));
        builder.build().await.unwrap()
    }
}

fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    json!({"metadata": {"name": name}, "spec": spec})
}

/// Sends a write that must fail, and returns the message.
async fn rejection(api: &ApiServer, line: &str, body: Value) -> String {
    let media = if line.starts_with("PATCH") {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let response = send(api, line, &[("content-type", media)], body.to_string()).await;
    assert!(!response.status().is_success(), "{line}: {body}");
    json_of(&response)["message"].to_string()
}

#[tokio::test(start_paused = true)]
async fn kube_dns_follows_the_settings_and_returns_after_a_deletion() {
    let cluster = Cluster::new();
    for dns in [&[V4][..], &[V4, V6], &[V6], &["192.0.2.53"]] {
        let api = cluster.start(dns).await;
        let first = get(&api, KUBE_DNS).await;
        assert_eq!(first["spec"]["clusterIPs"], json!(dns));

        send(&api, &format!("DELETE {KUBE_DNS}"), &[], "").await;
        settle(&api).await;

        let second = get(&api, KUBE_DNS).await;
        assert_eq!(second["spec"], first["spec"]);
        assert_ne!(second["metadata"]["uid"], first["metadata"]["uid"]);
    }
}

#[tokio::test(start_paused = true)]
async fn dns_address_is_rejected_in_every_field_of_another_service() {
    let api = Cluster::new().start(&[V4, V6]).await;
    let create = format!("POST {SERVICES}");
    let patch = format!("PATCH {SERVICES}/lb");
    let patch_status = format!("{patch}/status");
    let balancer = json!({"type": "LoadBalancer", "clusterIP": "10.43.0.5"});
    write(&api, &create, service("lb", balancer)).await;

    let dual = json!({"ipFamilyPolicy": "RequireDualStack", "clusterIPs": ["10.43.0.5", V6]});
    let mut writes = vec![(&patch, json!({"spec": dual}))];
    for ip in [V4, V6, "FD43:0::A"] {
        writes.push((&create, service("kube-dns", json!({"clusterIP": ip}))));
    }
    for ip in [V4, V6, "FD43:0::A", "10.43.0.010", "::ffff:10.43.0.10"] {
        let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
        writes.extend([
            (&create, service("new", json!({"externalIPs": [ip]}))),
            (&patch, json!({"spec": {"externalIPs": [ip]}})),
            (&patch, json!({"spec": {"loadBalancerIP": ip}})),
            (&patch_status, json!({"status": status})),
        ]);
    }

    for (line, body) in writes {
        let message = rejection(&api, line, body).await;
        assert!(message.contains("for the cluster DNS"), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn dns_address_without_an_ipaddress_is_not_allocated_from_a_full_range() {
    let api = Cluster::new().start(&[V4]).await;
    let create = format!("POST {SERVICES}");
    let delete = format!("DELETE /apis/networking.k8s.io/v1/ipaddresses/{V4}");
    assert!(send(&api, &delete, &[], "").await.status().is_success());

    for n in 0..12 {
        write(&api, &create, service(&format!("s{n}"), json!({}))).await;
    }

    let message = rejection(&api, &create, service("last", json!({}))).await;
    assert!(message.contains("range is full"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn service_stored_with_the_dns_address_stays_writable_but_gains_no_dns_port() {
    let cluster = Cluster::new();
    let old = service("old", json!({"clusterIP": V4}));
    write(&cluster.start(&[]).await, &format!("POST {SERVICES}"), old).await;

    let api = cluster.start(&[V4]).await;

    assert_eq!(get(&api, KUBE_DNS).await["spec"]["clusterIP"], V4);
    let patch = format!("PATCH {SERVICES}/old");
    write(&api, &patch, json!({"metadata": {"labels": {"a": "b"}}})).await;
    let message = rejection(&api, &patch, json!({"spec": {"ports": [{"port": 53}]}})).await;
    assert!(message.contains("for the cluster DNS"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn kube_dns_with_a_selector_is_left_to_the_proxies_and_never_replaced() {
    let cluster = Cluster::new();
    let api = cluster.start(&[V4]).await;
    assert!(get(&api, KUBE_DNS).await["metadata"]["labels"][PROXY_LABEL].is_string());

    let selector = json!({"spec": {"selector": {"k8s-app": "kube-dns"}}});
    let adopted = write(&api, &format!("PATCH {KUBE_DNS}"), selector).await;

    assert!(adopted["metadata"]["labels"][PROXY_LABEL].is_null());
    assert_eq!(get(&cluster.start(&[V6]).await, KUBE_DNS).await, adopted);
}
