//! Protobuf, content negotiation and OpenAPI, as Go clients use them.

use super::test_fixture::*;
use http::Response;
use http_body_util::BodyExt;
use kube::client::Body;
use luthier_apiserver::ApiServer;
use luthier_object::{
    tree::Tree,
    wire::{
        self,
        protobuf::field::{Part, Parts},
    },
};
use luthier_store::StoreExt;
use serde_json::{Value, json};

/// Returns the length-delimited field that is reached by these numbers, each time the first of its
/// number.
fn field<'a>(message: &'a [u8], path: &[u32]) -> &'a [u8] {
    path.iter()
        .fold(message, |message, number| all(message, *number)[0])
}

fn all(message: &[u8], number: u32) -> Vec<&[u8]> {
    let found = Parts(message).filter_map(|part| match part.unwrap() {
        (n, Part::Bytes(bytes)) if n == number => Some(bytes),
        _ => None,
    });
    found.collect()
}

fn text(message: &[u8], path: &[u32]) -> String {
    String::from_utf8(field(message, path).to_vec()).unwrap()
}

/// Returns the kind and the message in an envelope.
fn unwrapped(object: &[u8]) -> (String, Vec<u8>) {
    let unknown = object.strip_prefix(b"k8s\0").unwrap();
    (text(unknown, &[1, 2]), field(unknown, &[2]).to_vec())
}

/// Reads `count` frames: the type of each event, and its object's kind and message.
async fn events(watch: &mut Response<Body>, count: usize) -> Vec<(String, String, Vec<u8>)> {
    assert_eq!(
        watch.headers()["content-type"],
        format!("{PROTOBUF};stream=watch")
    );
    let mut events = Vec::new();
    while events.len() < count {
        let mut piece = watch.frame().await.unwrap().unwrap().into_data().unwrap();
        while let Some(length) = piece.first_chunk() {
            let frame = piece
                .split_to(4 + u32::from_be_bytes(*length) as usize)
                .slice(4..);
            let (kind, raw) = unwrapped(field(&frame, &[2, 1]));
            events.push((text(&frame, &[1]), kind, raw));
        }
    }
    events
}

async fn create_map(api: &ApiServer, name: &str) -> Value {
    write(
        api,
        &format!("POST {MAPS}"),
        json!({"metadata": {"name": name}}),
    )
    .await
}

#[tokio::test(start_paused = true)]
async fn protobuf_watch_frames_events_and_bookmarks_whole_or_as_metadata() {
    let partial = format!("{PROTOBUF};as=PartialObjectMetadata;g=meta.k8s.io;v=v1");
    for (accept, kind) in [(PROTOBUF, "ConfigMap"), (&partial, "PartialObjectMetadata")] {
        let api = simulated().await;
        create_map(&api, "a").await;
        let query =
            "watch=1&allowWatchBookmarks=1&sendInitialEvents=1&resourceVersionMatch=NotOlderThan";
        let mut watch = open(
            &api,
            &format!("GET {MAPS}?{query}"),
            &[("accept", accept)],
            "",
        )
        .await;
        write(
            &api,
            &format!("PATCH {MAPS}/a"),
            json!({"data": {"k": "v"}}),
        )
        .await;
        write(&api, &format!("DELETE {MAPS}/a"), json!({})).await;
        let got = events(&mut watch, 4).await;
        let types: Vec<_> = got.iter().map(|event| (&*event.0, &*event.1)).collect();
        assert_eq!(
            types,
            ["ADDED", "BOOKMARK", "MODIFIED", "DELETED"].map(|t| (t, kind))
        );
        assert_eq!(text(&got[1].2, &[1, 12, 1]), "k8s.io/initial-events-end");
        assert_eq!(text(&got[3].2, &[1, 1]), "a");
        assert_eq!(
            text(&got[3].2, &[1, 6]),
            api.server().view().revision().to_string()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn protobuf_watch_from_an_expired_version_sends_a_framed_status() {
    let first = simulated().await;
    let (env, store) = (first.server().env.clone(), first.server().store.clone());
    let api = ApiServer::builder(env, store).build().await.unwrap();
    let line = format!("GET {MAPS}?watch=1&resourceVersion=2");
    let mut watch = open(&api, &line, &[("accept", PROTOBUF)], "").await;
    let (event, kind, status) = events(&mut watch, 1).await.remove(0);
    assert_eq!(
        (&*event, &*kind, &*text(&status, &[4])),
        ("ERROR", "Status", "Expired")
    );
}

#[tokio::test(start_paused = true)]
async fn change_is_encoded_once_for_all_watchers() {
    let api = simulated().await;
    let mut watches = Vec::new();
    for path in [MAPS, "/api/v1/configmaps"].repeat(5) {
        watches.push(
            open(
                &api,
                &format!("GET {path}?watch=1"),
                &[("accept", PROTOBUF)],
                "",
            )
            .await,
        );
    }
    create_map(&api, "a").await;
    create_map(&api, "b").await;
    for watch in &mut watches {
        let names: Vec<_> = events(watch, 2)
            .await
            .iter()
            .map(|e| text(&e.2, &[1, 1]))
            .collect();
        assert_eq!(names, ["a", "b"]);
    }
    let metrics = send(&api, "GET /metrics", &[], "").await;
    let metrics = String::from_utf8_lossy(metrics.body());
    let made = metrics
        .lines()
        .find_map(|line| line.strip_prefix("luthier_apiserver_watch_encodings_total "));
    assert_eq!(made.unwrap().parse(), Ok(2.0));
}

#[tokio::test(start_paused = true)]
async fn protobuf_lists_have_a_version_and_a_continue_token() {
    let api = simulated().await;
    let partial = format!("{PROTOBUF};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    for (accept, wanted) in [
        (PROTOBUF, "NamespaceList"),
        (&partial, "PartialObjectMetadataList"),
    ] {
        let line = "GET /api/v1/namespaces?limit=1";
        let (kind, list) = unwrapped(send(&api, line, &[("accept", accept)], "").await.body());
        assert_eq!((&*kind, &*text(&list, &[2, 1, 1])), (wanted, "default"));
        assert_eq!(
            text(&list, &[1, 2]),
            api.server().view().revision().to_string()
        );
        let next = format!(
            "/api/v1/namespaces?limit=1&continue={}",
            text(&list, &[1, 3])
        );
        assert_eq!(
            get(&api, &next).await["items"][0]["metadata"]["name"],
            "kube-node-lease"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn definition_sent_in_protobuf_is_stored_as_its_json() {
    let api = simulated().await;
    let item = json!({"type": "object", "properties": {"n": {"type": "integer", "maximum": 9, "default": 0}}});
    let schema = json!({"type": "object", "properties": {
        "list": {"type": "array", "items": item},
        "map": {"type": "object", "additionalProperties": {"type": "string", "enum": ["a"]}},
    }});
    let kinds = api.server().kinds();
    let kind = kinds
        .kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition")
        .unwrap();
    let tree = Tree::from_serialize(&definition(schema.clone())).unwrap();
    let headers = [("content-type", PROTOBUF), ("accept", PROTOBUF)];
    let body = wire::any_to_protobuf(kind, &tree).unwrap();
    let created = send(&api, &format!("POST {DEFINITIONS}"), &headers, body).await;
    assert_eq!(unwrapped(created.body()).0, "CustomResourceDefinition");
    let stored = get(&api, &format!("{DEFINITIONS}/foos.example.com")).await;
    assert_eq!(
        stored["spec"]["versions"][0]["subresources"],
        json!({"status": {}})
    );
    assert_eq!(
        stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"],
        schema
    );
}

#[tokio::test(start_paused = true)]
async fn json_is_chosen_where_there_is_no_protobuf() {
    let api = simulated().await;
    define(&api, anything()).await;
    let both = format!("{PROTOBUF}, application/json");
    let table = ";as=Table;g=meta.k8s.io;v=v1";
    let tables = format!("{PROTOBUF}{table}, application/json{table}");
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    let mut scaled = definition(anything());
    scaled["spec"]["versions"][0]["subresources"]["scale"] = scale;
    write(
        &api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        scaled,
    )
    .await;
    let mut sized = foo("a");
    sized["spec"] = json!({"size": 1});
    for (line, accept, body) in [
        (format!("POST {FOOS}"), &both, sized.to_string()),
        (format!("GET {FOOS}/a/scale"), &both, String::new()),
        (format!("GET {FOOS}"), &both, String::new()),
        (format!("GET {FOOS}?watch=1"), &both, String::new()),
        (format!("DELETE {FOOS}/a"), &both, String::new()),
        (format!("GET {MAPS}"), &tables, String::new()),
        ("GET /version".to_owned(), &both, String::new()),
    ] {
        let response = open(&api, &line, &[("accept", accept)], body).await;
        assert!(response.status().is_success(), "{line}");
        assert_eq!(
            response.headers()["content-type"],
            "application/json",
            "{line}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unacceptable_form_is_rejected_with_406_before_the_write() {
    let api = simulated().await;
    define(&api, anything()).await;
    let before = api.server().view().revision();
    let table = "application/json;as=Table;g=meta.k8s.io;v=v1";
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    for (line, accept, body) in [
        (&*format!("POST {FOOS}"), PROTOBUF, foo("a")),
        (
            "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            table,
            review,
        ),
        (
            &format!("GET {MAPS}?watch=1"),
            "application/yaml",
            json!({}),
        ),
    ] {
        let response = open(&api, line, &[("accept", accept)], body.to_string()).await;
        assert_eq!(response.status(), 406, "{line}");
    }
    assert_eq!(api.server().view().revision(), before);
}

#[tokio::test(start_paused = true)]
async fn success_of_a_delete_or_an_eviction_is_a_protobuf_status() {
    let api = simulated().await;
    create_map(&api, "a").await;
    bound_pod(&api, "p").await;
    let eviction = wire::protobuf::envelope("policy/v1beta1", "Eviction", b"\x0a\x03\x0a\x01p");
    let options = wire::protobuf::envelope("v1", "DeleteOptions", b"\x08\x00");
    for (line, body) in [
        (&*format!("DELETE {MAPS}/a"), options),
        ("POST /api/v1/namespaces/default/pods/p/eviction", eviction),
    ] {
        let headers = [("content-type", PROTOBUF), ("accept", PROTOBUF)];
        let (kind, status) = unwrapped(send(&api, line, &headers, body).await.body());
        assert_eq!(
            (&*kind, &*text(&status, &[2])),
            ("Status", "Success"),
            "{line}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn aggregated_discovery_is_served_in_protobuf() {
    let api = simulated().await;
    let accept = format!("{PROTOBUF};g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
    let (kind, list) = unwrapped(
        send(&api, "GET /api", &[("accept", &accept)], "")
            .await
            .body(),
    );
    assert_eq!(
        (&*kind, &*text(&list, &[2, 2, 2, 1])),
        ("APIGroupDiscoveryList", "bindings")
    );
}

#[tokio::test(start_paused = true)]
async fn openapi_v2_follows_a_definition_in_json_and_protobuf() {
    const NAME: &str = "com.example.v1.Foo";
    let api = simulated().await;
    let before = send(&api, "GET /openapi/v2", &[], "").await;
    let known = [("if-none-match", before.headers()["etag"].to_str().unwrap())];
    assert_eq!(
        send(&api, "GET /openapi/v2", &known, "").await.status(),
        304
    );
    let properties = json!({
        "size": {"type": "integer", "default": 1, "anyOf": [{"minimum": 1}]},
        "maybe": {"type": "array", "nullable": true, "items": {"type": "string"}},
        "open": anything(),
    });
    let spec = json!({"type": "object", "required": ["size", "maybe"], "properties": properties});
    define(
        &api,
        json!({"type": "object", "properties": {"spec": spec}}),
    )
    .await;

    let document = json_of(&send(&api, "GET /openapi/v2", &known, "").await);
    let published = &document["definitions"][NAME]["properties"];
    let open = json!({"x-kubernetes-preserve-unknown-fields": true});
    let properties = json!({"size": {"type": "integer"}, "maybe": {}, "open": open});
    assert_eq!(
        published["spec"],
        json!({"type": "object", "required": ["size"], "properties": properties})
    );
    assert!(
        published["metadata"]["$ref"].is_string() && published["kind"]["description"].is_string()
    );

    let accept = [(
        "accept",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    )];
    let binary = send(&api, "GET /openapi/v2", &accept, "").await.into_body();
    let definitions: Vec<_> = all(&binary, 9)
        .into_iter()
        .flat_map(|part| all(part, 1))
        .collect();
    assert_eq!(
        definitions.len(),
        document["definitions"].as_object().unwrap().len()
    );
    let foo = definitions
        .iter()
        .find(|pair| text(pair, &[1]) == NAME)
        .unwrap();
    assert_eq!(text(foo, &[2, 22, 1]), "object");
    assert_eq!(text(foo, &[2, 31, 1]), "x-kubernetes-group-version-kind");

    write(
        &api,
        &format!("DELETE {DEFINITIONS}/foos.example.com"),
        json!({}),
    )
    .await;
    settle(&api).await;
    assert_eq!(
        send(&api, "GET /openapi/v2", &known, "").await.status(),
        304
    );
}

#[tokio::test(start_paused = true)]
async fn every_published_patch_type_is_accepted() {
    let api = simulated().await;
    define(&api, anything()).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    create_map(&api, "a").await;
    let v2 = get(&api, "/openapi/v2").await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    for (objects, group, body, count) in [
        (FOOS, "apis/example.com/v1", foo("a"), 3),
        (MAPS, "api/v1", map, 4),
    ] {
        let path = objects.replace("default", "{namespace}") + "/{name}";
        let v3 = get(&api, &format!("/openapi/v3/{group}")).await;
        let content = v3["paths"][&path]["patch"]["requestBody"]["content"]
            .as_object()
            .unwrap();
        let types: Vec<&str> = content.keys().map(String::as_str).collect();
        assert_eq!(types.len(), count);
        assert_eq!(v2["paths"][&path]["patch"]["consumes"], json!(types));
        for media in types {
            let body = if media.contains("json-patch") {
                json!([])
            } else {
                body.clone()
            };
            let line = format!("PATCH {objects}/a?fieldManager=m");
            let response = send(&api, &line, &[("content-type", media)], body.to_string()).await;
            assert_eq!(response.status(), 200, "{media}: {response:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn openapi_v3_is_negotiated_and_has_the_same_schemas_in_protobuf() {
    const LINE: &str = "GET /openapi/v3/apis/example.com/v1";
    let api = simulated().await;
    let size = json!({"type": "string", "default": "large", "enum": ["large"]});
    define(
        &api,
        json!({"type": "object", "properties": {"size": size}}),
    )
    .await;
    let json = send(&api, LINE, &[], "").await;
    let known = ("if-none-match", json.headers()["etag"].to_str().unwrap());
    assert_eq!(send(&api, LINE, &[known], "").await.status(), 304);
    assert_eq!(
        send(&api, LINE, &[("accept", "text/html")], "")
            .await
            .status(),
        406
    );

    let media = "application/com.github.proto-openapi.spec.v3@v1.0+protobuf";
    let binary = send(&api, LINE, &[("accept", media), known], "").await;
    assert_eq!(binary.headers()["content-type"], media.replace('@', "."));
    let (json, binary) = (json_of(&json), binary.into_body());
    let count = |object: &Value| object.as_object().unwrap().len();
    assert_eq!(all(field(&binary, &[4]), 1).len(), count(&json["paths"]));
    let schemas = all(field(&binary, &[5, 1]), 1);
    assert_eq!(schemas.len(), count(&json["components"]["schemas"]));
    let named = |pairs: &[&[u8]], name: &str| {
        let pair = pairs.iter().find(|pair| text(pair, &[1]) == name);
        field(pair.unwrap(), &[2, 1]).to_vec()
    };
    let foo = named(&schemas, "com.example.v1.Foo");
    let properties = all(field(&foo, &[31]), 1);
    let size = named(&properties, "size");
    assert_eq!(text(&size, &[25]), "string");
    assert_eq!(text(&size, &[33, 3]), "large");
    assert_eq!(text(&size, &[24, 2]), r#""large""#);
    assert!(text(&named(&properties, "metadata"), &[26, 2, 1]).ends_with(".ObjectMeta"));
}

#[tokio::test(start_paused = true)]
async fn immutable_secret_of_the_first_release_is_served_normalised_and_can_be_labelled() {
    const STORED: &str = r#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s","namespace":"default","uid":"u","creationTimestamp":"2026-01-01T00:00:00Z"},"data":{"a":"YWJj\nZGVm\n","b":null},"immutable":true,"type":"Opaque"}"#;
    let api = simulated().await;
    let key = "/registry/core/secrets/default/s";
    api.server().store.put(key, STORED).await.unwrap();
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = format!("{secrets}/s");
    let data = json!({"a": "YWJjZGVm", "b": ""});
    assert_eq!(get(&api, &secret).await["data"], data);
    assert_eq!(get(&api, secrets).await["items"][0]["data"], data);
    let binary = send(&api, &format!("GET {secret}"), &[("accept", PROTOBUF)], "").await;
    assert_eq!(text(&unwrapped(binary.body()).1, &[2, 2]), "abcdef");
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(
        write(&api, &format!("PATCH {secret}"), label).await["data"],
        data
    );
}
