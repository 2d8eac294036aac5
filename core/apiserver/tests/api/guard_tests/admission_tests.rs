//! Pod Security, quotas, and the permissions that admission asks for.

use super::*;

const OWN: &str = "/api/v1/namespaces/default";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";

/// Creates a quota in `default`, with the status that its controller would write.
pub(super) async fn quota(api: &ApiServer, name: &str, spec: Value) {
    let used = Value::from_iter(
        spec["hard"]
            .as_object()
            .unwrap()
            .keys()
            .map(|name| (name, "0")),
    );
    let status = json!({"status": {"hard": spec["hard"], "used": used}});
    let quota = json!({"metadata": {"name": name}, "spec": spec});
    write(api, &format!("POST {OWN}/resourcequotas"), quota).await;
    write(
        api,
        &format!("PATCH {OWN}/resourcequotas/{name}/status"),
        status,
    )
    .await;
}

fn claim(name: &str, request: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}})
}

#[tokio::test(start_paused = true)]
async fn pod_security_rejects_host_programs_and_warns_of_templates() {
    let host = json!([{"name": "c", "image": "host:/bin/sh"}]);
    for (level, version) in [
        ("baseline", "v1.0"),
        ("baseline", "latest"),
        ("restricted", "latest"),
    ] {
        let api = server().await;
        write(&api, &format!("POST {PODS}"), pod("old", json!({}))).await;
        let key = "pod-security.kubernetes.io/enforce";
        let labels = json!({key: level, format!("{key}-version"): version});
        write(
            &api,
            &format!("PATCH {OWN}"),
            json!({"metadata": {"labels": labels}}),
        )
        .await;
        let create = format!("POST {PODS}");
        let other = json!([{"name": "d", "image": "i"}]);
        for (line, body) in [
            (&create, pod("a", json!({"containers": host}))),
            (
                &create,
                pod("b", json!({"containers": other, "initContainers": host})),
            ),
            (&format!("PATCH {PODS}/old"), {
                let mut old = get(&api, &format!("{PODS}/old")).await;
                old["spec"]["containers"][0]["image"] = "host:/bin/sh".into();
                old
            }),
        ] {
            let status = expect(&api, ADMIN, line, body, 403).await;
            assert!(
                status["message"]
                    .as_str()
                    .unwrap()
                    .contains("host programs"),
                "{status}"
            );
        }
        let template =
            json!({"metadata": {"name": "t"}, "template": {"spec": {"containers": host}}});
        let line = format!("POST {OWN}/podtemplates");
        let json = [("content-type", "application/json")];
        let response = send(&api, &line, &json, template.to_string()).await;
        assert_eq!(response.status(), 201);
        assert!(
            response.headers()["warning"]
                .to_str()
                .unwrap()
                .contains("host programs")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn quota_counts_devices_classes_and_changes_of_scope() {
    let api = server().await;
    let hard = json!({
        "gpu.deviceclass.resource.k8s.io/devices": "1",
        "fast.storageclass.storage.k8s.io/persistentvolumeclaims": "0",
    });
    quota(&api, "a", json!({"hard": hard})).await;
    quota(
        &api,
        "b",
        json!({"hard": {"pods": "0"}, "scopes": ["Terminating"]}),
    )
    .await;
    let gpus = |count| json!({"name": "r", "exactly": {"deviceClassName": "gpu", "count": count}});
    let all = json!({"name": "a", "deviceClassName": "gpu", "allocationMode": "All"});
    let create = format!("POST {CLAIMS}");
    expect(&api, ADMIN, &create, claim("a", gpus(8)), 403).await;
    expect(
        &api,
        ADMIN,
        &create,
        claim("a", json!({"name": "r", "firstAvailable": [all]})),
        403,
    )
    .await;
    expect(&api, ADMIN, &create, claim("a", gpus(1)), 201).await;

    let volume = json!({
        "metadata": {"name": "v", "annotations": {"volume.beta.kubernetes.io/storage-class": "fast"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}},
    });
    expect(
        &api,
        ADMIN,
        &format!("POST {OWN}/persistentvolumeclaims"),
        volume,
        403,
    )
    .await;

    write(&api, &format!("POST {PODS}"), pod("p", json!({}))).await;
    let deadline = json!({"spec": {"activeDeadlineSeconds": 5}});
    expect(&api, ADMIN, &format!("PATCH {PODS}/p"), deadline, 403).await;
}

#[tokio::test(start_paused = true)]
async fn request_that_one_quota_rejects_is_charged_to_none() {
    let api = server().await;
    quota(&api, "a", json!({"hard": {"pods": "5"}})).await;
    quota(&api, "b", json!({"hard": {"requests.cpu": "1"}})).await;
    // Empty pod-level resources do not count as a request.
    expect(
        &api,
        ADMIN,
        &format!("POST {PODS}"),
        pod("p", json!({"resources": {}})),
        403,
    )
    .await;
    let first = get(&api, &format!("{OWN}/resourcequotas/a")).await;
    assert_eq!(first["status"]["used"]["pods"], "0");
}

#[tokio::test(start_paused = true)]
async fn gated_pod_can_only_narrow_its_choice_of_nodes() {
    let api = server().await;
    let requires = |keys: &[&str]| {
        let all: Vec<_> = keys
            .iter()
            .map(|key| json!({"key": key, "operator": "Exists"}))
            .collect();
        let terms = json!({"nodeSelectorTerms": [{"matchExpressions": all}]});
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}})
    };
    let gates = json!([{"name": "g"}]);
    let spec =
        json!({"schedulingGates": gates, "nodeSelector": {"a": "b"}, "affinity": requires(&["a"])});
    write(&api, &format!("POST {PODS}"), pod("p", spec)).await;
    let near = json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "k"}]});
    for (spec, code) in [
        (json!({"nodeSelector": {"a": "c"}}), 422),
        (json!({"nodeSelector": null}), 422),
        (json!({"affinity": null}), 422),
        (json!({"affinity": requires(&["b"])}), 422),
        (json!({"affinity": {"podAffinity": near}}), 422),
        (
            json!({"nodeSelector": {"c": "d"}, "affinity": requires(&["a", "b"])}),
            200,
        ),
    ] {
        expect(
            &api,
            ADMIN,
            &format!("PATCH {PODS}/p"),
            json!({"spec": spec}),
            code,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn claim_status_needs_the_binding_and_driver_permissions() {
    let api = server().await;
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu"}});
    write(&api, &format!("POST {CLAIMS}"), claim("c", request)).await;
    grant(&api, "ann", "", rule(&["patch"], "resourceclaims/status")).await;
    let line = format!("PATCH {CLAIMS}/c/status");
    let result = json!({"request": "r", "driver": "a.example.com", "pool": "p", "device": "d"});
    let allocation = json!({"status": {"allocation": {"devices": {"results": [result]}}}});
    grant(
        &api,
        "ann",
        "default",
        rule(&["patch"], "resourceclaims/binding"),
    )
    .await;
    expect(&api, "ann", &line, allocation.clone(), 422).await;
    grant(&api, "ann", "", rule(&["patch"], "resourceclaims/binding")).await;
    expect(&api, "ann", &line, allocation, 200).await;

    let device = json!({"driver": "a.example.com", "pool": "p", "device": "d"});
    for (driver, code) in [("b.example.com", 422), ("a.example.com", 200)] {
        let mut right = rule(&["arbitrary-node:patch"], "resourceclaims/driver");
        right["resourceNames"] = json!([driver]);
        grant(&api, "ann", "default", right).await;
        expect(
            &api,
            "ann",
            &line,
            json!({"status": {"devices": [device]}}),
            code,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn terminating_namespace_gets_no_tokens_or_evictions() {
    let api = server().await;
    let doomed = "/api/v1/namespaces/doomed";
    write(
        &api,
        "POST /api/v1/namespaces",
        json!({"metadata": {"name": "doomed"}}),
    )
    .await;
    let account = json!({"metadata": {"name": "default"}});
    write(&api, &format!("POST {doomed}/serviceaccounts"), account).await;
    write(&api, &format!("POST {doomed}/pods"), pod("p", json!({}))).await;
    expect(&api, ADMIN, &format!("DELETE {doomed}"), Value::Null, 200).await;
    let line = format!("POST {doomed}/serviceaccounts/default/token");
    expect(&api, ADMIN, &line, json!({"spec": {}}), 403).await;
    let line = format!("POST {doomed}/pods/p/eviction");
    expect(&api, ADMIN, &line, json!({"metadata": {"name": "p"}}), 403).await;
}

#[tokio::test(start_paused = true)]
async fn resize_that_the_node_cannot_carry_out_is_rejected() {
    let api = server().await;
    let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "2"}}});
    write(&api, "POST /api/v1/nodes", node).await;
    let sized =
        |name, cpu| json!([{"name": name, "image": "i", "resources": {"requests": {"cpu": cpu}}}]);
    let spec =
        json!({"nodeName": "n", "containers": sized("a", "1"), "initContainers": sized("b", "1")});
    write(&api, &format!("POST {PODS}"), pod("p", spec)).await;
    for (spec, code) in [
        (json!({"containers": sized("a", "3")}), 403),
        (json!({"initContainers": sized("b", "2")}), 403),
        (json!({"containers": sized("a", "2")}), 200),
    ] {
        expect(
            &api,
            ADMIN,
            &format!("PATCH {PODS}/p/resize"),
            json!({"spec": spec}),
            code,
        )
        .await;
    }
}
