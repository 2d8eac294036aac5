use super::*;
use proptest::prelude::*;
use serde_json::{Value as Json, json};

fn tree(v: &Json) -> Tree {
    Tree::parse(v.to_string().into()).unwrap()
}

fn value(t: &Tree) -> Json {
    serde_json::from_slice(&t.bytes()).unwrap()
}

/// Returns settings under which a property test is the same in every run.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    }
}

pub(super) fn any_json() -> impl Strategy<Value = Json> {
    let leaf = prop_oneof![
        Just(Json::Null),
        any::<bool>().prop_map(Json::from),
        any::<i64>().prop_map(Json::from),
        any::<i32>().prop_map(|n| Json::from(f64::from(n) / 8.0)),
        "[a-c\\\\\"\u{1}\u{e9}\u{1f600}]{0,9}".prop_map(Json::from),
    ];
    leaf.prop_recursive(4, 40, 8, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..6).prop_map(Json::from),
            proptest::collection::btree_map("[a-c\\\\\"\u{1}\u{e9}\u{1f600}]{0,9}", inner, 0..30)
                .prop_map(|m| Json::Object(m.into_iter().collect())),
        ]
    })
}

proptest! {
    #![proptest_config(cases(128))]

    #[test]
    fn parse_and_write_preserve_the_value(v in any_json(), pretty in any::<bool>()) {
        let text = if pretty { serde_json::to_string_pretty(&v) } else { serde_json::to_string(&v) };
        let t = Tree::parse(text.unwrap().into()).unwrap();
        prop_assert_eq!(value(&t), v);
    }

    #[test]
    fn no_text_panics_and_serde_json_agrees_on_what_is_valid(s in r#"[\[\]{}",:0-9eE.+\-truefalsn\\u \t]{0,24}"#) {
        let ours = Tree::parse(s.clone().into_bytes().into());
        match serde_json::from_str::<Json>(&s) {
            Ok(v) => prop_assert_eq!(value(&ours.unwrap()), v),
            // serde_json also rejects numbers out of range and lone surrogates, which Go takes.
            Err(e) if ours.is_ok() => prop_assert!(e.to_string().contains("range") || s.contains("\\u")),
            Err(_) => {}
        }
    }

    #[test]
    fn tree_equality_compares_json_values(a in any_json(), b in any_json()) {
        let (x, y) = (tree(&a), tree(&b));
        prop_assert!(x.equal(x.root(), &x, x.root()));
        prop_assert_eq!(x.equal(x.root(), &y, y.root()), a == b);
    }

    #[test]
    fn a_graft_is_a_deep_copy(a in any_json(), name in "[a-c\\\\\"\u{1}\u{e9}\u{1f600}]{0,9}") {
        let from = tree(&a);
        let mut t = Tree::parse(r#"{"x":[1]}"#.into()).unwrap();
        t.graft(t.root(), &name, &from, from.root());
        drop(from);
        let mut want = json!({"x": [1]});
        want[&name] = a;
        prop_assert_eq!(value(&t), want);
    }
}

#[test]
fn fields_are_read_by_name_and_path() {
    let t = tree(
        &json!({"spec": {"replicas": 3, "ratio": 1.5, "on": true, "say": "a\"b\u{e9}"}, "items": [1, 2]}),
    );
    assert_eq!(
        t.path(&["spec", "replicas"]).and_then(|a| t.i64(a)),
        Some(3)
    );
    let spec = t.get(t.root(), "spec").unwrap();
    assert_eq!(t.f64(t.get(spec, "ratio").unwrap()), Some(1.5));
    assert_eq!(t.bool(t.get(spec, "on").unwrap()), Some(true));
    assert_eq!(t.field_str(spec, "say").unwrap(), "a\"b\u{e9}");
    assert_eq!(t.get(spec, "none"), None);
    assert_eq!(t.items(t.get(t.root(), "items").unwrap()).count(), 2);
}

#[test]
fn edits_keep_order_and_links() {
    let mut t = tree(&json!({"a": 1, "b": 2, "c": [1, 2, 3]}));
    let root = t.root();
    t.remove(root, "b");
    t.set(root, "a", "x\ny");
    t.set(root, "d", Value::Object);
    let c = t.get(root, "c").unwrap();
    t.insert_at(c, 0, 0);
    t.insert_at(c, 9, 4);
    t.retain(c, |t, i| t.i64(i) != Some(4) && t.i64(i) != Some(2));
    t.push(c, 5);
    assert_eq!(t.to_string(), r#"{"a":"x\ny","c":[0,1,3,5],"d":{}}"#);
    let last = t.items(c).last().unwrap();
    t.unlink(c, last);
    t.push(c, ());
    let order: Vec<NodeId> = t.items(c).collect();
    t.reorder(c, &[order[3], order[0]]);
    assert_eq!(t.to_string(), r#"{"a":"x\ny","c":[null,0],"d":{}}"#);
    t.set_json(root, "d", br#"{"e" : [ 1 ]}"#).unwrap();
    assert!(t.set_json(root, "a", b"{").is_err());
    assert_eq!(t.to_string(), r#"{"a":null,"c":[null,0],"d":{"e":[1]}}"#);
}

#[test]
fn last_duplicate_field_wins_and_is_reported() {
    let t = Tree::parse(r#"{"a":{"x":1,"y":2,"\u0078":3},"b":[{},{"c":1,"c":2}],"a2":0}"#.into())
        .unwrap();
    assert_eq!(
        t.to_string(),
        r#"{"a":{"y":2,"x":3},"b":[{},{"c":2}],"a2":0}"#
    );
    assert_eq!(t.duplicates(), ["a.x", "b[1].c"]);
}

#[test]
fn managed_fields_are_kept_as_text() {
    let text = r#"{"metadata":{"managedFields":[{"fieldsV1":{ "f:data": {"f:a b":{}} },"time":null}]},"fieldsV1":{"a":1}}"#;
    let mut t = Tree::parse(text.into()).unwrap();
    let list = t.path(&["metadata", "managedFields"]).unwrap();
    let entry = t.first(list).unwrap();
    let fields = t.get(entry, "fieldsV1").unwrap();
    assert_eq!(t.kind(fields), Kind::Raw);
    assert_eq!(t.raw(fields).unwrap(), br#"{"f:data":{"f:a b":{}}}"#);
    assert_eq!(t.kind(t.get(t.root(), "fieldsV1").unwrap()), Kind::Object);
    let meta = t.get(t.root(), "metadata").unwrap();
    t.set_json(meta, "managedFields", br#"[{"fieldsV1":{"f:x":{}}}]"#)
        .unwrap();
    let entry = t.first(t.get(meta, "managedFields").unwrap()).unwrap();
    assert_eq!(t.kind(t.get(entry, "fieldsV1").unwrap()), Kind::Raw);
}

#[test]
fn syntax_errors_have_go_messages() {
    for (text, message) in [
        ("", "unexpected end of JSON input"),
        ("{", "unexpected end of JSON input"),
        (
            "{a",
            "invalid character 'a' looking for beginning of object key string",
        ),
        (r#"{"a" 1"#, "invalid character '1' after object key"),
        (
            r#"{"a":1 2"#,
            "invalid character '2' after object key:value pair",
        ),
        ("[1 2", "invalid character '2' after array element"),
        (
            "[1,]",
            "invalid character ']' looking for beginning of value",
        ),
        (
            "nul1",
            "invalid character '1' in literal null (expecting 'l')",
        ),
        ("1 1", "invalid character '1' after top-level value"),
        ("\"\n", r"invalid character '\n' in string literal"),
    ] {
        assert_eq!(
            Tree::parse(text.into()).unwrap_err().message,
            message,
            "{text}"
        );
    }
}

#[test]
fn depth_is_limited_for_text_and_seen_after_edits() {
    let deep = |n: usize| "[".repeat(n) + &"]".repeat(n);
    let mut t = Tree::parse(deep(MAX_DEPTH).into()).unwrap();
    assert!(t.is_shallow());
    assert_eq!(
        Tree::parse(deep(100_000).into()).unwrap_err().message,
        "exceeded max depth"
    );
    let copy = t.clone();
    t.push_copy(t.root(), &copy, copy.root());
    assert!(!t.is_shallow());
}

#[test]
fn invalid_utf8_is_replaced() {
    let t = Tree::parse(Bytes::from_static(b"\"a\xffb\"")).unwrap();
    assert_eq!(t.str(t.root()).unwrap(), "a\u{fffd}b");
}
