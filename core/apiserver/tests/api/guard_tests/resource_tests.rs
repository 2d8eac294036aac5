//! The defaults and validation that quotas and priorities depend on.

use super::*;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

fn cpu(list: &str, amount: &str) -> Value {
    json!({list: {"cpu": amount}})
}

#[tokio::test(start_paused = true)]
async fn pod_level_resources_cannot_hide_usage_from_a_quota() {
    let api = server().await;
    admission_tests::quota(&api, "q", json!({"hard": {"requests.cpu": "2"}})).await;
    let sized =
        |name: &str, resources: Value| json!({"name": name, "image": "i", "resources": resources});
    let small = || sized("c", cpu("requests", "1"));
    let mut sidecar = sized("s", cpu("requests", "2"));
    sidecar["restartPolicy"] = "Always".into();
    let limited = sized(
        "c",
        json!({"requests": {"cpu": "1"}, "limits": {"cpu": "3"}}),
    );
    let line = format!("POST {PODS}?dryRun=All");
    for (resources, containers, init, code) in [
        (cpu("limits", "50"), sized("c", json!({})), json!([]), 403),
        (cpu("limits", "2"), limited, json!([]), 422),
        (cpu("requests", "2"), small(), json!([sidecar]), 422),
        (
            cpu("requests", "2"),
            small(),
            json!([sized("i", cpu("requests", "3"))]),
            422,
        ),
        (
            cpu("requests", "2"),
            small(),
            json!([sized("i", cpu("requests", "2"))]),
            201,
        ),
    ] {
        let spec =
            json!({"resources": resources, "containers": [containers], "initContainers": init});
        expect(&api, ADMIN, &line, pod("p", spec), code).await;
    }
    let limits = json!({"limits": {"cpu": "50", "memory": "1Gi"}});
    let spec = json!({"resources": limits, "containers": [small()]});
    let created = write(&api, &line, pod("p", spec)).await;
    let requests = &created["spec"]["resources"]["requests"];
    assert_eq!(*requests, json!({"cpu": "1", "memory": "1Gi"}));
}

fn claim(name: &str) -> Value {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test(start_paused = true)]
async fn claim_cannot_change_its_class_through_the_annotation() {
    let api = server().await;
    let noted =
        |class: Value| json!({"annotations": {"volume.beta.kubernetes.io/storage-class": class}});
    let (mut by_field, mut by_note) = (claim("field"), claim("note"));
    by_field["spec"]["storageClassName"] = "a".into();
    by_note["metadata"] = noted("a".into());
    by_note["metadata"]["name"] = "note".into();
    for claim in [by_field, by_note] {
        write(&api, &format!("POST {CLAIMS}"), claim).await;
    }
    for (name, patch, code) in [
        ("field", json!({"metadata": noted("b".into())}), 422),
        ("note", json!({"metadata": noted("b".into())}), 422),
        ("note", json!({"metadata": noted(Value::Null)}), 422),
        ("note", json!({"spec": {"storageClassName": "b"}}), 422),
        (
            "note",
            json!({"metadata": noted(Value::Null), "spec": {"storageClassName": "a"}}),
            200,
        ),
    ] {
        expect(&api, ADMIN, &format!("PATCH {CLAIMS}/{name}"), patch, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn data_source_in_another_namespace_is_dropped_from_a_claim() {
    let (api, mut claim) = (server().await, claim("c"));
    claim["spec"]["dataSourceRef"] =
        json!({"kind": "PersistentVolumeClaim", "name": "a", "namespace": "other"});
    let created = write(&api, &format!("POST {CLAIMS}"), claim).await;
    assert_eq!(created["spec"]["dataSourceRef"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn system_priority_classes_cannot_be_deleted() {
    let api = server().await;
    for name in ["system-node-critical", "system-cluster-critical"] {
        let line = format!("DELETE /apis/scheduling.k8s.io/v1/priorityclasses/{name}");
        expect(&api, ADMIN, &line, Value::Null, 403).await;
    }
}

#[tokio::test(start_paused = true)]
async fn ipc_sysctl_in_either_spelling_is_rejected_with_host_ipc() {
    let api = server().await;
    for name in ["kernel.shmmax", "kernel/shmmax", "fs/mqueue/msg_max"] {
        let context = json!({"sysctls": [{"name": name, "value": "1"}]});
        let pod = pod("p", json!({"hostIPC": true, "securityContext": context}));
        expect(&api, ADMIN, &format!("POST {PODS}"), pod, 422).await;
    }
}
