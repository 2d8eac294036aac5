//! Runs the scenarios in `plugins.yaml`, each on a server of its own.

use super::*;

/// Returns whether `whole` has every field of `part`. A string may end in `*`.
pub(crate) fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (_, Value::Object(fields)) => fields
            .iter()
            .all(|(name, part)| contains(&whole[name], part)),
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len()
                && whole
                    .iter()
                    .zip(part)
                    .all(|(whole, part)| contains(whole, part))
        }
        (Value::String(whole), Value::String(part)) if part.ends_with('*') => {
            whole.starts_with(part.trim_end_matches('*'))
        }
        _ => whole == part,
    }
}

pub(crate) async fn run(api: &ApiServer, name: &str, steps: &Value) {
    for step in steps.as_array().unwrap() {
        let line = step["do"]
            .as_str()
            .unwrap()
            .replace('~', "/api/v1/namespaces/default");
        let (code, body) = ask(
            api,
            step["as"].as_str().unwrap_or(ADMIN),
            &line,
            &step["with"],
        )
        .await;
        let message = body["message"].as_str().unwrap_or_default();
        let is_right = step["fails"]
            .as_str()
            .map_or(code < 300, |part| code >= 400 && message.contains(part));
        assert!(
            is_right && step.get("has").is_none_or(|part| contains(&body, part)),
            "{name}: {step}: {body}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn admission_plugins_and_reviews_give_the_results_in_the_table() {
    let table = crate::auth_tests::yaml(include_str!("plugins.yaml"));
    for (name, steps) in table.as_object().unwrap() {
        run(&server().await, name, steps).await;
    }
}

#[tokio::test(start_paused = true)]
async fn default_toleration_seconds_are_configurable() {
    let builder = crate::auth_tests::builder().with_default_toleration_seconds(20, 30);
    let api = builder
        .with_optional_service_accounts(true)
        .build()
        .await
        .unwrap();
    let made = write(&api, &format!("POST {PODS}"), pod("p", json!({}))).await;
    let expected = json!([
        {"key": "node.kubernetes.io/not-ready", "tolerationSeconds": 20},
        {"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 30},
    ]);
    assert!(contains(&made["spec"]["tolerations"], &expected), "{made}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_cannot_exceed_a_quota() {
    let api = server().await;
    let line = format!("POST {PODS}");
    admission_tests::quota(&api, "q", json!({"hard": {"pods": "12"}})).await;
    let pods = Vec::from_iter((0..30).map(|index| pod(&format!("p{index}"), json!({}))));
    let results =
        futures::future::join_all(pods.iter().map(|pod| ask(&api, ADMIN, &line, pod))).await;
    let count = |code| results.iter().filter(|result| result.0 == code).count();
    assert_eq!((count(201), count(403)), (12, 18));
}

#[tokio::test(start_paused = true)]
async fn claim_gets_the_newest_default_class_and_is_protected() {
    let api = server().await;
    for name in ["a", "b"] {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        let class =
            json!({"metadata": {"name": name, "annotations": annotations}, "provisioner": "p"});
        write(&api, "POST /apis/storage.k8s.io/v1/storageclasses", class).await;
        api.server()
            .env
            .sleep(std::time::Duration::from_secs(1))
            .await;
    }
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": 1}}});
    let line = "POST /api/v1/namespaces/default/persistentvolumeclaims";
    let claim = write(&api, line, json!({"metadata": {"name": "c"}, "spec": spec})).await;
    assert_eq!(claim["spec"]["storageClassName"], "b");
    assert_eq!(
        claim["metadata"]["finalizers"][0],
        "kubernetes.io/pvc-protection"
    );
}
