//! Services on a server with a range of each IP family.

use super::test_fixture::{get, json_of, send, write};
use luthier_apiserver::{ApiServer, BuildError};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::sync::Arc;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const NETWORKING: &str = "/apis/networking.k8s.io/v1";
const V4: &str = "10.43.0.0/16";
const V6: &str = "fd43::/112";

async fn start(
    env: &Env,
    store: &Arc<MemoryStore>,
    ranges: &[&str],
) -> Result<ApiServer, BuildError> {
    let mut builder = ApiServer::builder(env.clone(), store.clone())
        .with_service_ranges(ranges[0].parse().unwrap(), 30000..=32767);
    if let Some(range) = ranges.get(1) {
        builder = builder.with_secondary_service_range(range.parse().unwrap());
    }
    builder.build().await
}

async fn server(ranges: &[&str]) -> Result<ApiServer, BuildError> {
    let env = Env::simulated(1);
    start(&env, &Arc::new(MemoryStore::new(&env)), ranges).await
}

fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    spec["selector"] = json!({"a": "b"});
    json!({"metadata": {"name": name}, "spec": spec})
}

/// Returns the families of the cluster IPs, such as `46`, after comparing them with `ipFamilies`.
fn families(service: &Value) -> String {
    let spec = &service["spec"];
    let ips = spec["clusterIPs"].as_array().unwrap();
    assert_eq!(spec["clusterIP"], ips[0]);
    let of = |ip: &Value| {
        if ip.as_str().unwrap().contains(':') {
            "6"
        } else {
            "4"
        }
    };
    let names: Vec<_> = ips.iter().map(|ip| format!("IPv{}", of(ip))).collect();
    assert_eq!(spec["ipFamilies"], json!(names));
    ips.iter().map(of).collect()
}

async fn allocated(api: &ApiServer) -> usize {
    let all = get(api, &format!("{NETWORKING}/ipaddresses")).await;
    all["items"].as_array().unwrap().len() - 1 // the Service `kubernetes`
}

#[tokio::test(start_paused = true)]
async fn service_gets_an_address_of_each_family_that_it_asks_for() {
    let (prefer, require) = ("PreferDualStack", "RequireDualStack");
    for (ranges, spec, expected) in [
        (&[V4, V6][..], json!({}), "4"),
        (&[V6, V4], json!({}), "6"),
        (&[V6], json!({"ipFamilyPolicy": prefer}), "6"),
        (&[V6], json!({"ipFamilyPolicy": require}), ""),
        (&[V4, V6], json!({"ipFamilies": ["IPv6"]}), "6"),
        (&[V4, V6], json!({"clusterIP": "fd43::9"}), "6"),
        (&[V4, V6], json!({"ipFamilyPolicy": prefer}), "46"),
        (
            &[V4, V6],
            json!({"ipFamilyPolicy": require, "ipFamilies": ["IPv6"]}),
            "64",
        ),
        (
            &[V4, V6],
            json!({"ipFamilyPolicy": require, "clusterIP": "fd43::9"}),
            "64",
        ),
        (&[V4, V6], json!({"ipFamilies": ["IPv4", "IPv6"]}), ""),
        (
            &[V4, V6],
            json!({"ipFamilyPolicy": require, "clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd44::9"]}),
            "",
        ),
    ] {
        let api = server(ranges).await.unwrap();
        let (line, body) = (format!("POST {SERVICES}"), service("a", spec).to_string());
        let headers = [("content-type", "application/json")];
        let response = send(&api, &line, &headers, body.clone()).await;
        match expected {
            "" => assert_eq!(response.status(), 422, "{body}"),
            _ => assert_eq!(families(&json_of(&response)), expected, "{body}"),
        }
        assert_eq!(allocated(&api).await, expected.len(), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn change_of_the_family_policy_allocates_and_releases_the_second_address() {
    let api = server(&[V4, V6]).await.unwrap();
    let first = write(&api, &format!("POST {SERVICES}"), service("a", json!({}))).await;
    for (policy, expected) in [
        ("RequireDualStack", "46"),
        ("SingleStack", "4"),
        ("PreferDualStack", "46"),
    ] {
        let patch = json!({"spec": {"ipFamilyPolicy": policy}});
        let changed = write(&api, &format!("PATCH {SERVICES}/a"), patch).await;
        assert_eq!(families(&changed), expected);
        assert_eq!(changed["spec"]["clusterIP"], first["spec"]["clusterIP"]);
        assert_eq!(allocated(&api).await, expected.len());
    }
    send(&api, &format!("DELETE {SERVICES}/a"), &[], "").await;
    assert_eq!(allocated(&api).await, 0);
}

#[tokio::test(start_paused = true)]
async fn added_range_is_published_and_leaves_existing_services_alone() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let api = start(&env, &store, &[V4]).await.unwrap();
    let prefers = service("a", json!({"ipFamilyPolicy": "PreferDualStack"}));
    write(&api, &format!("POST {SERVICES}"), prefers).await;
    api.stop();
    let api = start(&env, &store, &[V4, V6]).await.unwrap();
    let cidr = get(&api, &format!("{NETWORKING}/servicecidrs/kubernetes")).await;
    assert_eq!(cidr["spec"]["cidrs"], json!([V4, V6]));
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    let changed = write(&api, &format!("PATCH {SERVICES}/a"), label).await;
    assert_eq!(families(&changed), "4");
}

#[tokio::test(start_paused = true)]
async fn two_service_ranges_of_one_family_are_refused() {
    let error = server(&[V4, "10.44.0.0/16"]).await.unwrap_err();
    assert!(error.to_string().contains("10.44.0.0/16"), "{error}");
}
