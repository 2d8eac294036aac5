//! Tests of admission webhooks.

use crate::{
    auth_tests::{builder, yaml},
    guard_tests::{ADMIN, PODS, expect, plugin_tests::contains, pod},
    test_fixture::{FOOS, MAPS, define, foo, get, json_of, send, settle, write},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use kube::client::Body;
use luthier_apiserver::{ApiServer, LocalServices};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};

const API: &str = "/apis/admissionregistration.k8s.io/v1";

/// The path and the request of each call.
type Calls = Arc<Mutex<Vec<(String, Value)>>>;

/// A webhook whose behaviour is its path.
async fn serve(
    calls: Calls,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, &'static str> {
    let path = request.uri().path()[1..].to_owned();
    let mut review: Value =
        serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap()).unwrap();
    let request = review["request"].take();
    let mut response = json!({"uid": request["uid"], "allowed": true});
    calls.lock().unwrap().push((path.clone(), request));
    // `busy-CODE-SECONDS-TIMES` fails that many times with `Retry-After`.
    if let ["busy", code, seconds, times] = path.split('-').collect::<Vec<_>>()[..]
        && calls.lock().unwrap().len() <= times.parse::<usize>().unwrap()
    {
        let head = http::Response::builder()
            .status(code)
            .header("retry-after", seconds);
        return Ok(head.body(Body::empty()).unwrap());
    }
    let mut patch = |operation: &str| {
        response["patchType"] = "JSONPatch".into();
        let text = yaml(operation).to_string();
        response["patch"] = if path == "sidecar" {
            text.as_bytes().into()
        } else {
            STANDARD.encode(text).into()
        };
    };
    match &*path {
        "hang" => std::future::pending().await,
        "close" => return Err("closed"),
        "huge" => return Ok(http::Response::new(vec![0; 100 << 20].into())),
        "uid" => response["uid"] = "other".into(),
        "deny" => {
            response["allowed"] = false.into();
            response["warnings"] = yaml("[careful]");
            response["status"] = yaml("{code: 409, reason: Conflict, message: taken}");
        }
        "frozen" => {
            response["allowed"] = false.into();
            response["status"] = yaml("reason: Frozen");
        }
        "veto" => {
            patch("[]");
            response["allowed"] = false.into();
            response["patchType"] = "MergePatch".into();
        }
        "garbage" => patch("1"),
        "misfit" => patch("[{op: add, path: /data, value: {a: b}}, {op: remove, path: /absent}]"),
        "mistype" => patch("[{op: add, path: /data, value: 1}]"),
        "label" => patch("[{op: add, path: /metadata/labels, value: {a: b}}]"),
        "sidecar" => patch("[{op: add, path: /spec/containers/-, value: {name: s, image: s}}]"),
        "program" => patch(
            "[{op: add, path: /spec/containers/0/image, value: 'host:/bin/sh'}, \
              {op: add, path: /spec/volumes, value: []}]",
        ),
        "repair" => patch("[{op: replace, path: /spec/leaseTransitions, value: 7}]"),
        "escalate" => {
            patch("[{op: add, path: /rules, value: [{verbs: ['*'], nonResourceURLs: ['*']}]}]");
        }
        _ => {}
    }
    review["response"] = response;
    Ok(http::Response::new(review.to_string().into_bytes().into()))
}

async fn start() -> (ApiServer, Calls) {
    let (services, calls) = (LocalServices::default(), Calls::default());
    let log = calls.clone();
    services.insert_service(
        "a",
        "hook",
        tower::service_fn(move |request| serve(log.clone(), request)),
    );
    let api = builder()
        .with_local_services(services)
        .build()
        .await
        .unwrap();
    write(
        &api,
        "POST /api/v1/namespaces/default/serviceaccounts",
        yaml("metadata: {name: default}"),
    )
    .await;
    (api, calls)
}

/// Replaces the webhooks of a kind. Each has a path and further fields, and selects every write.
async fn configure(api: &ApiServer, kind: &str, hooks: &[(&str, &str)]) {
    let hook = |(path, more): &(&str, &str)| {
        let mut hook = yaml(more);
        hook["name"] = format!("{path}.hook.test").into();
        hook["clientConfig"] = yaml(&format!(
            "service: {{namespace: a, name: hook, path: /{path}}}"
        ));
        hook["rules"] =
            yaml("[{operations: ['*'], apiGroups: ['*'], apiVersions: ['*'], resources: ['*/*']}]");
        (hook["sideEffects"], hook["admissionReviewVersions"]) = (yaml("None"), yaml("[v1]"));
        hook
    };
    let (path, hooks) = (
        format!("{API}/{kind}webhookconfigurations"),
        Value::from_iter(hooks.iter().map(hook)),
    );
    expect(api, ADMIN, &format!("DELETE {path}"), Value::Null, 200).await;
    write(
        api,
        &format!("POST {path}"),
        json!({"metadata": {"name": "c"}, "webhooks": hooks}),
    )
    .await;
}

fn take(calls: &Calls) -> (Vec<String>, Vec<Value>) {
    calls.lock().unwrap().drain(..).unzip()
}

#[tokio::test(start_paused = true)]
async fn faulty_webhook_is_bounded_named_and_stores_nothing() {
    let ((api, _), map) = (start().await, yaml("metadata: {name: m}"));
    for (kind, path, cause, code_if_ignored) in [
        ("validating", "hang", "deadline exceeded", 201),
        ("validating", "label", "may not return", 201),
        ("mutating", "close", "closed", 201),
        ("mutating", "huge", "bytes", 201),
        ("mutating", "uid", "response.uid", 201),
        ("mutating", "garbage", "not a JSON patch", 201),
        ("mutating", "misfit", "cannot be applied", 500),
        ("mutating", "mistype", "invalid", 500),
    ] {
        configure(&api, kind, &[(path, "{}")]).await;
        let message =
            expect(&api, ADMIN, &format!("POST {MAPS}"), map.clone(), 500).await["message"]
                .to_string();
        assert!(
            message.contains(&format!("{path}.hook.test")) && message.contains(cause),
            "{message}"
        );
        assert_eq!(get(&api, &format!("{MAPS}/m")).await["code"], 404);
        configure(&api, kind, &[(path, "failurePolicy: Ignore")]).await;
        expect(
            &api,
            ADMIN,
            &format!("POST {MAPS}?dryRun=All"),
            map.clone(),
            code_if_ignored,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn mutation_is_defaulted_and_seen_by_plugins_selectors_and_webhooks_that_ask_for_it() {
    let (api, calls) = start().await;
    let (again, labelled) = (
        "reinvocationPolicy: IfNeeded",
        "objectSelector: {matchLabels: {a: b}}",
    );
    configure(
        &api,
        "mutating",
        &[
            ("early", labelled),
            ("label", again),
            ("sidecar", labelled),
            ("late", again),
        ],
    )
    .await;
    configure(&api, "validating", &[("check", labelled)]).await;
    let made = write(&api, &format!("POST {PODS}"), pod("p", json!({}))).await;
    assert!(
        contains(
            &made["spec"]["containers"][1],
            &yaml("{name: s, imagePullPolicy: Always, volumeMounts: [{}]}")
        ),
        "{made}"
    );
    // `late` runs again because the sidecar got its token.
    assert_eq!(
        take(&calls).0,
        ["label", "sidecar", "late", "label", "late", "check"]
    );
    configure(&api, "mutating", &[("any", "{}")]).await;
    write(
        &api,
        &format!("POST {PODS}/p/eviction"),
        yaml("metadata: {name: p}"),
    )
    .await;
    assert_eq!(
        take(&calls).0,
        ["any"],
        "an eviction is not also a deletion"
    );
}

#[tokio::test(start_paused = true)]
async fn webhook_receives_the_kind_objects_and_options_of_each_operation() {
    let (api, calls) = start().await;
    write(&api, &format!("POST {PODS}"), pod("p", json!({}))).await;
    configure(
        &api,
        "validating",
        &[(
            "deny",
            "matchConditions: [{name: c, expression: request.name != 'free'}]",
        )],
    )
    .await;
    for (line, expected) in [
        (
            "POST ~?fieldManager=m",
            "{oldObject: null, object: {kind: Pod}, options: {fieldManager: m}}",
        ),
        (
            "DELETE ~/p?dryRun=All",
            "{object: null, oldObject: {kind: Pod}, dryRun: true}",
        ),
        (
            "PUT ~/p/status",
            "{operation: UPDATE, subResource: status, namespace: default}",
        ),
        (
            "POST ~/p/eviction",
            "{kind: {kind: Eviction}, resource: {resource: pods}}",
        ),
        (
            "POST ~/p/attach?stdin=1",
            "{object: {kind: PodAttachOptions, stdin: true}}",
        ),
        (
            "POST /api/v1/namespaces",
            "{name: p, namespace: p, userInfo: {username: 'system:admin'}}",
        ),
    ] {
        let body = if line.starts_with("DELETE") {
            String::new()
        } else {
            pod("p", json!({})).to_string()
        };
        let response = send(&api, &line.replace('~', PODS), &[], body).await;
        assert_eq!(
            json_of(&response)["message"],
            r#"admission webhook "deny.hook.test" denied the request: taken"#
        );
        assert!(response.status() == 409 && response.headers().contains_key("warning"));
        let (_, requests) = take(&calls);
        assert!(
            requests.len() == 1 && contains(&requests[0], &yaml(expected)),
            "{line}: {requests:?}"
        );
    }
    write(
        &api,
        &format!("POST {MAPS}"),
        yaml("metadata: {name: free}"),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn role_that_a_webhook_widens_is_checked_for_escalation() {
    let (api, _) = start().await;
    crate::guard_tests::grant(
        &api,
        "ann",
        "",
        crate::guard_tests::rule(&["create"], "clusterroles"),
    )
    .await;
    let line = "POST /apis/rbac.authorization.k8s.io/v1/clusterroles";
    for (path, code) in [("escalate", 403), ("label", 201)] {
        configure(&api, "mutating", &[(path, "{}")]).await;
        expect(&api, "ann", line, yaml("metadata: {name: r}"), code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn servers_own_writes_pass_webhooks_except_during_its_start() {
    let (api, calls) = start().await;
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/view";
    let schema = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/probes";
    configure(&api, "validating", &[("any", "{}")]).await;
    for path in [role, schema] {
        write(&api, &format!("DELETE {path}"), json!({})).await;
    }
    settle(&api).await;
    let own = yaml("{operation: CREATE, name: probes, userInfo: {username: 'system:apiserver'}}");
    assert!(take(&calls).1.iter().any(|call| contains(call, &own)));

    // This server cannot reach the webhook.
    let second = ApiServer::builder(api.server().env.clone(), api.server().store.clone());
    let second = second.build().await.unwrap();
    assert_eq!(get(&second, role).await["kind"], "ClusterRole");
}

#[tokio::test(start_paused = true)]
async fn other_requests_go_on_while_a_webhook_hangs() {
    let (api, calls) = start().await;
    configure(
        &api,
        "mutating",
        &[("hang", "objectSelector: {matchLabels: {a: b}}")],
    )
    .await;
    let line = format!("POST {MAPS}");
    let held = expect(
        &api,
        ADMIN,
        &line,
        yaml("metadata: {name: m, labels: {a: b}}"),
        500,
    );
    let others = async {
        settle(&api).await;
        assert_eq!(take(&calls).0, ["hang"]);
        write(&api, &line, yaml("metadata: {name: m}")).await;
        get(&api, &format!("{MAPS}/m")).await
    };
    luthier_env::select! {
        _ = held => panic!("the other requests waited for the webhook"),
        map = others => assert_eq!(map["kind"], "ConfigMap"),
    }
}

#[tokio::test(start_paused = true)]
async fn denial_with_an_unknown_patch_type_does_not_fail_open() {
    let ((api, _), map) = (start().await, yaml("metadata: {name: m}"));
    configure(&api, "mutating", &[("veto", "failurePolicy: Ignore")]).await;
    expect(&api, ADMIN, &format!("POST {MAPS}"), map, 400).await;
}

#[tokio::test(start_paused = true)]
async fn webhook_that_sends_retry_after_is_called_again_within_its_timeout() {
    for (path, code, count) in [
        ("busy-429-1-2", 201, 3),
        ("busy-503-1-1", 201, 2),
        ("busy-503-4-99", 500, 3),
        ("busy-503-0-99", 500, 11),
        ("busy-503-soon-1", 500, 1),
        ("busy-400-1-1", 500, 1),
    ] {
        let ((api, calls), map) = (start().await, yaml("metadata: {name: m}"));
        let only_map = "matchConditions: [{name: c, expression: request.name == 'm'}]";
        configure(&api, "validating", &[(path, only_map)]).await;
        expect(&api, ADMIN, &format!("POST {MAPS}"), map, code).await;
        assert_eq!(take(&calls).0.len(), count, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_with_unknown_reason_keeps_it() {
    let ((api, _), map) = (start().await, yaml("metadata: {name: m}"));
    configure(&api, "validating", &[("frozen", "{}")]).await;
    let status = expect(&api, ADMIN, &format!("POST {MAPS}"), map, 400).await;
    assert_eq!(status["reason"], "Frozen");
}

#[tokio::test(start_paused = true)]
async fn webhook_that_sets_a_host_program_and_strips_volumes_does_not_hide_it() {
    let (api, calls) = start().await;
    let plain = |name| pod(name, json!({"automountServiceAccountToken": false}));
    write(&api, &format!("POST {PODS}"), plain("old")).await;
    configure(
        &api,
        "mutating",
        &[("program", "reinvocationPolicy: IfNeeded")],
    )
    .await;
    configure(&api, "validating", &[("check", "{}")]).await;

    let made = write(&api, &format!("POST {PODS}"), plain("new")).await;
    let (paths, requests) = take(&calls);
    assert_eq!(paths, ["program", "program", "check"]);
    for seen in [&requests[1]["object"], &requests[2]["object"], &made] {
        assert_eq!(seen["spec"]["volumes"][0]["hostPath"]["path"], "/");
    }

    let label = yaml("metadata: {labels: {a: b}}");
    let updated = write(&api, &format!("PATCH {PODS}/new"), label.clone()).await;
    assert_eq!(updated["spec"], made["spec"]);
    let status = expect(&api, ADMIN, &format!("PATCH {PODS}/old"), label, 403).await;
    assert!(status.to_string().contains("create a new pod"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn applied_null_or_overflow_is_rejected_unless_a_webhook_repairs_it() {
    let (api, calls) = start().await;
    let spec = yaml("{type: object, properties: {leaseTransitions: {type: integer}}}");
    define(
        &api,
        json!({"type": "object", "properties": {"spec": spec}}),
    )
    .await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let lease = yaml("{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: a}}");

    for (path, mut object, sent, shown, code) in [
        (FOOS, foo("a"), Value::Null, Value::Null, 422),
        (leases, lease, json!((1_i64 << 32) + 1), json!(1), 500),
    ] {
        let line = format!("PATCH {path}/a?fieldManager=m");
        object["spec"] = json!({"leaseTransitions": sent});
        configure(&api, "mutating", &[("check", "{}")]).await;
        take(&calls);
        expect(&api, ADMIN, &line, object.clone(), code).await;
        let (_, requests) = take(&calls);
        assert_eq!(
            requests[0]["object"]["spec"],
            json!({"leaseTransitions": shown})
        );

        configure(&api, "mutating", &[("repair", "{}")]).await;
        let stored = expect(&api, ADMIN, &line, object, 201).await;
        assert_eq!(stored["spec"]["leaseTransitions"], 7);
    }
}
