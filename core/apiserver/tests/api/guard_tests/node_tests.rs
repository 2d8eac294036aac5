//! NodeRestriction and the node authorizer.

use super::*;

#[tokio::test(start_paused = true)]
async fn node_gets_tokens_only_for_the_audiences_of_its_own_pod() {
    let api = server().await;
    let driver =
        json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "csi"}]}});
    write(&api, "POST /apis/storage.k8s.io/v1/csidrivers", driver).await;
    let source = json!({"serviceAccountToken": {"audience": "named", "path": "t"}});
    let volumes = json!([{"name": "a", "projected": {"sources": [source]}}, {"name": "b", "csi": {"driver": "d"}}]);
    let create = format!("POST {PODS}");
    let own = write(
        &api,
        &create,
        pod("own", json!({"nodeName": "n", "volumes": volumes})),
    )
    .await;
    let far = write(&api, &create, pod("far", json!({"nodeName": "m"}))).await;
    let bare = json!({"nodeName": "n", "automountServiceAccountToken": false});
    let bare = write(&api, &create, pod("bare", bare)).await;
    grant(
        &api,
        NODE,
        "",
        rule(&["request-serviceaccounts-token-audience"], "granted"),
    )
    .await;
    for (pod, audiences, code) in [
        (&own, json!([]), 201),
        (&own, json!(["named"]), 201),
        (&own, json!(["csi"]), 201),
        (&own, json!(["granted"]), 201),
        (&own, json!(["other"]), 403),
        (&own, json!(["named", "csi"]), 403),
        (&bare, json!([]), 403),
        (&far, json!([]), 403),
    ] {
        let (name, uid) = (&pod["metadata"]["name"], &pod["metadata"]["uid"]);
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid});
        let request = json!({"spec": {"audiences": audiences, "boundObjectRef": bound}});
        let line = "POST /api/v1/namespaces/default/serviceaccounts/default/token";
        expect(&api, NODE, line, request, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_changes_nothing_that_would_widen_its_rights() {
    let api = server().await;
    let node = expect(
        &api,
        NODE,
        "POST /api/v1/nodes",
        json!({"metadata": {"name": "n"}}),
        201,
    )
    .await;
    let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
    write(
        &api,
        &format!("POST {PODS}"),
        pod("own", json!({"nodeName": "n", "resourceClaims": claims})),
    )
    .await;
    let mirror = |spec: Value| {
        let mut pod = pod("mirror", spec);
        pod["spec"]["nodeName"] = "n".into();
        pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "m"});
        let uid = &node["metadata"]["uid"];
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": uid, "controller": true}]);
        pod
    };
    let with_volume =
        |kind: &str, source: Value| mirror(json!({"volumes": [{"name": "v", kind: source}]}));
    let (create, status) = (format!("POST {PODS}"), format!("PATCH {PODS}/own/status"));
    let adopted = json!([{"name": "gpu", "resourceClaimName": "foreign"}]);
    let extended = json!({"resourceClaimName": "foreign", "requestMappings": []});
    let source = json!({"configMap": {"namespace": "a", "name": "b", "kubeletConfigKey": "c"}});
    let label = |key: &str| json!({"metadata": {"labels": {key: "a"}}});
    for (line, body, code) in [
        (&*status, json!({"status": {"message": "m"}}), 200),
        (
            &status,
            json!({"status": {"resourceClaimStatuses": adopted}}),
            403,
        ),
        (
            &status,
            json!({"status": {"extendedResourceClaimStatus": extended}}),
            403,
        ),
        (&status, label("a"), 403),
        (&create, mirror(json!({"resourceClaims": claims})), 403),
        (
            &create,
            mirror(json!({"volumes": [{"name": "v", "csi": {"driver": "d"}}]})),
            403,
        ),
        (
            &create,
            mirror(json!({"imagePullSecrets": [{"name": "s"}]})),
            403,
        ),
        (&create, with_volume("secret", json!({})), 403),
        (
            &create,
            with_volume("projected", json!({"sources": [{}]})),
            403,
        ),
        (&create, mirror(json!({})), 201),
        (
            "PATCH /api/v1/nodes/n",
            json!({"spec": {"configSource": source}}),
            403,
        ),
        (
            "PATCH /api/v1/nodes/n",
            json!({"spec": {"taints": null}}),
            403,
        ),
        (
            "PATCH /api/v1/nodes/n/status",
            label("node-role.kubernetes.io/master"),
            403,
        ),
        (
            "PATCH /api/v1/nodes/n/status",
            label("topology.kubernetes.io/zone"),
            200,
        ),
        ("DELETE /api/v1/nodes/n", Value::Null, 403),
    ] {
        expect(&api, NODE, line, body, code).await;
    }
    let unscheduled = "GET /api/v1/pods?fieldSelector=spec.nodeName%3D";
    expect(&api, "system:node:", unscheduled, Value::Null, 403).await;
}

#[tokio::test(start_paused = true)]
async fn rejected_eviction_leaves_the_budget_and_the_pod_unchanged() {
    let api = server().await;
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 0, "selector": {}}});
    write(&api, &format!("POST {budgets}"), budget).await;
    let status = json!({"status": {"disruptionsAllowed": 1, "observedGeneration": 1}});
    let budget = write(&api, &format!("PATCH {budgets}/b/status"), status).await;
    write(
        &api,
        &format!("POST {PODS}"),
        pod("p", json!({"nodeName": "m"})),
    )
    .await;
    let running = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let before = write(
        &api,
        &format!("PATCH {PODS}/p/status"),
        json!({"status": running}),
    )
    .await;
    let line = format!("POST {PODS}/p/eviction");
    let at = |version: &Value| {
        let options = json!({"preconditions": {"resourceVersion": version}});
        json!({"metadata": {"name": "p"}, "deleteOptions": options})
    };
    let current = &before["metadata"]["resourceVersion"];
    expect(&api, NODE, &line, at(current), 403).await;
    expect(&api, ADMIN, &line, at(&json!("1")), 409).await;
    assert_eq!(get(&api, &format!("{budgets}/b")).await, budget);
    assert_eq!(get(&api, &format!("{PODS}/p")).await, before);
    expect(&api, "system:node:m", &line, at(current), 201).await;
}

#[tokio::test(start_paused = true)]
async fn node_cannot_change_its_pod_range_through_either_field() {
    let api = server().await;
    let line = "PATCH /api/v1/nodes/n";
    let node = |range: &str| json!({"metadata": {"name": "n"}, "spec": {"podCIDR": range}});
    let (own, other) = ("10.42.0.0/24", "10.42.1.0/24");
    expect(&api, NODE, "POST /api/v1/nodes", node("no range"), 422).await;
    expect(&api, NODE, "POST /api/v1/nodes", node(own), 201).await;
    for (spec, code) in [
        (json!({"podCIDR": other}), 422),
        (json!({"podCIDR": null, "podCIDRs": [other]}), 422),
        (json!({"podCIDR": null, "podCIDRs": null}), 422),
        (json!({"podCIDRs": [other]}), 200),
        (json!({"podCIDRs": null}), 200),
        (json!({"podCIDR": null}), 200),
    ] {
        expect(&api, NODE, line, json!({"spec": spec}), code).await;
        let stored = get(&api, "/api/v1/nodes/n").await;
        assert_eq!(stored["spec"]["podCIDR"], own, "{spec}");
        assert_eq!(stored["spec"]["podCIDRs"], json!([own]), "{spec}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_writes_only_its_own_lease_and_the_permitted_parts_of_a_status() {
    let api = server().await;
    write(
        &api,
        "POST /api/v1/nodes",
        json!({"metadata": {"name": "n"}}),
    )
    .await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let size = |storage: &str| json!({"requests": {"storage": storage}});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": size("1")});
    write(
        &api,
        &format!("POST {claims}"),
        json!({"metadata": {"name": "c"}, "spec": spec}),
    )
    .await;
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let own = pod("own", json!({"nodeName": "n", "volumes": volumes}));
    write(&api, &format!("POST {PODS}"), own).await;
    write(
        &api,
        &format!("POST {PODS}"),
        pod("far", json!({"nodeName": "m"})),
    )
    .await;
    let (claim, far) = (
        format!("PATCH {claims}/c/status"),
        format!("PATCH {PODS}/far/status"),
    );
    let node = "PATCH /api/v1/nodes/n/status";
    let leases = "POST /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    for (line, body, code) in [
        (
            &*claim,
            json!({"status": {"capacity": {"storage": "2"}}}),
            200,
        ),
        (&*claim, json!({"status": {"phase": "Bound"}}), 403),
        (&*claim, json!({"metadata": {"labels": {"a": "b"}}}), 403),
        (&*claim, json!({"spec": {"resources": size("2")}}), 403),
        (&*far, json!({"status": {"message": "m"}}), 403),
        (node, json!({"status": {"capacity": {"cpu": "1"}}}), 200),
        (node, json!({"spec": {"taints": null}}), 403),
        (leases, json!({"metadata": {"name": "n"}}), 201),
        (leases, json!({"metadata": {"name": "m"}}), 403),
    ] {
        expect(&api, NODE, line, body, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_eviction_leaves_the_pod_unchanged() {
    let api = server().await;
    write(
        &api,
        &format!("POST {PODS}"),
        pod("p", json!({"nodeName": "m"})),
    )
    .await;
    let (line, path) = (format!("POST {PODS}/p/eviction"), format!("{PODS}/p"));
    let eviction = json!({"metadata": {"name": "p"}});
    expect(&api, ADMIN, &line, eviction.clone(), 201).await;
    let first = get(&api, &path).await;
    expect(&api, ADMIN, &line, eviction, 201).await;
    assert_eq!(get(&api, &path).await, first);
}
