#![allow(deprecated, reason = "the former functions need no server")]

use super::*;
use luthier_object::{kinds::Table, schema::fill};

fn definition(schema: &str, more: &str) -> Tree {
    let json = format!(
        r#"{{"metadata":{{"name":"foos.example.com"}},"spec":{{"group":"example.com","scope":"Namespaced",
            "names":{{"kind":"Foo","plural":"foos","singular":"foo","listKind":"FooList"}},
            "versions":[{{"name":"v1","served":true,"storage":true,"schema":{{"openAPIV3Schema":{schema}}}{more}}},
                        {{"name":"v1beta1","served":true,"storage":false,"deprecated":true}}]}},
            "status":{{"conditions":[{{"type":"Established","status":"True"}}]}}}}"#
    );
    Tree::parse(json.into()).unwrap()
}

fn kind(schema: &str) -> Kind {
    let mut all = kinds(&definition(schema, ""));
    all.remove(0)
}

fn read(kind: &Kind, json: &str) -> (String, Vec<String>, Vec<String>) {
    let mut tree = Tree::parse(json.to_owned().into()).unwrap();
    let problems = decode(kind, &mut tree).unwrap();
    fill(&kind.schema, kind.root, &mut tree);
    let errors = validate(kind, "", None, &tree);
    (
        tree.to_string(),
        problems,
        errors.iter().map(ToString::to_string).collect(),
    )
}

#[test]
fn a_definition_makes_a_kind_for_each_served_version() {
    let definition = definition(r#"{"type":"object"}"#, r#","subresources":{"status":{}}"#);
    let table = with_definitions(&Table::builtin(), [&definition]);
    let stable = table.resource("example.com", "v1", "foos").unwrap();
    assert!(stable.namespaced && stable.subresource("status").is_some());
    let old = table.resource("example.com", "v1beta1", "foos").unwrap();
    let warning = old.definition.as_ref().unwrap().warning.as_deref();
    assert_eq!(
        warning,
        Some("example.com/v1beta1 Foo is deprecated; use example.com/v1 Foo")
    );
    assert_eq!(stable.storage_hash, old.storage_hash);
}

#[test]
fn unknown_fields_are_pruned_and_defaults_applied() {
    let kind = kind(
        r#"{"type":"object","properties":{"spec":{"type":"object","properties":{
            "a":{"type":"string","default":"x"},"n":{"type":"string","nullable":true},
            "free":{"type":"object","x-kubernetes-preserve-unknown-fields":true}}}}}"#,
    );
    let (kept, problems, errors) = read(
        &kind,
        r#"{"kind":"Foo","spec":{"a":null,"n":null,"z":1,"free":{"q":{}}},"metadata":{"y":1}}"#,
    );
    assert_eq!(
        kept,
        r#"{"kind":"Foo","spec":{"a":"x","n":null,"free":{"q":{}}},"metadata":{}}"#
    );
    assert_eq!(
        problems,
        [r#"unknown field "metadata.y""#, r#"unknown field "spec.z""#]
    );
    assert!(errors.is_empty(), "{errors:?}");
}

#[test]
fn fault_under_an_empty_key_is_not_reported_at_its_map() {
    let kind = kind(
        r#"{"type":"object","properties":{"m":{"type":"object","additionalProperties":{"type":"string","maxLength":1}}}}"#,
    );
    let (_, _, errors) = read(&kind, r#"{"m":{"":"ab"}}"#);
    assert!(errors[0].starts_with("m.: Too long"), "{errors:?}");
}

#[test]
fn list_passes_as_a_string_only_under_a_known_format() {
    for (format, passes) in [
        ("byte", true),
        ("date-time", true),
        ("odd", false),
        ("", false),
    ] {
        let field = format!(r#"{{"type":"string","format":"{format}","maxLength":1}}"#);
        let kind = kind(&format!(
            r#"{{"type":"object","properties":{{"b":{field}}}}}"#
        ));
        let (kept, _, errors) = read(&kind, r#"{"b":[1,2]}"#);
        assert_eq!(errors.is_empty(), passes, "{format}: {errors:?}");
        assert_eq!(kept, r#"{"b":[1,2]}"#);
    }
}

#[test]
fn schema_violations_have_kubernetes_messages() {
    let kind = kind(
        r#"{"type":"object","properties":{"spec":{"type":"object","required":["r"],"properties":{"r":{},
            "n":{"type":"integer","maximum":5},"e":{"type":"string","enum":["a","b"]},
            "any":{"type":"integer","anyOf":[{"minimum":10},{"maximum":2}]},
            "set":{"type":"array","items":{"type":"string"},"x-kubernetes-list-type":"set"}}}}}"#,
    );
    let (_, _, errors) = read(&kind, r#"{"spec":{"n":9,"e":"c","any":5,"set":["a","a"]}}"#);
    let wanted = [
        "spec.n: Invalid value: 9: spec.n in body should be less than or equal to 5",
        r#"spec.e: Unsupported value: "c": supported values: "a", "b""#,
        r#"<nil>: Invalid value: "": "spec.any" must validate at least one schema (anyOf)"#,
        "spec.any: Invalid value: 5: spec.any in body should be greater than or equal to 10",
        "spec.r: Required value",
        r#"spec.set[1]: Duplicate value: "a""#,
    ];
    assert_eq!(errors, wanted);
    let (_, _, errors) = read(&kind, r#"{"spec":{"r":1,"n":"x"}}"#);
    assert_eq!(
        errors,
        [r#"spec.n: Invalid value: "string": spec.n in body must be of type integer: "string""#]
    );
}

#[test]
fn unchanged_values_are_not_validated_on_update() {
    let kind =
        kind(r#"{"type":"object","properties":{"a":{"type":"integer"},"b":{"type":"integer"}}}"#);
    let tree = |json: &str| Tree::parse(json.to_owned().into()).unwrap();
    let (old, new) = (tree(r#"{"a":"x","b":1}"#), tree(r#"{"a":"x","b":"y"}"#));
    assert_eq!(validate(&kind, "", Some(&old), &new).len(), 1);
}

#[test]
fn versions_are_ordered_by_their_stage_first() {
    let mut versions = [
        "v1alpha1",
        "v2",
        "v1",
        "v10",
        "v2beta1",
        "foo1",
        "v11alpha2",
    ];
    versions.sort_by_key(|version| std::cmp::Reverse(priority(version)));
    assert_eq!(
        versions,
        [
            "v10",
            "v2",
            "v1",
            "v2beta1",
            "v11alpha2",
            "v1alpha1",
            "foo1"
        ]
    );
}

#[test]
fn first_definition_keeps_a_conflicting_name() {
    let mut first = definition(r#"{"type":"object"}"#, "");
    assert!(accepted(&first, [&first]).write(&mut first, "2020-01-01T00:00:00Z"));
    assert!(!accepted(&first, [&first]).write(&mut first, "2020-01-02T00:00:00Z"));
    let text = first
        .to_string()
        .replace("foos", "bars")
        .replace("\"acceptedNames\"", "\"x\"");
    let second = Tree::parse(text.into()).unwrap();
    assert!(!accepted(&second, [&first, &second]).is_accepted());
}

/// Returns whether `value` is valid as the field `spec` with `schema`.
fn is_valid(schema: &str, value: &str) -> bool {
    let kind = kind(&format!(
        r#"{{"type":"object","properties":{{"spec":{schema}}}}}"#
    ));
    read(&kind, &format!(r#"{{"spec":{value}}}"#)).2.is_empty()
}

#[test]
fn each_restricting_keyword_is_enforced() {
    let embedded = r#"{"type":"object","x-kubernetes-embedded-resource":true,
        "x-kubernetes-preserve-unknown-fields":true,
        "properties":{"kind":{"type":"string","maxLength":3}}}"#;
    let pod = r#"{"apiVersion":"v1","kind":"Pod"}"#;
    for (schema, good, bad) in [
        (
            r#"{"type":"integer"}"#,
            "9223372036854775807",
            "9223372036854775808",
        ),
        (
            r#"{"type":"integer","format":"int32"}"#,
            "2147483647",
            "2147483648",
        ),
        (r#"{"type":"number","format":"float"}"#, "1e38", "1e39"),
        (
            r#"{"type":"integer","maximum":9007199254740992}"#,
            "9007199254740992",
            "9007199254740993",
        ),
        (r#"{"type":"number","minimum":0.5}"#, "1", "0"),
        (r#"{"type":"number","multipleOf":0.1}"#, "0.3", "0.35"),
        (
            r#"{"type":"integer","multipleOf":2}"#,
            "9007199254740994",
            "9007199254740993",
        ),
        (
            r#"{"x-kubernetes-int-or-string":true,"anyOf":[{"pattern":"%$"}]}"#,
            r#""1%""#,
            r#""1""#,
        ),
        (
            r#"{"x-kubernetes-preserve-unknown-fields":true,"maxLength":9,"maxItems":1}"#,
            r#""abc""#,
            "[1,2]",
        ),
        (
            r#"{"type":"object","additionalProperties":false}"#,
            "{}",
            r#"{"a":1}"#,
        ),
        (
            r#"{"type":"string","not":{"enum":["a"]}}"#,
            "null",
            r#""a""#,
        ),
        (embedded, pod, r#"{"apiVersion":"v1","kind":"Node"}"#),
        (embedded, pod, r#"{"apiVersion":"","kind":"Pod"}"#),
        (
            embedded,
            pod,
            r#"{"apiVersion":"v1","kind":"Pod","metadata":{"labels":{"-":""}}}"#,
        ),
        (
            embedded,
            pod,
            r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a/b"}}"#,
        ),
    ] {
        assert!(is_valid(schema, good), "{schema} {good}");
        assert!(!is_valid(schema, bad), "{schema} {bad}");
    }
}

#[test]
fn schema_restricts_the_name_of_an_object() {
    let kind = kind(
        r#"{"type":"object","properties":{"metadata":{"type":"object","properties":{
            "name":{"type":"string","pattern":"^a"}}}}}"#,
    );
    assert!(read(&kind, r#"{"metadata":{"name":"a"}}"#).2.is_empty());
    assert_eq!(read(&kind, r#"{"metadata":{"name":"b"}}"#).2.len(), 1);
}

#[test]
fn unchanged_item_is_exempt_only_in_a_list_of_type_map() {
    let list = |extensions: &str| {
        kind(&format!(
            r#"{{"type":"object","properties":{{"l":{{"type":"array"{extensions},"items":{{
                "type":"object","properties":{{"k":{{"type":"string","maxLength":1}}}}}}}}}}}}"#
        ))
    };
    let tree = |json: &str| Tree::parse(json.to_owned().into()).unwrap();
    let old = tree(r#"{"l":[{"k":"long"}]}"#);
    let keyed = list(r#","x-kubernetes-list-type":"map","x-kubernetes-list-map-keys":["k"]"#);
    let inserted = tree(r#"{"l":[{"k":"a"},{"k":"long"}]}"#);
    assert!(validate(&keyed, "", Some(&old), &inserted).is_empty());
    let appended = tree(r#"{"l":[{"k":"long"},{"k":"a"}]}"#);
    assert_eq!(validate(&list(""), "", Some(&old), &appended).len(), 1);
}

#[test]
fn replica_counts_must_fit_a_scale() {
    let scale = r#","subresources":{"scale":{
        "specReplicasPath":".spec.n","statusReplicasPath":".status.n"}}"#;
    let open = r#"{"type":"object","x-kubernetes-preserve-unknown-fields":true}"#;
    let kind = kinds(&definition(open, scale)).remove(0);
    for (object, errors) in [
        (r#"{"spec":{"n":2147483647}}"#, 0),
        (r#"{"spec":{"n":2147483648},"status":{"n":-1}}"#, 2),
        (r#"{"spec":{"n":"1"}}"#, 1),
    ] {
        assert_eq!(read(&kind, object).2.len(), errors, "{object}");
    }
}

#[test]
fn errors_and_their_paths_are_bounded() {
    let kind = kind(
        r#"{"type":"object","properties":{"spec":{"type":"object","additionalProperties":{
            "type":"array","items":{"type":"string"}}}}}"#,
    );
    let key = "k".repeat(100_000);
    let items = ["1"; 10_000].join(",");
    let (_, _, errors) = read(&kind, &format!(r#"{{"spec":{{"{key}":[{items}]}}}}"#));
    assert_eq!(errors.len(), luthier_object::limits::MAX_CAUSES);
    assert!(errors.iter().all(|error| error.len() < 2_000));
}
