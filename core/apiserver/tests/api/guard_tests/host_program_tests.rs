//! The hostPath volume and the warning of pods with a `host:` image.

use super::*;
use crate::policy_tests::install;
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use std::sync::Arc;

const PROGRAM: &str = "host:/bin/sh";

fn programs() -> Value {
    json!([{"name": "h", "image": PROGRAM}])
}

fn host_pod() -> Value {
    let spec = json!({
        "containers": programs(), "serviceAccountName": "default", "priority": 0,
        "preemptionPolicy": "PreemptLowerPriority", "automountServiceAccountToken": false,
    });
    let mut pod = pod("p", spec);
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod
}

fn root_volume(name: &str) -> Value {
    json!({"name": name, "hostPath": {"path": "/", "type": "Directory"}})
}

async fn install_for_new_pods(api: &ApiServer, mut policy: Value) {
    policy["matchConstraints"] = json!({"resourceRules": [
        {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]},
    ]});
    install(api, &policy, &Value::Null).await;
}

async fn server_without_host_paths() -> ApiServer {
    let api = server().await;
    let expression = "object.spec.?volumes.orValue([]).all(v, !has(v.hostPath))";
    let validation = json!({"expression": expression, "message": "no host paths"});
    install_for_new_pods(&api, json!({"validations": [validation]})).await;
    api
}

async fn expect_denial(api: &ApiServer, line: &str, pod: Value) {
    let status = expect(api, ADMIN, line, pod, 422).await;
    assert!(status.to_string().contains("no host paths"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn policy_against_host_paths_rejects_every_pod_with_a_host_program() {
    let api = server_without_host_paths().await;
    let decoy = json!([{"name": "luthier-host", "emptyDir": {}}]);
    let mut mirror = pod("p", json!({"containers": programs(), "nodeName": "n"}));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "a"});
    for pod in [
        host_pod(),
        pod("p", json!({"initContainers": programs()})),
        pod("p", json!({"containers": programs(), "volumes": decoy})),
        mirror,
    ] {
        expect_denial(&api, &format!("POST {PODS}"), pod).await;
    }
    let apply = format!("PATCH {PODS}/p?fieldManager=m");
    expect_denial(&api, &apply, host_pod()).await;
}

#[tokio::test(start_paused = true)]
async fn mutation_that_sets_the_image_and_strips_volumes_does_not_hide_the_program() {
    let api = server_without_host_paths().await;
    let expression = format!(
        "[JSONPatch{{op: 'add', path: '/spec/containers/0/image', value: '{PROGRAM}'}}, \
          JSONPatch{{op: 'add', path: '/spec/volumes', value: []}}]"
    );
    let mutation = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let policy = json!({"mutations": [mutation], "reinvocationPolicy": "IfNeeded"});
    install_for_new_pods(&api, policy).await;

    let plain = pod("p", json!({"automountServiceAccountToken": false}));
    expect_denial(&api, &format!("POST {PODS}"), plain).await;
}

#[tokio::test(start_paused = true)]
async fn update_adds_a_host_program_only_to_a_pod_with_the_volume() {
    for (image, code) in [("i", 403), ("host:/bin/true", 200)] {
        let api = server().await;
        let mut first = host_pod();
        first["spec"]["containers"][0]["image"] = image.into();
        write(&api, &format!("POST {PODS}"), first).await;

        expect(&api, ADMIN, &format!("PUT {PODS}/p"), host_pod(), code).await;
        let debug = json!({"spec": {"ephemeralContainers": [{"name": "e", "image": PROGRAM}]}});
        let line = format!("PATCH {PODS}/p/ephemeralcontainers");
        expect(&api, ADMIN, &line, debug, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn manifest_of_a_host_pod_can_be_applied_and_replaced_again() {
    let api = server().await;
    let own = json!({"name": "luthier-host", "emptyDir": {}});
    let mut manifest = host_pod();
    manifest["spec"]["volumes"] = json!([own]);
    for (method, query, code) in [
        ("PATCH", "?fieldManager=m", 201),
        ("PATCH", "?fieldManager=m", 200),
        ("PATCH", "", 200),
        ("PUT", "", 200),
    ] {
        let line = format!("{method} {PODS}/p{query}");
        let stored = expect(&api, ADMIN, &line, manifest.clone(), code).await;
        assert_eq!(
            stored["spec"]["volumes"],
            json!([own, root_volume("luthier-host-2")])
        );
        assert_eq!(stored["metadata"]["generation"], 1, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_pod_or_template_with_a_host_program_gets_a_warning() {
    let api = server().await;
    let template = json!({"spec": {"containers": programs(), "restartPolicy": "Never"}});
    let job = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
    for (path, object) in [
        (PODS, host_pod()),
        ("/apis/batch/v1/namespaces/default/jobs", job),
    ] {
        let headers = [("content-type", "application/json")];
        let response = send(&api, &format!("POST {path}"), &headers, object.to_string()).await;

        let warning = response.headers()["warning"].to_str().unwrap();
        assert!(warning.contains("runs a host: program"), "{warning}");
        assert!(json_of(&response)["spec"]["template"]["spec"]["volumes"].is_null());
    }
}

#[tokio::test(start_paused = true)]
async fn host_pod_of_an_earlier_release_is_updated_without_the_volume() {
    let mut stored = write(
        &server().await,
        &format!("POST {PODS}?dryRun=All"),
        host_pod(),
    )
    .await;
    stored["spec"].as_object_mut().unwrap().remove("volumes");
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store.clone())
        .build()
        .await
        .unwrap();
    let key = "/registry/core/pods/default/p".to_owned();
    store.put(key, stored.to_string()).await.unwrap();

    stored["spec"]["containers"][0]["image"] = "host:/bin/true".into();
    let updated = write(&api, &format!("PUT {PODS}/p"), stored).await;
    assert!(updated["spec"]["volumes"].is_null());
}
