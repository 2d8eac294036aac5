//! Lists, pages, selectors and the start of watches.

use super::test_fixture::*;
use http_body_util::BodyExt;
use luthier_apiserver::ApiServer;
use luthier_object::{kinds::BUILTIN, tree::Tree, wire};
use serde_json::{Value, json};
use std::io::Read;

const PODS: &str = "/api/v1/namespaces/default/pods";

async fn create(api: &ApiServer, name: &str, bytes: usize) -> Value {
    let map = json!({"metadata": {"name": name, "labels": {"n": name}}, "data": {"a": "x".repeat(bytes)}});
    write(api, &format!("POST {MAPS}"), map).await
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

/// Returns the names in a list, or the code of an error.
fn names(list: &Value) -> String {
    match list["items"].as_array() {
        Some(items) => items.iter().map(|item| text(item, "name")).collect(),
        None => list["code"].to_string(),
    }
}

async fn events(body: kube::client::Body) -> Vec<String> {
    let lines = body.collect().await.unwrap().to_bytes();
    let events = serde_json::Deserializer::from_slice(&lines).into_iter::<Value>();
    events
        .map(Result::unwrap)
        .map(|event| {
            format!(
                "{} {}",
                event["type"].as_str().unwrap(),
                text(&event["object"], "name")
            )
        })
        .collect()
}

#[tokio::test(start_paused = true)]
async fn selectors_match_or_are_rejected_as_in_kubernetes() {
    let api = simulated().await;
    for name in ["1", "2", "x"] {
        create(&api, name, 1).await;
    }
    bound_pod(&api, "p").await;
    for (path, query, expected) in [
        (MAPS, "labelSelector=n==2,n,!c,c!=1", "2"),
        (MAPS, "labelSelector=n+in+(1,+x,)", "1x"),
        (MAPS, "labelSelector=n+notin+(1)", "2x"),
        (MAPS, "labelSelector=n%3E0,n%3C2", "1"),
        (MAPS, "labelSelector=n=x&limit=1", "x"),
        (MAPS, "labelSelector=n+in+(1+2)", "400"),
        (MAPS, "labelSelector=n+in", "400"),
        (MAPS, "labelSelector=n+b", "400"),
        (MAPS, "labelSelector=n,", "400"),
        (MAPS, "labelSelector=A/n", "400"),
        (MAPS, "labelSelector=a/b/n", "400"),
        (MAPS, "fieldSelector=metadata.name!=2", "1x"),
        (MAPS, "fieldSelector=metadata.namespace=other", ""),
        (MAPS, "fieldSelector=a", "400"),
        (MAPS, "fieldSelector=data.a=x", "400"),
        (
            PODS,
            "fieldSelector=spec.host=n,spec.hostNetwork=false",
            "p",
        ),
        (PODS, "fieldSelector=spec.nodeName=m", ""),
        ("/api/v1/pods", "fieldSelector=metadata.name=p", "p"),
        (
            "/api/v1/namespaces/other/pods",
            "fieldSelector=spec.nodeName=n",
            "",
        ),
        ("/api/v1/nodes", "fieldSelector=metadata.namespace=", "400"),
    ] {
        let list = get(&api, &format!("{path}?{query}")).await;
        assert_eq!(names(&list), expected, "{path}?{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn pages_keep_their_revision_from_the_cache_and_from_the_store() {
    for reads_store in [false, true] {
        let api = simulated().await;
        let mut last = Value::Null;
        for name in ["a", "b", "c", "d", "e"] {
            last = create(&api, name, 1).await;
        }
        if reads_store {
            create(&api, "aa", 1).await;
        }
        let mut query = format!("resourceVersion={}", text(&last, "resourceVersion"));
        for (expected, remaining) in [("ab", Some(3)), ("cd", Some(1)), ("e", None)] {
            let page = get(&api, &format!("{MAPS}?limit=2&{query}")).await;
            assert_eq!(names(&page), expected);
            assert_eq!(page["metadata"]["remainingItemCount"].as_u64(), remaining);
            query = format!("continue={}", text(&page, "continue"));
            send(&api, &format!("DELETE {MAPS}"), &[], "").await;
        }
        let metrics = send(&api, "GET /metrics", &[], "").await;
        let metrics = String::from_utf8_lossy(metrics.body());
        assert_eq!(metrics.contains(r#"operation="list""#), reads_store);
    }
}

#[tokio::test(start_paused = true)]
async fn streamed_list_is_the_same_in_json_protobuf_and_gzip() {
    let api = simulated().await;
    for (i, bytes) in [600_000, 600_000, 1, 16_000, 17_000, 70_000, 1, 1]
        .into_iter()
        .enumerate()
    {
        create(&api, &i.to_string(), bytes).await;
    }
    let line = format!("GET {MAPS}?limit=7");
    let json = send(&api, &line, &[], "").await.into_body();
    let kind = BUILTIN.resource("", "v1", "configmaps").unwrap();
    let (list, _) = kind
        .schema
        .types()
        .find(|(_, of)| of.name.ends_with(".ConfigMapList"))
        .unwrap();
    let expected = Tree::parse(json).unwrap();
    // The second list in protobuf uses the sizes that the first one measured.
    for media in ["*/*", PROTOBUF, PROTOBUF] {
        let headers = [("accept", media), ("accept-encoding", "br, gzip")];
        let response = send(&api, &line, &headers, "").await;
        let mut plain = Vec::new();
        assert_eq!(response.headers()["content-encoding"], "gzip");
        flate2::read::GzDecoder::new(&response.body()[..])
            .read_to_end(&mut plain)
            .unwrap();
        let found = match media {
            PROTOBUF => wire::from_protobuf(&kind.schema, list, &plain).unwrap(),
            _ => Tree::parse(plain.into()).unwrap(),
        };
        assert!(
            found.equal(found.root(), &expected, expected.root()),
            "{media}"
        );
    }
    let small = send(
        &api,
        &format!("GET {MAPS}/5"),
        &[("accept-encoding", "gzip")],
        "",
    )
    .await;
    assert_eq!(text(&json_of(&small), "name"), "5");
}

#[tokio::test(start_paused = true)]
async fn watch_starts_where_its_options_ask_and_stays_in_its_scope() {
    let api = simulated().await;
    let first = create(&api, "a", 1).await;
    create(&api, "b", 1).await;
    let after_first = format!("resourceVersion={}", text(&first, "resourceVersion"));
    let initial = "resourceVersionMatch=NotOlderThan&sendInitialEvents";
    let mut watches = Vec::new();
    for (query, expected) in [
        ("fieldSelector=metadata.name=a".into(), "ADDED a"),
        (
            format!("{after_first}&fieldSelector=metadata.name=b"),
            "ADDED b,DELETED b",
        ),
        (
            format!("{initial}=false&resourceVersion=0"),
            "ADDED c,DELETED b",
        ),
        (
            format!("{initial}=true&allowWatchBookmarks=1&labelSelector=n!=b"),
            "ADDED a,BOOKMARK ,ADDED c",
        ),
        (format!("{initial}=true&resourceVersion=99999"), "ERROR "),
    ]
    .into_iter()
    .rev()
    {
        let line = format!("GET {MAPS}?watch=1&timeoutSeconds=1&{query}");
        watches.push((open(&api, &line, &[], "").await, query, expected));
    }
    create(&api, "c", 1).await;
    send(&api, &format!("DELETE {MAPS}/b"), &[], "").await;
    for (watch, query, expected) in watches {
        assert_eq!(
            events(watch.into_body()).await.join(","),
            expected,
            "{query}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn collection_is_deleted_in_pages_whose_tokens_do_not_expire() {
    let api = simulated().await;
    for n in 0..250 {
        create(&api, &format!("m{n}"), 1).await;
    }
    let accept = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let mut token = String::new();
    for (deleted, left) in [(100, 150), (100, 50), (50, 0)] {
        let line = format!("DELETE {MAPS}?limit=100&continue={token}");
        let page = json_of(&send(&api, &line, &[("accept", accept)], "").await);
        assert_eq!(page["items"].as_array().unwrap().len(), deleted);
        assert_eq!(page["items"][0]["kind"], "PartialObjectMetadata");
        let all = get(&api, MAPS).await;
        assert_eq!(all["items"].as_array().unwrap().len(), left);

        token = text(&page, "continue").to_owned();
        let pause = std::time::Duration::from_secs(400);
        api.server().env.sleep(pause).await;
    }
    assert_eq!(token, "");
}

#[tokio::test(start_paused = true)]
async fn exact_list_of_a_compacted_revision_is_served_while_the_log_reaches_back() {
    let api = simulated().await;
    for name in ["a", "b", "c"] {
        create(&api, name, 1).await;
    }
    let before = get(&api, MAPS).await;
    for value in ["1", "2"] {
        let patch = json!({"data": {"a": value}});
        write(&api, &format!("PATCH {MAPS}/a"), patch).await;
    }
    write(&api, &format!("DELETE {MAPS}/b"), json!({})).await;
    create(&api, "d", 1).await;
    let newest = luthier_store::Revision(api.server().view().revision());
    api.server().store.compact(newest).await.unwrap();

    let revision = text(&before, "resourceVersion");
    let exact = format!("{MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact");
    assert_eq!(get(&api, &exact).await, before);
    let first = get(&api, &format!("{exact}&limit=1")).await;
    let rest = format!("{MAPS}?continue={}", text(&first, "continue"));
    assert_eq!(names(&get(&api, &rest).await), "bc");

    let pause = std::time::Duration::from_secs(320);
    api.server().env.sleep(pause).await;
    assert_eq!(names(&get(&api, &exact).await), "410");
}
