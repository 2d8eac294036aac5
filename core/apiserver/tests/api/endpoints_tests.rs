//! The endpoints of the Service `kubernetes`, and the default ServiceCIDR.

use super::test_fixture::*;
use luthier_apiserver::ApiServer;
use luthier_env::Env;
use luthier_store::{MemoryStore, Store};
use serde_json::json;
use std::{sync::Arc, time::Duration};

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

fn cluster() -> (Env, Arc<dyn Store>) {
    let env = Env::simulated(1);
    (env.clone(), Arc::new(MemoryStore::new(&env)))
}

async fn master((env, store): &(Env, Arc<dyn Store>), address: &str) -> ApiServer {
    let builder = ApiServer::builder(env.node(address, None), store.clone());
    let builder = builder.with_advertise_address(address.parse().unwrap());
    builder.build().await.unwrap()
}

/// Returns the published addresses, after checking that the slices and the Endpoints agree.
async fn published(api: &ApiServer) -> Vec<String> {
    settle(api).await;
    let list = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let (mut sliced, mut listed) = (Vec::new(), Vec::new());
    for slice in list(&get(api, SLICES).await["items"]) {
        assert_eq!(
            slice["metadata"]["labels"]["kubernetes.io/service-name"],
            "kubernetes"
        );
        for endpoint in list(&slice["endpoints"]) {
            assert_eq!(endpoint["conditions"]["ready"], true);
            sliced.push(format!(
                "{}:{}",
                endpoint["addresses"][0], slice["ports"][0]["port"]
            ));
        }
    }
    for subset in list(&get(api, ENDPOINTS).await["subsets"]) {
        for address in list(&subset["addresses"]) {
            listed.push(format!("{}:{}", address["ip"], subset["ports"][0]["port"]));
        }
    }
    assert_eq!(sliced, listed);
    listed
        .iter()
        .map(|address| address.replace('"', ""))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn address_is_published_while_its_server_lives_and_a_quiet_cluster_writes_nothing() {
    let cluster = cluster();
    let first = master(&cluster, "192.0.2.1:6443").await;
    let second = master(&cluster, "192.0.2.2:6443").await;
    let third = master(&cluster, "192.0.2.3:7443").await;
    let all = ["192.0.2.1:6443", "192.0.2.2:6443", "192.0.2.3:7443"];
    assert_eq!(published(&first).await, all);

    let revision = first.server().view().revision();
    cluster.0.sleep(Duration::from_secs(600)).await;
    assert_eq!(first.server().fresh().await.unwrap().revision(), revision);

    third.server().env.kill();
    cluster.0.sleep(Duration::from_secs(17)).await;
    assert_eq!(published(&first).await, all[..2]);

    first.withdraw().await;
    assert_eq!(published(&second).await, all[1..2]);
    cluster.0.sleep(Duration::from_secs(60)).await;
    assert_eq!(published(&second).await, all[1..2]);
}

#[tokio::test(start_paused = true)]
async fn server_that_outlived_its_lease_publishes_its_address_again() {
    let cluster = cluster();
    let first = master(&cluster, "192.0.2.1:6443").await;
    let second = master(&cluster, "192.0.2.2:6443").await;
    second.server().env.freeze();
    cluster.0.sleep(Duration::from_secs(30)).await;
    assert_eq!(published(&first).await, ["192.0.2.1:6443"]);
    second.server().env.thaw();
    cluster.0.sleep(Duration::from_secs(5)).await;
    assert_eq!(
        published(&first).await,
        ["192.0.2.1:6443", "192.0.2.2:6443"]
    );
}

#[tokio::test(start_paused = true)]
async fn server_that_moves_replaces_only_its_own_address() {
    let cluster = cluster();
    let first = master(&cluster, "192.0.2.1:6443").await;
    let second = master(&cluster, "192.0.2.2:6443").await;

    first.set_advertised_ip([192, 0, 2, 3].into());
    let moved = ["192.0.2.2:6443", "192.0.2.3:6443"];
    assert_eq!(published(&first).await, moved);
    cluster.0.sleep(Duration::from_secs(60)).await;
    assert_eq!(published(&second).await, moved);

    first.withdraw().await;
    assert_eq!(published(&second).await, moved[..1]);
}

#[tokio::test(start_paused = true)]
async fn deleted_service_and_endpoints_are_restored() {
    let api = master(&cluster(), "192.0.2.1:6443").await;
    let service = "/api/v1/namespaces/default/services/kubernetes";
    for path in [service, ENDPOINTS, &format!("{SLICES}/kubernetes")] {
        write(&api, &format!("DELETE {path}"), json!({})).await;
    }
    assert_eq!(published(&api).await, ["192.0.2.1:6443"]);
    assert_eq!(get(&api, service).await["spec"]["clusterIP"], "10.96.0.1");
}

#[tokio::test(start_paused = true)]
async fn deleted_service_cidr_is_restored() {
    let api = master(&cluster(), "192.0.2.1:6443").await;
    let path = "/apis/networking.k8s.io/v1/servicecidrs/kubernetes";
    let before = get(&api, path).await;
    write(&api, &format!("DELETE {path}"), json!({})).await;
    api.server().env.sleep(Duration::from_secs(3)).await;
    let after = get(&api, path).await;
    assert_eq!(after["spec"], before["spec"]);
    assert_ne!(after["metadata"]["uid"], before["metadata"]["uid"]);
}

#[tokio::test(start_paused = true)]
async fn loopback_address_is_accepted_from_the_server_alone_until_it_is_allowed() {
    let api = master(&cluster(), "127.0.0.1:6443").await;
    assert_eq!(published(&api).await, ["127.0.0.1:6443"]);
    let mut copy = get(&api, ENDPOINTS).await;
    copy["metadata"] = json!({"name": "other"});
    let line = "POST /api/v1/namespaces/default/endpoints";
    assert_eq!(send(&api, line, &[], copy.to_string()).await.status(), 422);

    api.set_loopback_endpoints(true);
    assert_eq!(send(&api, line, &[], copy.to_string()).await.status(), 201);
}

#[tokio::test(start_paused = true)]
async fn unspecified_advertise_address_is_rejected() {
    let (env, store) = cluster();
    let builder = ApiServer::builder(env, store).with_advertise_address(([0; 4], 6443).into());
    let error = builder.build().await.unwrap_err().to_string();
    assert!(
        error.starts_with("cannot advertise 0.0.0.0:6443"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn server_without_an_address_has_a_ready_service_cidr_and_no_endpoints() {
    let api = simulated().await;
    assert_eq!(get(&api, ENDPOINTS).await["code"], 404);
    let cidr = get(&api, "/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await;
    assert_eq!(cidr["spec"]["cidrs"], json!(["10.96.0.0/12"]));
    let ready = &cidr["status"]["conditions"][0];
    assert_eq!(
        (&ready["type"], &ready["status"]),
        (&json!("Ready"), &json!("True"))
    );
}
