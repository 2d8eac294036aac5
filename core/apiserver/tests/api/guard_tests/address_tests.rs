//! Tests of the addresses that Services and nodes may claim.

use super::*;
use luthier_apiserver::Access;
use luthier_env::Env;
use luthier_store::MemoryStore;
use std::sync::Arc;

#[tokio::test(start_paused = true)]
async fn denied_external_ips_can_be_kept_and_removed_but_not_added() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let builder = || ApiServer::builder(env.clone(), store.clone());
    let create = "POST /api/v1/namespaces/default/services";
    let patch = "PATCH /api/v1/namespaces/default/services/old";
    let service = |name: &str, addresses: &[&str]| {
        let spec = json!({"externalIPs": addresses, "ports": [{"port": 80}]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let both = ["192.0.2.1", "192.0.2.2"];
    let lenient = builder().build().await.unwrap();
    write(&lenient, create, service("old", &both)).await;

    let access = Access::default().without_service_external_ips();
    let api = builder().with_access(access).build().await.unwrap();

    expect(&api, ADMIN, create, service("new", &both), 403).await;
    expect(&api, ADMIN, create, service("new", &[]), 201).await;
    expect(&api, ADMIN, patch, service("old", &both[..1]), 200).await;
    expect(&api, ADMIN, patch, service("old", &both), 403).await;
}

#[tokio::test(start_paused = true)]
async fn node_chooses_only_a_free_part_of_the_clusters_pod_range() {
    let api = server().await;
    let maps = "/api/v1/namespaces/kube-public/configmaps";
    let settings = |range: &str| {
        let data = json!({"cluster-cidr": range});
        json!({"metadata": {"name": "luthier-settings"}, "data": data})
    };
    let node = |name: &str, range: &str| {
        let spec = json!({"podCIDRs": [range]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let create = "POST /api/v1/nodes";
    write(&api, &format!("POST {maps}"), settings("10.42.0.0/16")).await;
    write(&api, create, node("m", "10.42.0.0/24")).await;

    for range in ["192.0.0.0/2", "10.0.0.0/8", "10.42.0.0/25", "fd00::/64"] {
        expect(&api, NODE, create, node("n", range), 403).await;
    }
    expect(&api, NODE, create, node("n", "10.42.1.0/24"), 201).await;

    let change = format!("PATCH {maps}/luthier-settings");
    write(&api, &change, settings("10.50.0.0/16")).await;
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    expect(&api, NODE, "PATCH /api/v1/nodes/n", label, 200).await;
}
