//! Tests that stored objects are canonical and decodable, whichever route or release wrote them.

use super::test_fixture::*;
use k8s_openapi::{
    api::{autoscaling, certificates, coordination, core::v1 as core, policy, resource},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
#[allow(deprecated, reason = "a cached object has no other public path")]
use luthier_apiserver::{ApiServer, cache::Object};
use luthier_env::{Env, Rng};
use luthier_lab::oversized::nested;
use luthier_object::{
    body::{self, Validation},
    kinds::{Kind, Table},
    limits,
    managed_fields::{self, Manager},
    patch::{Patch, patched},
    schema::{self, Schema, Shape, TypeId},
    tree::Tree,
    wire,
};
use luthier_store::{MemoryStore, StoreExt};
use proptest::prelude::*;
use serde_json::{Value, json};

type Decode = fn(&[u8]) -> serde_json::Result<()>;

fn typed<K>() -> ([&'static str; 3], Decode)
where
    K: k8s_openapi::Resource + serde::de::DeserializeOwned,
{
    let decode = |text: &[u8]| serde_json::from_slice::<K>(text).map(drop);
    ([K::GROUP, K::VERSION, K::URL_PATH_SEGMENT], decode)
}

/// Between them these kinds have every shape of the schema in every position.
fn kinds() -> [([&'static str; 3], Decode); 10] {
    [
        typed::<core::Pod>(),
        typed::<core::Service>(),
        typed::<core::Secret>(),
        typed::<core::Event>(),
        typed::<coordination::v1::Lease>(),
        typed::<policy::v1::PodDisruptionBudget>(),
        typed::<certificates::v1::CertificateSigningRequest>(),
        typed::<resource::v1::ResourceClaim>(),
        typed::<autoscaling::v2::HorizontalPodAutoscaler>(),
        typed::<CustomResourceDefinition>(),
    ]
}

/// Returns JSON for a type: mostly of the right form, with the values that decoders disagree on.
fn generate(schema: &Schema, of: TypeId, depth: usize, rng: &mut Rng) -> String {
    const STRINGS: &[&str] = &[
        r#""a""#,
        r#""""#,
        r#""\ud83d""#,
        r#""\udc00\u0041\/\u001F""#,
    ];
    const NUMBERS: &[&str] = &["0", "-0", "7", "7", "-2147483648", "2147483648", "1.0"];
    const TIMES: &[&str] = &[
        r#""2016-12-31T23:59:60Z""#,
        r#""0000-01-01T00:00:00+00:00""#,
    ];
    const MICRO: &[&str] = &[
        r#""2016-12-31T23:59:60.000000Z""#,
        r#""1969-01-01T00:00:00.500000-24:00""#,
    ];
    const ANY: &[&str] = &[
        "true",
        "1e400",
        "-0",
        "[]",
        "{}",
        "[null]",
        r#"["a"]"#,
        r#"{"type":5}"#,
        r#"[{"required":[null]}]"#,
        r#"{"\ud800":1,"a":2,"a":3}"#,
        r#"{"$serde_json::private::RawValue":1}"#,
    ];
    let pick = |all: &[&str], rng: &mut Rng| all[rng.below(all.len() as u64) as usize].to_owned();
    match rng.below(200) {
        0..12 => return "null".into(),
        12 => return pick(ANY, rng),
        _ if depth == 0 => return "null".into(),
        _ => {}
    }
    match schema.shape(of) {
        Shape::String => pick(STRINGS, rng),
        Shape::Bytes => pick(&[r#""YWJj\nZA==\r\n""#, r#""YR==""#, "[1,2]"], rng),
        Shape::Int32 | Shape::Int64 | Shape::IntOrString => pick(NUMBERS, rng),
        Shape::Double => pick(&["1e308", "1.7976931348623158e308", "-0.0"], rng),
        Shape::Bool => pick(&["true", "false"], rng),
        Shape::Quantity { .. } => pick(
            &[
                "1.5",
                r#""1e-2147483648""#,
                r#""999999999999999999999999999.55Ei""#,
            ],
            rng,
        ),
        Shape::Time => pick(TIMES, rng),
        Shape::MicroTime => pick(MICRO, rng),
        Shape::Duration => pick(&[r#""90s""#], rng),
        Shape::Raw | Shape::Any | Shape::Either { .. } => pick(ANY, rng),
        Shape::List { item, .. } => format!("[{}]", generate(schema, *item, depth - 1, rng)),
        Shape::Map { value, .. } => {
            format!(
                "{{{}:{}}}",
                pick(STRINGS, rng),
                generate(schema, *value, depth - 1, rng)
            )
        }
        Shape::Struct { .. } => {
            let fields = schema.fields(of);
            let mut members = Vec::new();
            for field in fields
                .iter()
                .filter(|f| !matches!(&*f.name, "kind" | "apiVersion"))
            {
                if rng.below(fields.len() as u64) < 3 {
                    let value = generate(schema, field.of, depth - 1, rng);
                    members.push(format!(r#""{}":{value}"#, field.name));
                }
            }
            format!("{{{}}}", members.join(","))
        }
    }
}

/// Sends an object through every decoder, and returns the results that were accepted.
fn by_every_route(kind: &Kind, text: &str) -> Vec<Tree> {
    let quiet = Validation::Ignore;
    let read =
        |media, body: Vec<u8>| body::read(kind, Some(media), body.into(), quiet, &mut |_| {});
    let empty = read("application/json", b"{}".to_vec()).unwrap();
    let patch =
        |patch, body: String| patched(kind, &empty, patch, &body.into(), quiet, &mut |_| {});
    let mut sent = Tree::parse(text.to_owned().into()).unwrap();
    let root = sent.root();
    if sent.kind(root) != luthier_object::tree::Kind::Object {
        return Vec::new();
    }
    let add = |(name, at)| {
        let value = String::from_utf8(sent.bytes_at(at)).unwrap();
        format!(r#"{{"op":"add","path":"/{name}","value":{value}}}"#)
    };
    let operations = sent.fields(root).map(add).collect::<Vec<_>>().join(",");
    sent.set(root, "apiVersion", &kind.api_version());
    sent.set(root, "kind", &*kind.kind);
    let manager = Manager {
        name: "m".into(),
        applies: true,
        api_version: kind.api_version(),
        subresource: String::new(),
    };
    let config = sent.bytes().into();
    let now = "2026-01-01T00:00:00Z";
    let results = [
        read("application/json", text.into()),
        read("application/yaml", sent.bytes()),
        read(
            PROTOBUF,
            wire::to_protobuf(&kind.schema, kind.root, &sent, root),
        ),
        patch(Patch::Json, format!("[{operations}]")),
        patch(Patch::Merge, text.into()),
        patch(Patch::Strategic, text.into()),
        managed_fields::apply_request(kind, Some(&empty), &config, (&manager, "a"), true, now),
    ];
    results.into_iter().flatten().collect()
}

/// Returns how many routes accepted the object that a seed gives.
fn check_seed(seed: u64) -> usize {
    let table = Table::builtin();
    let mut accepted = 0;
    let mut rng = Env::simulated(seed).rng("objects");
    for ([group, version, plural], decode) in kinds() {
        let kind = table.resource(group, version, plural).unwrap();
        let resource = format!("{group}/{plural}");
        let text = generate(&kind.schema, kind.root, 10, &mut rng);
        for mut object in by_every_route(kind, &text) {
            schema::fill(&kind.schema, kind.root, &mut object);
            #[allow(deprecated, reason = "the encoder has no other public path")]
            let stored = luthier_apiserver::cache::encode(&object).unwrap();
            if limits::check_stored(&stored, None).is_err() {
                continue;
            }
            accepted += 1;
            let cached = Object::new(&resource, "a", stored.clone(), 1).unwrap();
            let (json, tree) = (cached.json(), cached.tree());
            // The server fills in the required times that an object lacks.
            let is_filled = tree.to_string().contains("0001-01-01T00:00:00");
            assert!(
                is_filled || cached.stored() == &stored,
                "not canonical: {text}"
            );
            assert_eq!(
                decode(&json).err().map(|e| e.to_string()),
                None,
                "{tree} from {text}"
            );
            let message = wire::to_protobuf(&kind.schema, kind.root, &tree, tree.root());
            wire::from_protobuf(&kind.schema, kind.root, &message).unwrap();
        }
    }
    accepted
}

proptest! {
    #[test]
    fn accepted_objects_are_canonical_and_decodable_by_typed_clients(seed: u64) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            prop_assert!(check_seed(seed) > 0, "the generator makes only invalid objects");
            Ok(())
        })?;
    }

    #[test]
    fn equal_strings_have_equal_bytes(text: String) {
        let units: String = text.encode_utf16().map(|unit| format!("\\u{unit:04X}")).collect();
        let document = |string: &str| format!(r#"{{{string}:{string},"managedFields":[{{"fieldsV1":{{{string}:{string}}}}}]}}"#);
        let plain = document(&serde_json::to_string(&text).unwrap());
        let [escaped, plain] = [document(&format!(r#""{units}""#)), plain].map(|t| Tree::parse(t.into()).unwrap());
        prop_assert_eq!(escaped.to_string(), plain.to_string());
        prop_assert!(!Tree::parse(escaped.bytes().into()).unwrap().source().irregular);
    }
}

#[test]
fn text_that_go_repairs_is_repaired_alike() {
    for (text, canonical) in [
        (&br#""cut \ud83d""#[..], "\"cut \u{fffd}\""),
        (br#""\ude00\ud83d\ude00""#, "\"\u{fffd}\u{1f600}\""),
        (b"\"\xf0\x9f\x98\"", "\"\u{fffd}\u{fffd}\u{fffd}\""),
        (b"[-0,-0.5]", "[0,-0.5]"),
        (
            br#"{"managedFields":[{"fieldsV1":{"a":1,"\u0061":"\ud800"}}]}"#,
            "{\"managedFields\":[{\"fieldsV1\":{\"a\":\"\u{fffd}\"}}]}",
        ),
    ] {
        assert_eq!(Tree::parse(text.into()).unwrap().to_string(), canonical);
    }
}

#[tokio::test(start_paused = true)]
async fn numbers_of_a_custom_resource_are_stored_as_go_writes_them() {
    let api = simulated().await;
    define(&api, anything()).await;
    let numbers = "[3.0,1e+06,0.10,-0.0,1e-7,1e21,9007199254740993,1e-400]";
    let body = foo("a")
        .to_string()
        .replacen('{', &format!(r#"{{"spec":{numbers},"#), 1);
    let response = send(&api, &format!("POST {FOOS}"), &[], body).await;
    let text = String::from_utf8_lossy(response.body());
    assert!(
        text.contains("[3,1000000,0.1,0,1e-7,1e+21,9007199254740993,0]"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn escaped_labels_and_fields_are_selected() {
    let api = simulated().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let body = r#"{"metadata":{"name":"a","labels":{"\u0061pp":"\u0077eb"}},"type":"a\"\u0062"}"#;
    send(&api, &format!("POST {secrets}"), &[], body).await;
    let query = "labelSelector=app=web&fieldSelector=type=a%22b";
    let list = get(&api, &format!("{secrets}?{query}")).await;
    assert_eq!(list["items"][0]["metadata"]["name"], "a", "{list}");
}

#[tokio::test(start_paused = true)]
async fn condition_without_a_time_is_decodable_by_typed_clients() {
    let api = simulated().await;
    let path = "/api/v1/namespaces/default/services/kubernetes";
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let written = write(&api, &format!("PATCH {path}/status"), status).await;
    assert_eq!(written, get(&api, path).await);
    serde_json::from_value::<core::Service>(written).unwrap();
}

#[tokio::test(start_paused = true)]
async fn yaml_is_valid_in_responses_and_must_be_text_in_requests() {
    let api = simulated().await;
    let line = format!("POST {MAPS}?dryRun=All");
    let yaml = "application/yaml";
    let headers = [("content-type", yaml), ("accept", yaml)];
    let text = "\u{feff}metadata: {name: a}\ndata: {a: b}\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let response = send(&api, &line, &headers, utf16).await;
    let (json, _) = wire::from_yaml_bytes(response.body()).unwrap();
    let object: Value = serde_json::from_slice(&json).unwrap();
    let fields = &object["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(fields, &json!({"f:data": {".": {}, "f:a": {}}}));
    let latin1 = b"metadata: {name: a}\ndata: {a: caf\xe9}\n".to_vec();
    assert_eq!(send(&api, &line, &headers, latin1).await.status(), 400);
}

#[tokio::test(start_paused = true)]
async fn objects_of_earlier_releases_are_read_selected_updated_and_deleted() {
    let env = Env::simulated(1);
    let store = std::sync::Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store.clone())
        .build()
        .await
        .unwrap();
    define(&api, anything()).await;
    let managed = |fields: String| {
        let entry = r#""manager":"m","operation":"Update","apiVersion":"example.com/v1","fieldsType":"FieldsV1""#;
        format!(r#","managedFields":[{{{entry},"fieldsV1":{fields}}}]"#)
    };
    for (name, metadata, spec, is_decodable) in [
        (
            "surrogate",
            r#","annotations":{"a":"cut \ud83d"}"#.to_owned(),
            "{}".to_owned(),
            true,
        ),
        (
            "number",
            managed(r#"{"f:a":1e400}"#.into()),
            r#"{"a":[1e400,-0]}"#.into(),
            true,
        ),
        ("fields", managed(nested(498, "f:a")), "{}".into(), true),
        ("deep", managed(nested(497, "f:a")), nested(496, "a"), false),
        (
            "large",
            String::new(),
            format!(r#"{{"a":"{}"}}"#, "x".repeat(3_500_000)),
            true,
        ),
    ] {
        let known = r#""namespace":"default","uid":"u","generation":1,"finalizers":["a/b"],"labels":{"app":"\u0077eb"}"#;
        let text = format!(
            r#"{{"kind":"Foo","apiVersion":"example.com/v1","metadata":{{"name":"{name}",{known}{metadata}}},"spec":{spec}}}"#
        );
        let key = format!("/registry/example.com/foos/default/{name}");
        store.put(key, text).await.unwrap();
        let list = send(&api, &format!("GET {FOOS}?labelSelector=app=web"), &[], "").await;
        assert!(
            String::from_utf8_lossy(list.body()).contains(name),
            "{name}"
        );
        let decoded = serde_json::from_slice::<Value>(list.body());
        assert_eq!(decoded.is_ok(), is_decodable, "{name}");
        for (method, header, body, code) in [
            ("GET", ("accept", "application/yaml"), "", 200),
            (
                "PATCH",
                ("content-type", "application/merge-patch+json"),
                r#"{"metadata":{"labels":null}}"#,
                200,
            ),
            ("DELETE", ("accept", "*/*"), "", 200),
            (
                "PATCH",
                ("content-type", "application/merge-patch+json"),
                r#"{"metadata":{"finalizers":null}}"#,
                200,
            ),
            ("GET", ("accept", "*/*"), "", 404),
        ] {
            let response = send(&api, &format!("{method} {FOOS}/{name}"), &[header], body).await;
            let text = String::from_utf8_lossy(response.body());
            assert_eq!(response.status(), code, "{method} {name}: {text:.300}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn mistyped_nested_schema_is_rejected_and_dropped_from_a_stored_definition() {
    let api = simulated().await;
    let list = json!({"type": "array", "items": {"type": "integer", "minimum": "5"}});
    let object = definition(json!({"type": "object", "properties": {"list": list}}));
    let response = send(
        &api,
        &format!("POST {DEFINITIONS}"),
        &[],
        object.to_string(),
    )
    .await;
    assert_eq!(response.status(), 400);
    let resource = "apiextensions.k8s.io/customresourcedefinitions";
    let stored = Object::new(resource, "foos.example.com", object.to_string().into(), 1).unwrap();
    stored.to::<CustomResourceDefinition>().unwrap();
    assert!(
        stored
            .tree()
            .to_string()
            .contains(r#""items":{"type":"integer"}"#)
    );
}
