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
        let line = format!("POST {SERVICES}");
        let body = service("a", spec).to_string();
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

#[tokio::test(start_paused = true)]
async fn unfinished_reservation_is_taken_over_by_its_service_or_else_deleted() {
    let api = server(&[V4]).await.unwrap();
    let reservations = [
        ("10.43.0.7", "retried", "ipallocator.k8s.io"),
        ("10.43.0.8", "lost", "ipallocator.k8s.io"),
        ("10.43.0.9", "foreign", "example.com"),
    ];
    for (ip, name, manager) in reservations {
        let metadata =
            json!({"name": ip, "labels": {"ipaddress.kubernetes.io/managed-by": manager}});
        let parent = json!({"resource": "services", "namespace": "default", "name": name});
        write(
            &api,
            &format!("POST {NETWORKING}/ipaddresses"),
            json!({"metadata": metadata, "spec": {"parentRef": parent}}),
        )
        .await;
    }
    for (name, code) in [("other", 422), ("retried", 201)] {
        let body = service(name, json!({"clusterIP": "10.43.0.7"})).to_string();
        assert_eq!(
            send(&api, &format!("POST {SERVICES}"), &[], body)
                .await
                .status(),
            code
        );
    }
    for (seconds, left) in [(59, 3), (62, 2), (600, 2)] {
        api.server()
            .env
            .sleep(std::time::Duration::from_secs(seconds))
            .await;
        assert_eq!(allocated(&api).await, left);
    }
    assert_eq!(
        get(&api, &format!("{NETWORKING}/ipaddresses/10.43.0.8")).await["code"],
        404
    );
}

#[tokio::test(start_paused = true)]
async fn racing_servers_store_one_service_and_leak_no_address() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let (a, b) = futures::join!(
        start(&env, &store, &[V4, V6]),
        start(&env, &store, &[V4, V6])
    );
    let (a, b, line) = (a.unwrap(), b.unwrap(), format!("POST {SERVICES}"));
    // The loser has reserved its addresses when it finds the node port taken.
    let body = |name, ip| {
        let mut body = service(
            name,
            json!({"type": "NodePort", "ipFamilyPolicy": "RequireDualStack", "clusterIP": format!("10.43.0.{ip}"), "clusterIPs": [format!("10.43.0.{ip}"), format!("fd43::{ip}")]}),
        );
        body["spec"]["ports"][0]["nodePort"] = 30001.into();
        body.to_string()
    };
    let (first, second) = futures::join!(
        send(&a, &line, &[], body("a", 7)),
        send(&b, &line, &[], body("b", 8))
    );
    let mut codes = [first.status(), second.status()];
    codes.sort();
    assert_eq!(codes, [201, 422]);
    assert_eq!(allocated(&a).await, 2);
}

async fn add_cidr(api: &ApiServer, name: &str, cidrs: &[&str]) {
    let metadata = json!({"name": name, "finalizers": ["example.com/held"]});
    let cidr = json!({"metadata": metadata, "spec": {"cidrs": cidrs}});
    write(api, &format!("POST {NETWORKING}/servicecidrs"), cidr).await;
}

/// Creates a Service, and returns its first cluster IP or else the error's message.
async fn allocate(api: &ApiServer, name: &str, spec: Value) -> String {
    let body = service(name, spec).to_string();
    let reply = json_of(&send(api, &format!("POST {SERVICES}"), &[], body).await);
    let address = reply["spec"]["clusterIP"].as_str();
    address.or(reply["message"].as_str()).unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn further_ranges_give_out_each_address_once_across_overlaps_and_servers() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let own = ["10.43.0.0/30"];
    let first = start(&env, &store, &own).await.unwrap();
    add_cidr(&first, "narrow", &["10.44.0.0/30"]).await;
    add_cidr(&first, "wide", &["10.44.0.0/29"]).await;
    let second = start(&env, &store, &own).await.unwrap();
    assert_eq!(allocate(&first, "own", json!({})).await, "10.43.0.2");

    let names = ["a", "b", "c", "d", "e", "f"].into_iter();
    let racing = names.zip([&first, &second].into_iter().cycle());
    let racing = racing.map(|(name, api)| allocate(api, name, json!({})));
    let mut addresses = futures::future::join_all(racing).await;

    addresses.sort();
    assert_eq!(
        addresses,
        [1, 2, 3, 4, 5, 6].map(|n| format!("10.44.0.{n}"))
    );
    let message = allocate(&second, "last", json!({})).await;
    assert!(message.contains("range is full"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn further_range_gives_out_requested_addresses_until_it_is_unready_or_deleted() {
    let api = server(&[V4, V6]).await.unwrap();
    add_cidr(&api, "more", &["10.44.0.0/24", "fd44::/112"]).await;
    add_cidr(&api, "unready", &["10.45.0.0/24"]).await;
    let line = format!("{NETWORKING}/servicecidrs/unready");
    let mut unready = get(&api, &line).await;
    unready["status"] = json!({"conditions": [{
        "type": "Ready", "status": "False", "reason": "Held", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]});
    write(&api, &format!("PUT {line}/status"), unready).await;
    let request = async |name, ip: &str| allocate(&api, name, json!({"clusterIP": ip})).await;

    assert_eq!(request("v4", "10.44.0.9").await, "10.44.0.9");
    assert_eq!(request("v6", "fd44::9").await, "fd44::9");
    for ip in ["10.44.0.0", "10.44.0.255", "10.45.0.9", "10.46.0.9"] {
        let message = request("refused", ip).await;
        assert!(
            message.ends_with("is 10.43.0.0/16, 10.44.0.0/24"),
            "{message}"
        );
    }

    write(
        &api,
        &format!("DELETE {NETWORKING}/servicecidrs/more"),
        json!({}),
    )
    .await;
    let message = request("late", "10.44.0.8").await;
    assert!(message.ends_with("is 10.43.0.0/16"), "{message}");
    let kept = get(&api, &format!("{SERVICES}/v4")).await;
    write(&api, &format!("PUT {SERVICES}/v4"), kept).await;
}

#[tokio::test(start_paused = true)]
async fn deleted_ipaddress_of_a_service_is_restored() {
    let api = server(&[V4]).await.unwrap();
    let address = allocate(&api, "web", json!({})).await;
    let path = format!("{NETWORKING}/ipaddresses/{address}");
    let before = get(&api, &path).await;

    write(&api, &format!("DELETE {path}"), json!({})).await;
    api.server()
        .env
        .sleep(std::time::Duration::from_secs(61))
        .await;

    let after = get(&api, &path).await;
    assert_eq!(after["spec"], before["spec"]);
    assert_eq!(after["metadata"]["labels"], before["metadata"]["labels"]);
}
