//! Server-side apply of `null`, of empty lists, and across versions.

use super::test_fixture::*;
use serde_json::{Value, json};

async fn apply(
    api: &luthier_apiserver::ApiServer,
    path: &str,
    manager: &str,
    object: Value,
) -> (u16, Value) {
    let line = format!("PATCH {path}?fieldManager={manager}");
    let media = [("content-type", "application/apply-patch+yaml")];
    let response = send(api, &line, &media, object.to_string()).await;
    (response.status().as_u16(), json_of(&response))
}

/// The expected values are those of kube-apiserver 1.34.
#[tokio::test(start_paused = true)]
async fn applied_null_keeps_the_parts_that_others_own_and_removes_its_own() {
    let api = simulated().await;
    for (field, value) in [
        ("annotations", json!({"a": "1"})),
        ("finalizers", json!(["a/b"])),
    ] {
        for (owner, left) in [("other", &value), ("chart", &Value::Null)] {
            let name = format!("{field}-{owner}");
            let path = format!("{MAPS}/{name}");
            let map = |value: &Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, field: value}});
            apply(&api, &path, owner, map(&value)).await;
            let (code, object) = apply(&api, &path, "chart", map(&Value::Null)).await;
            assert_eq!((code, &object["metadata"][field]), (200, left), "{name}");
        }
    }
}

/// The expected values are those of kube-apiserver 1.34.
#[tokio::test(start_paused = true)]
async fn applied_null_in_a_custom_resource_follows_its_schema() {
    let api = simulated().await;
    let text = json!({"type": "string"});
    let properties = json!({
        "text": text,
        "defaulted": {"type": "string", "default": "x"},
        "nullable": {"type": "string", "nullable": true},
        "map": {"type": "object", "additionalProperties": text},
        "atomic": {"type": "array", "items": text},
        "set": {"type": "array", "items": text, "x-kubernetes-list-type": "set"},
        "any": anything(),
    });
    let spec = json!({"type": "object", "properties": properties});
    define(
        &api,
        json!({"type": "object", "properties": {"spec": spec, "status": anything()}}),
    )
    .await;
    for (field, value, code_alone, code_shared) in [
        ("text", json!("1"), 422, 409),
        ("defaulted", json!("1"), 201, 409),
        ("nullable", json!("1"), 201, 409),
        ("map", json!({"a": "1"}), 422, 200),
        ("atomic", json!(["a"]), 422, 409),
        ("set", json!(["a"]), 422, 200),
        ("any", json!({"a": {"b": 1}}), 422, 200),
    ] {
        let object = |name: &str, value: &Value| {
            let mut object = foo(name);
            (object["spec"], object["status"]) = (json!({field: value}), Value::Null);
            object
        };
        let (alone, shared) = (format!("{field}-alone"), format!("{field}-shared"));
        let path = format!("{FOOS}/{alone}");
        let (code, status) = apply(&api, &path, "chart", object(&alone, &Value::Null)).await;
        assert_eq!(code, code_alone, "{status}");
        let path = format!("{FOOS}/{shared}");
        apply(&api, &path, "other", object(&shared, &value)).await;
        let (code, status) = apply(&api, &path, "chart", object(&shared, &Value::Null)).await;
        assert_eq!(code, code_shared, "{status}");
        assert_eq!(get(&api, &path).await["spec"][field], value);
    }
}

#[tokio::test(start_paused = true)]
async fn applied_empty_set_is_not_pruned() {
    let api = simulated().await;
    let set =
        json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"});
    let spec = json!({"type": "object", "properties": {"set": set, "text": {"type": "string"}}});
    define(
        &api,
        json!({"type": "object", "properties": {"spec": spec}}),
    )
    .await;
    let mut object = foo("a");
    object["spec"] = json!({"set": [], "text": "1"});
    // The state that kubectl leaves when it migrates from client-side apply.
    let mut migrated = object.clone();
    migrated["metadata"]["managedFields"] = json!([{
        "manager": "kubectl", "operation": "Apply", "apiVersion": "example.com/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:set": {}, "f:text": {}}},
    }]);
    let path = format!("{FOOS}/a");
    apply(&api, &path, "kubectl", object.clone()).await;
    write(&api, &format!("PATCH {path}"), migrated).await;
    let (_, applied) = apply(&api, &path, "kubectl", object.clone()).await;
    assert_eq!(applied["spec"], object["spec"]);
}

#[tokio::test(start_paused = true)]
async fn field_that_is_owned_under_another_name_in_another_version_conflicts() {
    let api = simulated().await;
    let target = json!({"type": "Utilization", "averageUtilization": 60});
    let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    for (version, field, value, code) in [
        ("v1", "targetCPUUtilizationPercentage", json!(50), 201),
        ("v2", "metrics", metrics, 409),
    ] {
        let version = format!("autoscaling/{version}");
        let path = format!("/apis/{version}/namespaces/default/horizontalpodautoscalers/h");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let object = json!({
            "apiVersion": version, "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
            "spec": {"maxReplicas": 3, "scaleTargetRef": target, field: value},
        });
        let (found, response) = apply(&api, &path, field, object).await;
        assert_eq!(found, code, "{response}");
    }
}

/// The expected values for the Deployment are those of kube-apiserver 1.34.
#[tokio::test(start_paused = true)]
async fn applied_scale_is_checked_after_the_merge() {
    let api = simulated().await;
    let mut foos = definition(anything());
    foos["spec"]["versions"][0]["subresources"]["scale"] =
        json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    write(&api, &format!("POST {DEFINITIONS}"), foos).await;
    settle(&api).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    let pod = json!({"containers": [{"name": "a", "image": "a"}]});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod});
    let spec =
        json!({"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    let deployment = json!({"metadata": {"name": "a"}, "spec": spec});
    write(&api, &format!("POST {deployments}"), deployment).await;

    for (parent, given, code, replicas) in [
        (deployments, r#"{}"#, 200, Some(3)),
        (deployments, r#"{"spec":{"replicas":2}}"#, 200, Some(2)),
        (deployments, r#"{"metadata":{"name":""}}"#, 400, Some(2)),
        (deployments, r#"{"metadata":{"name":null}}"#, 400, Some(2)),
        (deployments, r#"{"metadata":{"name":"b"}}"#, 400, Some(2)),
        (
            deployments,
            r#"{"metadata":{"namespace":"b"}}"#,
            400,
            Some(2),
        ),
        (deployments, r#"{"metadata":{"uid":"b"}}"#, 409, Some(2)),
        (
            deployments,
            r#"{"metadata":{"labels":{"a b":""}}}"#,
            422,
            Some(2),
        ),
        (deployments, r#"{"spec":{"replicas":null}}"#, 200, Some(0)),
        (deployments, r#"{"spec":{"replicas":1}}"#, 200, Some(1)),
        (deployments, r#"{}"#, 200, Some(0)),
        (FOOS, r#"{}"#, 400, None),
        (FOOS, r#"{"spec":{"replicas":2}}"#, 200, Some(2)),
        (FOOS, r#"{}"#, 200, Some(0)),
    ] {
        let mut scale: Value = given.parse().unwrap();
        scale["apiVersion"] = "autoscaling/v1".into();
        scale["kind"] = "Scale".into();
        let reply = apply(&api, &format!("{parent}/a/scale"), "op&force=true", scale).await;

        assert_eq!(reply.0, code, "{parent} {given}: {}", reply.1);
        let stored = get(&api, &format!("{parent}/a")).await;
        let stored = stored["spec"]["replicas"].as_i64();
        assert_eq!(stored, replicas, "{parent} {given}");
    }
}
