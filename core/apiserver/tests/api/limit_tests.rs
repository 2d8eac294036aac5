//! The limits of `docs/reference/limits.md` that one request or the watch log can reach.

use super::test_fixture::*;
use luthier_apiserver::cache::Scope;
use luthier_lab::oversized::{self as inputs, joined, nested};
use serde_json::json;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn oversized_inputs_are_rejected_with_a_short_4xx_that_names_the_limit() {
    let api = simulated().await;
    define(&api, inputs::schema()).await;
    for (path, object) in inputs::targets() {
        write(&api, &format!("POST {path}"), object).await;
    }
    settle(&api).await;
    let revision = api.server().view().revision();
    let mut faults = Vec::new();
    for input in inputs::all() {
        let line = format!("{} {}", input.method, input.path);
        let response = send(&api, &line, &[("content-type", input.media)], input.body).await;
        let code = response.status();
        let text = String::from_utf8_lossy(response.body());
        if code != input.code || !text.contains(input.message) || text.len() > 256 << 10 {
            faults.push(format!(
                "{}: {code}, {} bytes: {text:.400}",
                input.name,
                text.len()
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(api.server().view().revision(), revision);
}

#[tokio::test(start_paused = true)]
async fn wide_objects_are_created_and_changed_by_every_kind_of_write() {
    let api = simulated().await;
    let data = |keys: &mut dyn Iterator<Item = usize>, value: &str| {
        let data: Vec<_> = keys.map(|n| format!(r#""k{n}":{value}"#)).collect();
        let head = r#""apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"wide"}"#;
        format!(r#"{{{head},"data":{{{}}}}}"#, data.join(","))
    };
    let path = format!("{MAPS}/wide?fieldManager=m");
    for (method, media, body, keys) in [
        (
            "PATCH",
            "apply-patch+yaml",
            data(&mut (0..40_000), r#""a""#),
            40_000,
        ),
        (
            "PUT",
            "json",
            data(&mut (0..40_000).rev(), r#""b""#),
            40_000,
        ),
        (
            "PATCH",
            "merge-patch+json",
            data(&mut (30_000..60_000), r#""c""#),
            60_000,
        ),
        (
            "PATCH",
            "strategic-merge-patch+json",
            data(&mut (10_000..60_000), "null"),
            10_000,
        ),
    ] {
        let media = format!("application/{media}");
        let response = send(
            &api,
            &format!("{method} {path}"),
            &[("content-type", &media)],
            body,
        )
        .await;
        assert!(
            response.status().is_success(),
            "{media}: {}",
            json_of(&response)
        );
        assert_eq!(
            json_of(&response)["data"].as_object().unwrap().len(),
            keys,
            "{media}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn deepest_object_is_decodable_in_a_table_in_a_watch_event() {
    let api = simulated().await;
    define(&api, anything()).await;
    let mut object = foo("deep");
    object["spec"] = serde_json::from_str(&nested(115, "a")).unwrap();
    write(&api, &format!("POST {FOOS}"), object).await;
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let line = format!("GET {FOOS}?watch=1&timeoutSeconds=1&includeObject=Object");
    let event = json_of(&send(&api, &line, &table, "").await);
    assert_eq!(
        event["object"]["rows"][0]["object"]["metadata"]["name"],
        "deep"
    );
}

#[tokio::test(start_paused = true)]
async fn warnings_are_bounded_in_number_and_length() {
    let api = simulated().await;
    for (count, name_bytes, expected) in [(3, 1, 3), (5_000, 1, 100), (100, 20_000, 16)] {
        let fields = joined(count, |n| format!(r#""{n}{}":0"#, "u".repeat(name_bytes)));
        let body = format!(r#"{{"metadata":{{"name":"m"}},{fields}}}"#);
        let response = send(&api, &format!("POST {MAPS}?dryRun=All"), &[], body).await;
        assert_eq!(response.status(), 201);
        let warnings = response.headers().get_all("warning");
        assert_eq!(warnings.iter().count(), expected);
        assert!(warnings.iter().map(|w| w.len()).sum::<usize>() < 6 << 10);
    }
}

#[tokio::test(start_paused = true)]
async fn large_headers_and_a_malformed_timeout_are_rejected() {
    let api = simulated().await;
    let padding = "x".repeat(64 << 10);
    let response = send(&api, "GET /livez", &[("x-padding", &padding)], "").await;
    assert_eq!(response.status(), 431);
    let message = &get(&api, &format!("{MAPS}?timeout=soon")).await["message"];
    assert!(message.to_string().contains("invalid timeout"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn request_that_outlasts_its_timeout_gets_504() {
    let api = simulated().await;
    // Waits 3 s for a revision that does not come.
    let status = get(&api, &format!("{MAPS}?resourceVersion=99999&timeout=1s")).await;
    assert_eq!(status["code"], 504);
    assert!(
        status["message"]
            .to_string()
            .contains("allotted timeout of 1s"),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn role_with_too_many_combinations_is_rejected_before_they_are_built() {
    let api = simulated().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let binding = json!({
        "metadata": {"name": "tenant"}, "roleRef": {"kind": "ClusterRole", "name": "writer"},
        "subjects": [{"kind": "User", "name": "tenant"}],
    });
    let rule = json!({"apiGroups": ["*"], "resources": ["roles"], "verbs": ["create"]});
    let writer = json!({"metadata": {"name": "writer"}, "rules": [rule]});
    write(&api, &format!("POST {rbac}/clusterroles"), writer).await;
    write(&api, &format!("POST {rbac}/clusterrolebindings"), binding).await;
    let many: Vec<_> = (0..300).map(|n| format!("a{n}")).collect();
    let rule = json!({"apiGroups": many, "resources": many, "verbs": many, "resourceNames": many});
    let role = json!({"metadata": {"name": "r"}, "rules": [rule]}).to_string();
    let line = format!("POST {rbac}/namespaces/default/roles");
    let status = json_of(&send(&api, &line, &[("impersonate-user", "tenant")], role).await);
    assert_eq!(status["code"], 403);
    assert!(
        status["message"].to_string().contains("limit is 200000"),
        "{status}"
    );
}

#[test]
fn retry_loop_ends_with_409() {
    let mut attempts = luthier_object::limits::Attempts::default();
    let error = (0..5_000).find_map(|_| attempts.count().err()).unwrap();
    assert_eq!(error.code, 409);
}

/// Writes an object of 1 MiB `times` times, as another server would.
async fn churn(api: &luthier_apiserver::ApiServer, key: &str, times: usize) -> u64 {
    let object = json!({"kind": "K", "metadata": {}, "data": {"a": "x".repeat(1 << 20)}});
    let text = luthier_object::tree::Tree::from_serialize(&object).unwrap();
    let text = luthier_apiserver::cache::encode(&text).unwrap();
    for _ in 0..times {
        let (store, key) = (&api.server().store, format!("/registry/{key}"));
        luthier_store::StoreExt::put(&**store, key, text.clone())
            .await
            .unwrap();
        api.server().fresh().await.unwrap();
    }
    api.server().view().revision()
}

fn is_kept(api: &luthier_apiserver::ApiServer, resource: &str, after: u64) -> bool {
    api.server()
        .cache
        .watch_after(resource, Scope::All, after)
        .is_ok()
}

#[tokio::test(start_paused = true)]
async fn watch_log_is_bounded_in_bytes_and_shrinks_with_age_while_idle() {
    let api = simulated().await;
    let last = churn(&api, "core/configmaps/busy/a", 70).await;
    let kept = || {
        (0..70)
            .filter(|back| is_kept(&api, "/configmaps", last - back - 1))
            .count()
    };
    assert_eq!(kept(), 63);
    api.server().env.sleep(Duration::from_secs(80)).await;
    assert_eq!(kept(), 7);
    api.server().env.sleep(Duration::from_secs(240)).await;
    assert_eq!(kept(), 0);
    assert!(is_kept(&api, "/configmaps", last));
}

#[tokio::test(start_paused = true)]
async fn watch_logs_of_all_resources_share_one_bound() {
    let api = simulated().await;
    let start = api.server().view().revision();
    for plural in ["as", "bs", "cs"] {
        churn(&api, &format!("example.com/{plural}/one"), 50).await;
    }
    assert!(!is_kept(&api, "example.com/as", start));
    assert!(is_kept(&api, "/namespaces", start));
}

#[tokio::test(start_paused = true)]
async fn log_of_a_deleted_definition_is_removed_and_its_watches_stay_expired() {
    let api = simulated().await;
    define(&api, anything()).await;
    let start = api.server().view().revision();
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    write(
        &api,
        &format!("DELETE {DEFINITIONS}/foos.example.com"),
        json!({}),
    )
    .await;
    api.server().env.sleep(Duration::from_secs(320)).await;
    assert!(!format!("{:?}", api.server().cache).contains("example.com/foos"));
    assert!(!is_kept(&api, "example.com/foos", start));
}

#[tokio::test(start_paused = true)]
async fn quiet_watcher_outlives_changes_elsewhere_and_a_slow_one_expires() {
    let api = simulated().await;
    let watch = |scope| api.server().cache.watch_from_now("/configmaps", scope).1;
    let mut quiet = [
        Scope::Namespace("quiet".into()),
        Scope::Object("quiet/a".into()),
    ]
    .map(watch);
    let mut slow = [Scope::Namespace("busy".into()), Scope::All].map(watch);
    churn(&api, "core/configmaps/busy/a", 70).await;
    churn(&api, "core/configmaps/quiet/a", 2).await;
    for watcher in &mut quiet {
        // Large changes are taken one at a time.
        let counts = [(); 3].map(|()| watcher.take(64).unwrap().0.len());
        assert_eq!(counts, [1, 1, 0]);
    }
    assert!(slow.iter_mut().all(|watcher| watcher.take(64).is_err()));
}

#[tokio::test(start_paused = true)]
async fn at_most_1000_events_share_a_lease() {
    let api = simulated().await;
    for n in 0..1001 {
        let about = json!({"kind": "Pod", "namespace": "default", "name": "p"});
        let event = json!({"metadata": {"name": format!("e{n}")}, "involvedObject": about});
        write(&api, "POST /api/v1/namespaces/default/events", event).await;
    }
    let leases = api.server().store.leases().unwrap();
    let mut sizes = Vec::new();
    for id in leases.list().await.unwrap() {
        sizes.push(leases.lease(id).await.unwrap().keys.len());
    }
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 1000]);
}
