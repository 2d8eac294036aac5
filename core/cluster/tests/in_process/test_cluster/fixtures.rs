//! Objects and accessors that several tests use.

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{AttachParams, ObjectMeta};
use luthier::testing::{Result, TestCluster};
use serde::Serialize;
use serde_json::{Value, json};
use std::{fmt::Debug, time::Duration};
use tokio::io::AsyncReadExt;

/// The limit of a wait in real time. Only a hang reaches it.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a pod with one container. `spec` is merged into its spec, field by field.
pub(crate) fn pod(name: &str, image: &str, spec: Value) -> Pod {
    let mut pod = json!({
        "metadata": { "name": name, "labels": { "app": name } },
        "spec": { "containers": [{ "name": "main", "image": image }] },
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    serde_json::from_value(pod).expect("the pod should be valid")
}

pub(crate) fn config_map(name: &str, value: impl ToString) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.into()),
            ..ObjectMeta::default()
        },
        data: Some([("key".into(), value.to_string())].into()),
        ..ConfigMap::default()
    }
}

/// Returns the value at a JSON pointer, or null.
pub(crate) fn at(object: &impl Serialize, pointer: &str) -> Value {
    let value = json!(object);
    value.pointer(pointer).cloned().unwrap_or_default()
}

pub(crate) fn has<K: Serialize>(pointer: &str, value: impl Into<Value>) -> impl Fn(&K) -> bool {
    let value = value.into();
    move |object| at(object, pointer) == value
}

pub(crate) fn waits_for(reason: &'static str) -> impl Fn(&Pod) -> bool {
    has("/status/containerStatuses/0/state/waiting/reason", reason)
}

/// Runs a command in a pod, and returns its standard output.
pub(crate) async fn exec(c: &TestCluster, pod: &str, command: &[&str]) -> Result<String> {
    let (pods, params) = (c.api::<Pod>(), AttachParams::default());
    let mut session = pods.exec(pod, command.to_vec(), &params).await?;
    let (mut stdout, mut text) = (session.stdout().ok_or("no stdout")?, String::new());
    stdout.read_to_string(&mut text).await?;
    Ok(text)
}

#[track_caller]
pub(crate) fn assert_fails<T: Debug, E: ToString + Debug>(result: Result<T, E>, parts: &[&str]) {
    let text = result.expect_err("the call should fail").to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

/// Searches far enough for each kind of disturbance that applies to take effect, or in a full run
/// to the end. The search must find nothing.
pub(crate) fn search_each_kind(
    explorer: luthier::testing::Explorer,
) -> luthier::testing::Exploration {
    let report = explorer
        .with_max_runs(luthier_lab::few_or_all(24, 2000))
        .run();
    let mut kinds = report
        .coverage()
        .iter()
        .filter(|it| it.runs + it.left_out > 0);
    assert!(kinds.all(|it| it.effective > 0), "{report}");
    report
}
