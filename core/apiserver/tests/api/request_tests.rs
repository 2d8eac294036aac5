//! Details of requests that Kubernetes' clients rely on.

use super::test_fixture::*;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::time::Duration;

const APPLY: [(&str, &str); 1] = [("content-type", "application/apply-patch+yaml")];

#[tokio::test(start_paused = true)]
async fn apply_needs_a_name_only_to_create() {
    let api = simulated().await;
    define(&api, anything()).await;
    let body = json!({"apiVersion": "example.com/v1", "kind": "Foo", "status": {"ready": true}});
    let line = format!("PATCH {FOOS}/a?fieldManager=m");
    assert_eq!(
        send(&api, &line, &APPLY, body.to_string()).await.status(),
        400
    );
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    let line = format!("PATCH {FOOS}/a/status?fieldManager=m");
    let applied = json_of(&send(&api, &line, &APPLY, body.to_string()).await);
    assert_eq!(applied["status"], json!({"ready": true}));
    assert_eq!(applied["metadata"]["name"], "a");
    let bare = "apiVersion: example.com/v1\nkind: Foo\nmetadata:\nspec: {size: 1}";
    let line = format!("PATCH {FOOS}/a?fieldManager=m");
    let again = json_of(&send(&api, &line, &APPLY, bare).await);
    assert_eq!(again["spec"]["size"], 1, "{again}");
    assert_eq!(again["metadata"]["uid"], applied["metadata"]["uid"]);
}

#[tokio::test(start_paused = true)]
async fn duplicate_key_in_an_apply_is_rejected_or_warned_of() {
    let api = simulated().await;
    let body = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  k: a\n  k: b\n";
    let line = |validation| format!("PATCH {MAPS}/a?fieldManager=m&fieldValidation={validation}");
    let strict = json_of(&send(&api, &line("Strict"), &APPLY, body).await);
    assert_eq!(strict["code"], 400);
    assert!(
        strict["message"]
            .as_str()
            .unwrap()
            .ends_with(r#"line 6: key "k" already set in map"#)
    );
    let warned = send(&api, &line("Warn"), &APPLY, body).await;
    assert_eq!(
        warned.headers()["warning"],
        r#"299 - "line 6: key \"k\" already set in map""#
    );
    assert_eq!(json_of(&warned)["data"]["k"], "b");
}

#[tokio::test(start_paused = true)]
async fn unknown_and_duplicate_fields_are_reported_in_the_order_of_the_text() {
    let api = simulated().await;
    let body = r#"{"metadata":{"x":1,"name":"a","name":"b"},"y":1}"#;
    let refused = json_of(
        &send(
            &api,
            &format!("POST {MAPS}?fieldValidation=Strict"),
            &[],
            body,
        )
        .await,
    );
    let wanted =
        r#"unknown field "metadata.x", duplicate field "metadata.name", unknown field "y""#;
    assert!(
        refused["message"].as_str().unwrap().ends_with(wanted),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn base64_is_stored_in_its_canonical_form() {
    let api = simulated().await;
    let sent = json!({"wrapped": "YWJj\r\nZGVm\n", "null": null, "bits": "YR==", "break": "\n", "array": [1, 2]});
    let wanted =
        json!({"wrapped": "YWJjZGVm", "null": "", "bits": "YQ==", "break": "", "array": "AQI="});
    for (plural, field) in [("secrets", "data"), ("configmaps", "binaryData")] {
        let line = format!("POST /api/v1/namespaces/default/{plural}");
        let created = write(&api, &line, json!({"metadata": {"name": "a"}, field: sent})).await;
        assert_eq!(created[field], wanted);
        let padded = json!({"metadata": {"name": "b"}, field: {"k": "YQ======"}});
        assert_eq!(
            send(&api, &line, &[], padded.to_string()).await.status(),
            400
        );
    }
}

#[tokio::test(start_paused = true)]
async fn immediate_delete_of_a_pod_succeeds_if_another_client_removes_it_first() {
    let api = simulated().await;
    bound_pod(&api, "p").await;
    let server = api.server().clone();
    let request =
        luthier_store::WatchRequest::new(luthier_store::KeyRange::prefix("/registry/core/pods/"));
    let mut changes = server.store.watch(request).await.unwrap();
    let agent = server.env.clone().spawn("agent", async move {
        while futures::StreamExt::next(&mut changes)
            .await
            .unwrap()
            .unwrap()
            .events
            .is_empty()
        {}
        luthier_store::StoreExt::delete(&server.store, "/registry/core/pods/default/p").await
    });
    let line = "DELETE /api/v1/namespaces/default/pods/p?gracePeriodSeconds=0";
    let deleted = send(&api, line, &[], "").await;
    assert!(agent.await.unwrap().unwrap(), "the agent was first");
    assert_eq!(
        json_of(&deleted)["metadata"]["deletionGracePeriodSeconds"],
        0
    );
}

#[tokio::test(start_paused = true)]
async fn events_are_selected_by_the_field_names_of_either_group() {
    let api = simulated().await;
    let events = "/apis/events.k8s.io/v1/namespaces/default/events";
    let event = json!({
        "metadata": {"name": "e"}, "eventTime": "2020-01-01T00:00:00.000000Z", "type": "Normal",
        "reportingController": "c", "reportingInstance": "i", "action": "a", "reason": "r",
        "regarding": {"kind": "Pod", "namespace": "default", "name": "p"},
    });
    write(&api, &format!("POST {events}"), event).await;
    for (path, selector, count) in [
        (
            events,
            "reportingController=c,regarding.name=p,reason=r",
            Some(1),
        ),
        (events, "regarding.kind=Node", Some(0)),
        (events, "regarding.color=red", None),
        ("/api/v1/events", "source=c,involvedObject.name=p", Some(1)),
    ] {
        let list = get(&api, &format!("{path}?fieldSelector={selector}")).await;
        assert_eq!(
            list["items"].as_array().map(Vec::len),
            count,
            "{selector}: {list}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn continue_token_expires_and_the_error_has_one_for_the_rest() {
    let api = simulated().await;
    let page = async |token: &serde_json::Value| {
        let token = token["metadata"]["continue"].as_str().unwrap_or("");
        get(
            &api,
            &format!("/api/v1/namespaces?limit=1&continue={token}"),
        )
        .await
    };
    let first = page(&json!({})).await;
    write(
        &api,
        &format!("POST {MAPS}"),
        json!({"metadata": {"name": "a"}}),
    )
    .await;
    api.server().env.sleep(Duration::from_secs(290)).await;
    let second = page(&first).await;
    assert_eq!(
        second["metadata"]["resourceVersion"],
        first["metadata"]["resourceVersion"]
    );
    api.server().env.sleep(Duration::from_secs(20)).await;
    let expired = page(&second).await;
    assert_eq!(expired["reason"], "Expired");
    let third = page(&expired).await;
    assert_eq!(third["items"][0]["metadata"]["name"], "kube-public");
    assert_ne!(
        third["metadata"]["resourceVersion"],
        first["metadata"]["resourceVersion"]
    );
}

#[tokio::test(start_paused = true)]
async fn oidc_discovery_over_http2_names_the_keys_at_the_same_host() {
    let api = simulated().await;
    let issuer = "https://kubernetes.default.svc.cluster.local";
    let found = get(&api, &format!("{issuer}/.well-known/openid-configuration")).await;
    assert_eq!(found["jwks_uri"], format!("{issuer}/openid/v1/jwks"));
    let media = "application/jwk-set+json";
    let keys = send(&api, "GET /openid/v1/jwks", &[("accept", media)], "").await;
    assert_eq!(keys.headers()["content-type"], media);
    assert_eq!(json_of(&keys)["keys"][0]["alg"], "ES256");
}

#[tokio::test(start_paused = true)]
async fn watch_ends_after_the_earlier_events_when_its_definition_changes_or_is_deleted() {
    let api = simulated().await;
    define(&api, anything()).await;
    let definition = format!("{DEFINITIONS}/foos.example.com");
    let watch = async || {
        let since = api.server().view().revision();
        open(
            &api,
            &format!("GET {FOOS}?watch=1&resourceVersion={since}"),
            &[],
            "",
        )
        .await
    };
    let events = async |watch: http::Response<kube::client::Body>| {
        let all = api
            .server()
            .env
            .timeout(Duration::from_secs(10), watch.collect());
        let all = all.await.expect("the watch ends").unwrap().to_bytes();
        let events = serde_json::Deserializer::from_slice(&all).into_iter::<Value>();
        let brief = |event: Value| json!([event["type"], event["object"]["metadata"]["name"]]);
        events.map(|event| brief(event.unwrap())).collect::<Value>()
    };

    let first = watch().await;
    let labelled = json!({"metadata": {"labels": {"a": "b"}}});
    write(&api, &format!("PATCH {definition}"), labelled).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    let renamed = json!({"spec": {"names": {"shortNames": ["f"]}}});
    write(&api, &format!("PATCH {definition}"), renamed).await;
    write(&api, &format!("POST {FOOS}"), foo("b")).await;
    assert_eq!(events(first).await, json!([["ADDED", "a"]]));

    let line = format!("DELETE {definition}");
    let delete = async {
        settle(&api).await;
        write(&api, &line, json!({})).await;
    };
    let (seen, ()) = futures::join!(events(watch().await), delete);
    assert_eq!(seen, json!([["DELETED", "a"], ["DELETED", "b"]]));
}

#[tokio::test(start_paused = true)]
async fn delete_obeys_the_preconditions_in_its_query() {
    let api = simulated().await;
    let map = write(
        &api,
        &format!("POST {MAPS}"),
        json!({"metadata": {"name": "a"}}),
    )
    .await;
    let own = format!("/a?uid={}", map["metadata"]["uid"].as_str().unwrap());
    for (rest, code) in [
        ("/a?uid=other", 409),
        ("/a?resourceVersion=1", 409),
        ("?uid=other", 409),
        ("/a?propagationPolicy=", 422),
        (&own, 200),
    ] {
        let response = send(&api, &format!("DELETE {MAPS}{rest}"), &[], "").await;
        assert_eq!(response.status(), code, "{rest}");
    }
}

#[tokio::test(start_paused = true)]
async fn table_of_flow_schemas_is_sorted_by_precedence() {
    let api = simulated().await;
    settle(&api).await;
    let line = "GET /apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let accept = [("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")];
    let table = json_of(&send(&api, line, &accept, "").await);
    let rows = table["rows"].as_array().unwrap();
    assert_eq!(rows[0]["cells"][0], "exempt");
    assert!(rows.is_sorted_by_key(|row| row["cells"][2].as_i64().unwrap()));
}

/// The expected values are those of kube-apiserver 1.36.
#[tokio::test(start_paused = true)]
async fn documents_have_the_values_that_generated_clients_need() {
    let api = simulated().await;
    let slices = "/openapi/v3/apis/discovery.k8s.io/v1";
    for (path, pointer, wanted) in [
        ("/version", "/emulationMinor", json!("36")),
        (
            slices,
            "/components/schemas/io.k8s.api.discovery.v1.EndpointSlice/properties/addressType/enum",
            json!(["FQDN", "IPv4", "IPv6"]),
        ),
        (
            slices,
            "/paths/~1apis~1discovery.k8s.io~1v1~1endpointslices/get/tags",
            json!(["discovery_v1"]),
        ),
    ] {
        assert_eq!(get(&api, path).await.pointer(pointer), Some(&wanted));
    }
}

#[tokio::test(start_paused = true)]
async fn custom_resource_without_its_kind_or_version_is_rejected() {
    let api = simulated().await;
    define(&api, anything()).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    let merge = [("content-type", "application/merge-patch+json")];
    for kind in [Value::Null, json!(""), json!(1)] {
        let patch = json!({"kind": kind}).to_string();
        let response = send(&api, &format!("PATCH {FOOS}/a"), &merge, patch).await;
        assert_eq!(response.status(), 422, "{kind}");
    }
    let body = r#"{"kind": "Foo", "metadata": {"name": "b"}}"#;
    let response = send(&api, &format!("POST {FOOS}"), &[], body).await;
    assert_eq!(response.status(), 400);
}

#[tokio::test(start_paused = true)]
async fn discovery_omits_the_writes_of_a_terminating_definition() {
    let api = simulated().await;
    let mut held = foo("a");
    define(&api, anything()).await;
    held["metadata"]["finalizers"] = json!(["example.com/a"]);
    write(&api, &format!("POST {FOOS}"), held).await;
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let headers = [("accept", accept)];
    let before = send(&api, "GET /apis", &headers, "").await;
    let line = format!("DELETE {DEFINITIONS}/foos.example.com");
    write(&api, &line, json!({})).await;
    settle(&api).await;
    let after = send(&api, "GET /apis", &headers, "").await;
    assert_ne!(before.headers()["etag"], after.headers()["etag"]);
    assert_eq!(
        get(&api, "/apis/example.com/v1").await["resources"][0]["verbs"],
        json!(["delete", "deletecollection", "get", "list", "watch"])
    );
    let release = json!({"metadata": {"finalizers": null}});
    write(&api, &format!("PATCH {FOOS}/a"), release).await;
}

#[tokio::test(start_paused = true)]
async fn withdrawn_server_is_live_but_not_ready() {
    let api = simulated().await;
    assert_eq!(
        send(&api, "GET /readyz/shutdown", &[], "").await.status(),
        200
    );
    api.withdraw().await;
    for (path, code) in [("readyz/shutdown", 500), ("readyz", 500), ("livez", 200)] {
        let response = send(&api, &format!("GET /{path}"), &[], "").await;
        assert_eq!(response.status(), code, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn delete_options_of_an_unknown_media_type_are_never_ignored() {
    let api = simulated().await;
    let map = json!({"metadata": {"name": "a"}});
    write(&api, &format!("POST {MAPS}"), map).await;
    let form = [("content-type", "application/x-www-form-urlencoded")];
    for (body, code) in [
        ("dryRun=All", 400),
        (r#"{"preconditions": {"uid": "other"}}"#, 409),
        ("{}", 200),
    ] {
        let response = send(&api, &format!("DELETE {MAPS}/a"), &form, body).await;
        assert_eq!(response.status(), code, "{body}");
    }
}
