//! Tests of the annotations and objects that need a right beyond that to write them.

use super::*;

const MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";

fn annotated(key: &str, value: Value) -> Value {
    json!({"metadata": {"annotations": {key: value}}})
}

async fn expect_reserved(api: &ApiServer, line: &str, body: Value, right: &str) {
    let status = expect(api, "add-on", line, body, 403).await;
    let message = status["message"].as_str().unwrap();
    let expected = format!("needs the right to {right}");
    assert!(message.contains(&expected), "{message}");
}

#[tokio::test(start_paused = true)]
async fn writer_of_nodes_cannot_set_a_volume_task_or_the_agent() {
    let api = server().await;
    let patch = "PATCH /api/v1/nodes/n";
    write(
        &api,
        "POST /api/v1/nodes",
        json!({"metadata": {"name": "n"}}),
    )
    .await;
    for resource in ["nodes", "nodes/status"] {
        grant(&api, "add-on", "", rule(&["patch"], resource)).await;
    }

    for (key, resource) in [
        ("local-path.luthier.dev/v", "persistentvolumes"),
        ("luthier/agent", "nodes"),
    ] {
        let right = format!("create {resource}");
        let forged = annotated(key, json!("forged"));
        expect_reserved(&api, patch, forged.clone(), &right).await;
        expect(&api, NODE, patch, annotated(key, json!("own")), 200).await;
        expect_reserved(&api, &format!("{patch}/status"), forged.clone(), &right).await;

        let headers = [
            ("content-type", "application/merge-patch+json"),
            ("impersonate-user", "add-on"),
        ];
        let escaped = forged.to_string().replace('/', "\\u002f");
        assert_eq!(
            send(&api, patch, &headers, escaped).await.status().as_u16(),
            403
        );

        expect(&api, "add-on", patch, annotated("other", json!(key)), 200).await;
        expect(&api, "add-on", patch, annotated(key, Value::Null), 200).await;
        grant(&api, "add-on", "", rule(&["create"], resource)).await;
        expect(&api, "add-on", patch, forged, 200).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writer_of_config_maps_cannot_change_the_member_list() {
    let api = server().await;
    let create = format!("POST {MAPS}");
    let patch = format!("PATCH {MAPS}/master-a7");
    let delete = format!("DELETE {MAPS}/master-a7");
    let member = |name| json!({"metadata": {"name": name, "labels": {"luthier.dev/master": ""}}});
    write(&api, &create, member("master-a7")).await;
    grant(&api, "add-on", "", rule(&["*"], "configmaps")).await;

    let delete_all = format!("DELETE {MAPS}?labelSelector=luthier.dev/master");
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "absent", "uid": "1"});
    for (line, body) in [
        (&create, member("master-b8")),
        (&create, json!({"metadata": {"name": "master-1"}})),
        (&patch, annotated("luthier.dev/promote", json!(""))),
        (
            &patch,
            annotated("luthier.dev/new-address", json!("192.0.2.1:1")),
        ),
        (&patch, json!({"metadata": {"labels": null}})),
        (&patch, json!({"metadata": {"ownerReferences": [owner]}})),
        (&delete, Value::Null),
        (&delete_all, Value::Null),
    ] {
        expect_reserved(&api, line, body, "update servers").await;
    }

    let unrelated = json!({"metadata": {"name": "master-db"}});
    expect(&api, "add-on", &create, unrelated, 201).await;
    grant(&api, "add-on", "", rule(&["update"], "servers")).await;
    expect(&api, "add-on", &delete, Value::Null, 200).await;
}

#[tokio::test(start_paused = true)]
async fn writer_of_slices_cannot_list_api_servers() {
    let api = server().await;
    let create = "POST /apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let slice = |name| json!({"metadata": {"name": name}, "addressType": "IPv4"});
    grant(&api, "add-on", "default", rule(&["*"], "endpointslices")).await;

    expect_reserved(&api, create, slice("kubernetes"), "update servers").await;
    expect(&api, "add-on", create, slice("other"), 201).await;
}

#[tokio::test(start_paused = true)]
async fn node_reads_its_own_local_volumes_and_no_others() {
    let api = server().await;
    let volumes = "/api/v1/persistentvolumes";
    for (name, provisioner, node, code) in [
        ("own", "rancher.io/local-path", "n", 200),
        ("elsewhere", "rancher.io/local-path", "m", 403),
        ("foreign", "example.com/other", "n", 403),
    ] {
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": provisioner,
            "local.path.provisioner/selected-node": node,
        });
        let on_node = json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]});
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": 1}, "local": {"path": "/v"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        });
        let volume = json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec});
        write(&api, &format!("POST {volumes}"), volume).await;

        expect(
            &api,
            NODE,
            &format!("GET {volumes}/{name}"),
            Value::Null,
            code,
        )
        .await;
        expect(
            &api,
            NODE,
            &format!("DELETE {volumes}/{name}"),
            Value::Null,
            403,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn writer_of_config_maps_can_neither_revoke_a_node_nor_undo_that() {
    let api = server().await;
    let maps = "/api/v1/namespaces/kube-system/configmaps";
    let record = json!({"metadata": {"name": "luthier-revoked.n"}});
    grant(&api, "add-on", "", rule(&["*"], "configmaps")).await;

    expect(&api, "add-on", &format!("POST {maps}"), record.clone(), 403).await;
    expect(&api, ADMIN, &format!("POST {maps}"), record, 201).await;
    let delete = format!("DELETE {maps}/luthier-revoked.n");
    expect(&api, "add-on", &delete, Value::Null, 403).await;
}
