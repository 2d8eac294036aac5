use super::*;
use crate::kinds::Table;

fn tree(json: &str) -> Tree {
    Tree::parse(json.to_owned().into()).unwrap()
}

fn after_json(object: &str, patch: &str) -> Option<String> {
    let mut object = tree(object);
    json(&mut object, &tree(patch))
        .ok()
        .map(|()| object.to_string())
}

#[test]
fn untouched_values_are_printed_in_go_struct_order() {
    let table = Table::builtin();
    let kind = table.resource("", "v1", "configmaps").unwrap();
    let old = tree(r#"{"kind":"ConfigMap","metadata":{"uid":"u","name":"c"},"data":{"b":"1"}}"#);
    for (patch, body, shown) in [
        (
            Patch::Json,
            r#"[{"op":"add","path":"/data/a","value":5}]"#,
            r#"{"data":{"a":5,"b":"1"},"kind":"ConfigMap","metadata":{"name":"c","uid":"u"}}"#,
        ),
        (
            Patch::Merge,
            r#"{"metadata":{"labels":5}}"#,
            r#"{"data":{"b":"1"},"kind":"ConfigMap","metadata":{"labels":5,"name":"c","uid":"u"}}"#,
        ),
    ] {
        let strict = crate::body::Validation::Strict;
        let refused = patched(kind, &old, patch, &body.into(), strict, &mut |_| {});
        let message = refused.unwrap_err().message;
        let shown = crate::status::go_quote(shown);
        assert!(message.contains(&shown), "{message} has no {shown}");
    }
}

#[test]
fn json_patch_has_the_quirks_of_kubernetes() {
    let object = r#"{"a":"1","l":["x","y"]}"#;
    for (patch, wanted) in [
        (
            r#"[{"op":"replace","path":"/b","value":1}]"#,
            Some(r#"{"a":"1","l":["x","y"],"b":1}"#),
        ),
        (
            r#"[{"op":"copy","from":"/none","path":"/b"}]"#,
            Some(r#"{"a":"1","l":["x","y"],"b":null}"#),
        ),
        (
            r#"[{"op":"test","path":"/none","value":null}]"#,
            Some(object),
        ),
        (
            r#"[{"op":"replace","path":"/l/-1","value":"z"}]"#,
            Some(r#"{"a":"1","l":["x","z"]}"#),
        ),
        (
            r#"[{"op":"move","from":"/a","path":"/l/0"}]"#,
            Some(r#"{"l":["1","x","y"]}"#),
        ),
        (
            r#"[{"op":"add","path":"a/b~1c","value":2}]"#,
            Some(r#"{"a":"1","l":["x","y"],"b/c":2}"#),
        ),
        (r#"[{"op":"remove","path":"/none"}]"#, None),
        (r#"[{"op":"add","path":"/l/9","value":1}]"#, None),
        (r#"[{"op":"add"}]"#, None),
    ] {
        assert_eq!(after_json(object, patch).as_deref(), wanted, "{patch}");
    }
}

#[test]
fn json_patch_inserts_and_removes_at_both_ends_and_in_the_middle() {
    let add = |path: &str| format!(r#"{{"op":"add","path":"/{path}","value":0}}"#);
    let remove = |path: &str| format!(r#"{{"op":"remove","path":"/{path}"}}"#);
    for (object, operations, wanted) in [
        ("[]", [add("0"), add("-")], Some("[0,0]")),
        ("[1,2]", [add("0"), add("2")], Some("[0,1,0,2]")),
        ("[1,2]", [add("2"), add("-")], Some("[1,2,0,0]")),
        ("[1,2]", [add("-1"), add("-4")], Some("[0,1,2,0]")),
        ("[1,2]", [remove("-1"), add("-")], Some("[1,0]")),
        ("[1]", [remove("0"), add("-")], Some("[0]")),
        ("[1,2,3]", [remove("1"), remove("0")], Some("[3]")),
        ("[1]", [add("0"), add("3")], None),
        ("[1]", [add("0"), remove("2")], None),
        ("[1]", [add("0"), remove("-3")], None),
        (r#"{"a":1}"#, [remove("a"), add("b")], Some(r#"{"b":0}"#)),
        (
            r#"{"a":1,"b":2}"#,
            [remove("b"), add("c")],
            Some(r#"{"a":1,"c":0}"#),
        ),
    ] {
        let patch = format!("[{}]", operations.join(","));
        assert_eq!(after_json(object, &patch).as_deref(), wanted, "{patch}");
    }
}

#[test]
fn json_patch_may_add_a_field_with_each_of_its_10_000_operations() {
    let add = |n| format!(r#"{{"op":"add","path":"/k{n}","value":0}}"#);
    let operations: Vec<_> = (0..10_000).map(add).collect();
    let mut object = tree("{}");
    json(&mut object, &tree(&format!("[{}]", operations.join(",")))).unwrap();
    assert_eq!(object.len(object.root()), 10_000);
}

#[test]
fn merge_patches_remove_with_null() {
    let mut object = tree(r#"{"a":{"b":1,"c":2},"d":[1]}"#);
    merge(
        &mut object,
        &tree(r#"{"a":{"b":null,"e":{"f":null,"g":1}},"d":[]}"#),
    );
    assert_eq!(object.to_string(), r#"{"a":{"c":2,"e":{"g":1}},"d":[]}"#);
}

fn after_strategic(patch: &str) -> Result<String, String> {
    let table = Table::builtin();
    let pods = table.resource("", "v1", "pods").unwrap();
    let object = r#"{"metadata":{"finalizers":["a","b"]},"spec":{"containers":[{"name":"a","image":"1"},{"name":"b","image":"1"}]}}"#;
    let mut object = tree(object);
    strategic(&pods.schema, pods.root, &mut object, &tree(patch))
        .map_err(|status| status.message)?;
    Ok(object.to_string())
}

#[test]
fn strategic_patches_merge_lists_by_key() {
    let with = |finalizers: &str, containers: &str| {
        Ok(format!(
            r#"{{"metadata":{{"finalizers":[{finalizers}]}},"spec":{{"containers":[{containers}]}}}}"#
        ))
    };
    let (a, b) = (r#"{"name":"a","image":"1"}"#, r#"{"name":"b","image":"1"}"#);
    let both = format!("{a},{b}");
    for (patch, wanted) in [
        (
            r#"{"spec":{"containers":[{"name":"b","image":"2"}]}}"#,
            with(
                r#""a","b""#,
                &both.replace(b, r#"{"name":"b","image":"2"}"#),
            ),
        ),
        (
            r#"{"spec":{"containers":[{"name":"a","$patch":"delete"}]}}"#,
            with(r#""a","b""#, b),
        ),
        (
            r#"{"spec":{"$setElementOrder/containers":[{"name":"b"},{"name":"a"}]}}"#,
            with(r#""a","b""#, &format!("{b},{a}")),
        ),
        (
            r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a"]}}"#,
            with(r#""b""#, &both),
        ),
        (
            r#"{"metadata":{"finalizers":["c"]}}"#,
            with(r#""c","a","b""#, &both),
        ),
    ] {
        assert_eq!(after_strategic(patch), wanted, "{patch}");
    }
    assert_eq!(
        after_strategic(r#"{"spec":{"containers":[{"image":"x"}]}}"#),
        Err("map: map[image:x] does not contain declared merge key: name".into())
    );
}

#[test]
fn strategic_replacement_of_a_list_keeps_items_with_the_same_key() {
    let table = Table::builtin();
    let kind = table.resource("", "v1", "nodes").unwrap();
    let old = tree(r#"{"status":{"addresses":[{"address":"10.0.0.9","type":"InternalIP"}]}}"#);
    let both =
        r#"{"address":"10.0.0.1","type":"InternalIP"},{"address":"fd00::1","type":"InternalIP"}"#;
    let body = format!(r#"{{"status":{{"addresses":[{both},{{"$patch":"replace"}}]}}}}"#).into();
    let strict = crate::body::Validation::Strict;
    let new = patched(kind, &old, Patch::Strategic, &body, strict, &mut |_| {});
    let new = new.unwrap().to_string();
    for (address, kept) in [("10.0.0.1", true), ("fd00::1", true), ("10.0.0.9", false)] {
        assert_eq!(new.contains(address), kept, "{new}");
    }
}

#[test]
fn deletion_from_a_list_without_a_merge_strategy_keeps_the_other_items() {
    let table = Table::builtin();
    let kind = table.resource("", "v1", "services").unwrap();
    let mut object = tree(r#"{"spec":{"externalIPs":["a","b"]}}"#);
    let patch = tree(r#"{"spec":{"$deleteFromPrimitiveList/externalIPs":["a"]}}"#);
    strategic(&kind.schema, kind.root, &mut object, &patch).unwrap();
    assert_eq!(object.to_string(), r#"{"spec":{"externalIPs":["b"]}}"#);
}
