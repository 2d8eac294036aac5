//! For each limit of the API server, an input that is past it.
//!
//! The inputs expect the kind Foo with [`schema`], and the [`targets`].

use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const FOOS: &str = "/apis/example.com/v1/namespaces/default/foos";
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// A request, and the rejection that it must get.
#[derive(Debug)]
pub struct Oversized {
    /// The limit, and the way in which it is exceeded.
    pub name: &'static str,
    /// The HTTP method.
    pub method: &'static str,
    /// The path, with its query.
    pub path: String,
    /// The `Content-Type`.
    pub media: &'static str,
    /// The request body.
    pub body: Vec<u8>,
    /// The expected HTTP status.
    pub code: u16,
    /// A part of the message.
    pub message: &'static str,
}

/// Returns a schema with any `spec`, and a list whose items get a default of 64 KiB.
pub fn schema() -> Value {
    let text = json!({"type": "string", "default": "x".repeat(64 << 10)});
    let item = json!({"type": "object", "properties": {"text": text}});
    let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let properties = json!({"spec": spec, "defaulted": {"type": "array", "items": item}});
    json!({"type": "object", "properties": properties})
}

/// Returns an object that is `depth` levels deep.
pub fn nested(depth: usize, key: &str) -> String {
    format!(r#"{{"{key}":"#).repeat(depth - 1) + "{}" + &"}".repeat(depth - 1)
}

/// Returns `count` items, separated by commas.
pub fn joined(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(",")
}

fn foo(fields: &str) -> String {
    format!(
        r#"{{"apiVersion":"example.com/v1","kind":"Foo","metadata":{{"name":"new"}},{fields}}}"#
    )
}

fn map_with_metadata(fields: &str) -> String {
    format!(r#"{{"metadata":{{"name":"new",{fields}}}}}"#)
}

/// Wraps `inner` in one length-delimited field for each number, from the inside out.
fn protobuf(numbers: impl IntoIterator<Item = usize>, inner: &[u8]) -> Vec<u8> {
    let message = numbers
        .into_iter()
        .chain([2])
        .fold(inner.to_vec(), |inner, number| {
            let mut outer = Vec::new();
            for mut varint in [number << 3 | 2, inner.len()] {
                while varint >= 0x80 {
                    outer.push(varint as u8 | 0x80);
                    varint >>= 7;
                }
                outer.push(varint as u8);
            }
            [outer, inner].concat()
        });
    [b"k8s\0", &message[..]].concat()
}

fn aliases(levels: usize, leaf: &str) -> String {
    let level = |n: usize| format!("x{n}: &x{n} [{}]\n", joined(10, |_| format!("*x{}", n - 1)));
    format!("x0: &x0 {leaf}\n") + &(1..=levels).map(level).collect::<String>()
}

/// Returns all inputs.
#[rustfmt::skip]
pub fn all() -> Vec<Oversized> {
    let (map, foo_target) = (format!("{MAPS}/target"), format!("{FOOS}/target"));
    let post = |path: &str, media, body: String| ("POST", path.to_owned(), media, body.into_bytes());
    let patch = |path: &str, media, body: String| ("PATCH", path.to_owned(), media, body.into_bytes());
    let list = |query: String| ("GET", format!("{MAPS}?{query}"), JSON, Vec::new());
    let apply = |body| patch(&format!("{FOOS}/new?fieldManager=m"), APPLY, body);
    let text = |bytes: usize| "x".repeat(bytes);
    let zeros = |count| joined(count, |_| "0".into());
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let manager = |fields: &str| format!(
        r#"{{"manager":"m","operation":"Apply","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{fields}}}"#
    );
    let copy = |from: &str, to: String| format!(r#"{{"op":"copy","from":"{from}","path":"{to}"}}"#);
    let add = |path: &str, value: String| format!(r#"{{"op":"add","path":"{path}","value":{value}}}"#);
    let owners = joined(10_000, |n| format!(r#"{{"uid":"u","name":"{n}"}}"#));
    let finalizers = joined(15_000, |n| format!(r#""a/{n}""#));
    let repeated = joined(5_000, |_| r#"{"name":"c","env":[{"name":"e"}]}"#.into());
    let variables = joined(5_000, |n| format!(r#"{{"name":"e{n}"}}"#));
    let templates = "/api/v1/namespaces/default/podtemplates/target";
    let long_zero = format!("0.{}", "0".repeat(1 << 20));
    let rows = [
        ("body", post(MAPS, JSON, text(4 << 20)), 413, "limit is 3145728"),
        ("object, by a patch", patch(&foo_target, JSON_PATCH, format!("[{},{}]",
            add("/spec/a", format!(r#""{}""#, text(2 << 20))), copy("/spec/a", "/spec/b".into()))),
            413, "managedFields, limit is 3145728"),
        ("object, by defaults", post(FOOS, JSON, foo(&format!(r#""defaulted":[{}]"#, joined(50_000, |_| "{}".into())))),
            413, "managedFields, limit is 3145728"),
        ("object, by managedFields", post(FOOS, JSON, foo(&format!(r#""spec":{{"{}":1}}"#, text(2 << 20)))),
            413, "managedFields, limit is 3145728"),
        ("depth of a body", post(FOOS, JSON, foo(&format!(r#""spec":{}"#, nested(100_000, "a")))), 400, "exceeded max depth"),
        ("depth of an object", post(FOOS, JSON, foo(&format!(r#""spec":{}"#, nested(130, "a")))), 400, "limit is 120"),
        ("depth of generated fieldsV1", post(FOOS, JSON, foo(&format!(r#""spec":{}"#, nested(118, "a")))), 400, "limit is 120"),
        ("depth of sent fieldsV1", post(MAPS, JSON, map_with_metadata(&format!(r#""managedFields":[{}]"#, manager(&nested(130, "f:a"))))),
            400, "limit is 120"),
        ("depth, in a dry run", post(&format!("{FOOS}?dryRun=All"), JSON, foo(&format!(r#""spec":{}"#, nested(496, "a")))), 400, "limit is 120"),
        ("depth, by a merge patch", patch(&foo_target, MERGE_PATCH, format!(r#"{{"spec":{}}}"#, nested(130, "a"))), 400, "limit is 120"),
        ("depth, by apply", apply(foo(&format!(r#""spec":{}"#, nested(130, "a")))), 400, "limit is 120"),
        ("depth, by copies", patch(&map, JSON_PATCH, format!("[{},{}]", add("/x", nested(400, "a")),
            joined(8, |n| copy("/x", format!("/x{}", "/a".repeat(400 << n)))))), 422, "limit is 500"),
        ("depth, by moves", patch(&map, JSON_PATCH, format!(r#"[{},{},{{"op":"move","from":"/y","path":"/x{}"}}]"#,
            add("/x", nested(400, "a")), add("/y", nested(400, "a")), "/a".repeat(400))), 422, "limit is 500"),
        ("depth of YAML", post(MAPS, YAML, "- ".repeat(100_000)), 400, "yaml"),
        ("depth of protobuf", ("POST", definitions.to_owned(), PROTOBUF,
            protobuf(std::iter::repeat_n(28, 2_000).chain([1, 4, 7, 2]), b"")), 400, "exceeded max depth"),
        ("values", post(FOOS, JSON, foo(&format!(r#""spec":{{"a":[{}]}}"#, zeros(1_000_000)))), 413, "JSON values, limit is 250000"),
        ("values, by apply", apply(foo(&format!(r#""spec":{{"a":[{}]}}"#, zeros(300_000)))), 413, "JSON values, limit is 250000"),
        ("values, by copies", patch(&foo_target, JSON_PATCH, format!("[{},{}]", add("/spec/a", format!("[{}]", zeros(200_000))),
            copy("/spec/a", "/spec/b".into()))), 413, "JSON values, limit is 250000"),
        ("values in protobuf", ("POST", MAPS.to_owned(), PROTOBUF, protobuf([1], &b"\x72\0".repeat(1_000_000))), 400, "limit is 250000"),
        ("list items", post(MAPS, JSON, map_with_metadata(&format!(r#""finalizers":[{finalizers},{finalizers}]"#))), 413, "limit is 20000"),
        ("labels", post(MAPS, JSON, map_with_metadata(&format!(r#""labels":{{{}}}"#, joined(80_000, |n| format!(r#""k{n}":"""#))))),
            400, "limit is 10000"),
        ("resources", post(quotas, JSON, format!(r#"{{"spec":{{"hard":{{{}}}}}}}"#, joined(50_000, |n| format!(r#""a/{n}":1"#)))),
            400, "entries, limit is 1000"),
        ("managers", post(MAPS, JSON, map_with_metadata(&format!(r#""managedFields":[{}]"#, joined(2_000, |_| manager("{}"))))),
            413, "managedFields, limit is 1000"),
        ("name", post("/apis/rbac.authorization.k8s.io/v1/clusterroles", JSON, format!(r#"{{"metadata":{{"name":"{}"}}}}"#, text(100_000))),
            422, "16384 bytes"),
        ("number", post(FOOS, JSON, foo(r#""spec":{"a":1e400}"#)), 400, "1e400"),
        ("number, by apply", apply(foo(r#""spec":{"a":1e400}"#)), 400, "1e400"),
        ("number in embedded JSON", post("/apis/apps/v1/namespaces/default/controllerrevisions", JSON,
            r#"{"metadata":{"name":"new"},"revision":1,"data":{"a":-1e400}}"#.into()), 400, "1e400"),
        ("key of serde_json", post(FOOS, JSON, foo(r#""spec":{"$serde_json::private::RawValue":1}"#)), 400, "reserved"),
        ("exponent of a quantity", post(quotas, JSON, r#"{"spec":{"hard":{"cpu":"1e2147483647"}}}"#.into()), 400, "limit is 1000"),
        ("time", post(MAPS, JSON, map_with_metadata(r#""deletionTimestamp":"9999-12-31T23:59:59Z""#)), 400, "9999-12-30T22:00:00Z"),
        ("operations of a JSON patch", patch(&map, JSON_PATCH, format!("[{}]", joined(10_001, |_| add("/a", "1".into())))), 413, "10000"),
        ("copies of a JSON patch", patch(&foo_target, JSON_PATCH, format!("[{},{}]", add("/spec/a", format!(r#""{}""#, text(1_000))),
            joined(40, |n| copy("/spec", format!("/spec/k{n}"))))), 422, "limit is 3145728"),
        ("steps of a JSON patch", patch(&foo_target, JSON_PATCH, format!("[{},{}]", add("/spec/a", format!("[{}]", zeros(200_000))),
            joined(9_000, |_| add("/spec/a/200000", "0".into())))), 413, "limit is 64000000"),
        ("steps of a strategic patch", patch(templates, STRATEGIC_PATCH,
            format!(r#"{{"template":{{"spec":{{"containers":[{{"name":"c","env":[{variables}]}},{repeated}]}}}}}}"#)),
            413, "limit is 64000000"),
        ("steps of a JSON patch, by a long number", patch(&map, JSON_PATCH, format!("[{},{}]", add("/a", long_zero.clone()),
            joined(9_000, |_| r#"{"op":"test","path":"/a","value":0}"#.into()))), 413, "limit is 64000000"),
        ("steps of a strategic patch, by a long number", patch(templates, STRATEGIC_PATCH,
            format!(r#"{{"template":{{"spec":{{"containers":[{{"name":"c","ports":[{{"containerPort":{long_zero}}}]}},{}]}}}}}}"#,
                joined(5_000, |_| r#"{"name":"c","ports":[]}"#.into()))), 413, "limit is 64000000"),
        ("values in YAML", post(MAPS, YAML, format!("a: [{}0]", "0,".repeat(1_400_000))), 400, "limit is 250000"),
        ("nodes of YAML aliases", post(MAPS, YAML, aliases(6, "0")), 400, "excessive aliasing"),
        ("bytes of YAML aliases", post(MAPS, YAML, aliases(2, &text(1 << 20))), 400, "3145728 bytes"),
        ("YAML aliases, by apply", apply(aliases(9, "0")), 400, "excessive aliasing"),
        ("label selector", list(format!("labelSelector={}", joined(10_000, |_| "!a".into()))), 400, "limit is 256"),
        ("field selector", list(format!("fieldSelector={}", joined(1_000, |_| "metadata.name!=a".into()))), 400, "limit is 64"),
        ("causes", post(MAPS, JSON, map_with_metadata(&format!(r#""labels":{{{}}}"#, joined(10_000, |n| format!(r#""-{n}":"""#))))),
            422, "is invalid"),
        ("values shown in causes", post(MAPS, JSON, map_with_metadata(&format!(r#""ownerReferences":[{}]"#,
            owners.replace('{', r#"{"controller":true,"#)))), 422, "is invalid"),
        ("unknown fields", post(&format!("{MAPS}?fieldValidation=Strict"), JSON, format!("{{{}}}", joined(200_000, |n| format!(r#""u{n}":0"#)))),
            400, "unknown field"),
        ("duplicate fields", post(&format!("{MAPS}?fieldValidation=Strict"), JSON,
            format!(r#"{{"data":{{{}}}}}"#, joined(200_000, |n| format!(r#""k{}":"""#, n / 2)))), 400, "duplicate field"),
    ];
    let row = |(name, (method, path, media, body), code, message)| Oversized { name, method, path, media, body, code, message };
    rows.into_iter().map(row).collect()
}

/// Returns the objects that the inputs change, each with the path of its collection.
pub fn targets() -> [(&'static str, Value); 3] {
    let metadata = json!({"name": "target"});
    let template = json!({"spec": {"containers": [{"name": "c", "image": "i"}]}});
    [
        (MAPS, json!({"metadata": metadata})),
        (
            "/api/v1/namespaces/default/podtemplates",
            json!({"metadata": metadata, "template": template}),
        ),
        (
            FOOS,
            json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": metadata, "spec": {}}),
        ),
    ]
}
