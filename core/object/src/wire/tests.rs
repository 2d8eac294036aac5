use super::*;
use crate::kinds::Table;
use crate::schema::decode;
use crate::tree::Tree;

#[test]
fn yaml_is_read_as_version_1_1() {
    let text = "a: &x {b: on, c: 010}\nd: *x\ne: [1.5, ~, 'on', -3]\n---\nz: 1\n";
    let (json, twice) = from_yaml(text).unwrap();
    let wanted = r#"{"a":{"b":true,"c":8},"d":{"b":true,"c":8},"e":[1.5,null,"on",-3]}"#;
    assert_eq!(String::from_utf8(json).unwrap(), wanted);
    assert!(twice.is_empty());
    assert_eq!(
        from_yaml("a: 1\na: 2\n").unwrap().1,
        ["  line 2: key \"a\" already set in map"]
    );
    assert!(from_yaml("a: [b\n").unwrap_err().starts_with("yaml: line "));
}

#[test]
fn indented_json_has_the_usual_layout() {
    let json = r#"{"a":[],"b":[{},[1,"\\"],{"c":null}],"d\":{":"[,]"}"#;
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    let text = String::from_utf8(indented(json.as_bytes()).unwrap()).unwrap();
    assert_eq!(text, format!("{value:#}\n"));
}

#[test]
fn indentation_does_not_multiply_a_deep_object() {
    let deep = |inner: String| format!("{}{inner}{}", r#"{"a":"#.repeat(110), "}".repeat(110));
    let items = deep(format!("[{}0]", "0,".repeat(20_000)));
    assert_eq!(indented(items.as_bytes()), None);
    let lines = deep(format!(r#""{}""#, r"a\n".repeat(20_000)));
    let words = deep(format!(r#""{}a""#, "a ".repeat(20_000)));
    for json in [items, lines, words] {
        let tree = Tree::parse(json.clone().into()).unwrap();
        let yaml = to_yaml(&tree, tree.root());
        assert_eq!(yaml.len(), json.len() + 1);
        assert_eq!(from_yaml(&yaml).unwrap().0, json.as_bytes());
    }
}

#[test]
fn yaml_is_written_in_block_style() {
    let tree = Tree::parse(
        r#"{"kind":"X","a":{},"l":[{"b":"true","c":"x: y"},1],"m":"a\nb","n":{"o":null},
            "p":"configmaps is forbidden: User cannot list resource configmaps in the API group of that name"}"#
            .into(),
    )
    .unwrap();
    let wanted = "a: {}\nkind: X\nl:\n- b: \"true\"\n  c: 'x: y'\n- 1\nm: |-\n  a\n  b\n\"n\":\n  o: null\n\
        p: 'configmaps is forbidden: User cannot list resource configmaps in the API group\n  of that name'\n";
    assert_eq!(to_yaml(&tree, tree.root()), wanted);
}

#[test]
fn protobuf_round_trips() {
    let table = Table::builtin();
    for (group, plural, json) in [
        ("", "pods", r#"{"metadata":{"name":"p"}}"#),
        ("", "pods", r#"{"metadata":{"labels":{"a":"b"}}}"#),
        (
            "",
            "pods",
            r#"{"metadata":{"creationTimestamp":"2020-01-01T00:00:00Z"}}"#,
        ),
        ("", "pods", r#"{"spec":{"hostNetwork":true}}"#),
        (
            "",
            "pods",
            r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":"500m"}}}]}}"#,
        ),
        (
            "",
            "pods",
            r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p","labels":{"a":"b"},"creationTimestamp":"2020-01-01T00:00:00Z"},
                "spec":{"containers":[{"name":"c","ports":[{"containerPort":80}],"resources":{"limits":{"cpu":"500m"}},
                    "livenessProbe":{"httpGet":{"port":"http"},"periodSeconds":5}}],
                    "volumes":[{"name":"v","emptyDir":{}}],"hostNetwork":true}}"#,
        ),
        (
            "",
            "secrets",
            r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"s"},"data":{"a":"AAE="}}"#,
        ),
        (
            "batch",
            "jobs",
            r#"{"apiVersion":"batch/v1","kind":"Job","metadata":{},"spec":{"parallelism":0}}"#,
        ),
    ] {
        let kind = table.resource(group, "v1", plural).unwrap();
        let mut tree = Tree::parse(json.into()).unwrap();
        decode(&kind.schema, kind.root, &mut tree).unwrap();
        let message = to_protobuf(&kind.schema, kind.root, &tree, tree.root());
        let mut back = from_protobuf(&kind.schema, kind.root, &message).expect(json);
        decode(&kind.schema, kind.root, &mut back).unwrap();
        assert!(
            back.equal(back.root(), &tree, tree.root()),
            "{back}\n{tree}"
        );
    }
    let pods = table.resource("", "v1", "pods").unwrap();
    assert!(from_protobuf(&pods.schema, pods.root, b"k8s\0\x12\x05ab").is_err());
}

/// Checks both directions against bytes written out from the type's `generated.proto`.
fn check_message(name: &str, json: &str, raw: &[u8]) {
    let table = Table::builtin();
    let schema = &table.resource("", "v1", "pods").unwrap().schema;
    let (of, _) = schema
        .types()
        .find(|(_, of)| of.name.ends_with(name))
        .unwrap();
    let tree = Tree::parse(json.to_owned().into()).unwrap();
    let message = protobuf::envelope("", "", raw);
    assert_eq!(
        to_protobuf(schema, of, &tree, tree.root()),
        message,
        "{json}"
    );
    let back = from_protobuf(schema, of, &message).unwrap();
    assert!(back.equal(back.root(), &tree, tree.root()), "{back}");
}

#[test]
fn inline_and_wrapped_fields_are_messages_of_their_own() {
    check_message(
        "v1.CustomResourceSubresources",
        r#"{"status":{}}"#,
        b"\x0a\0",
    );
    let rule = r#"{"resourceNames":["n"],"operations":["*"],"apiGroups":["g"]}"#;
    check_message(
        "v1.NamedRuleWithOperations",
        rule,
        b"\x0a\x01n\x12\x08\x0a\x01*\x12\x03\x0a\x01g",
    );
    check_message(
        "v1.APIResource",
        r#"{"verbs":["get"]}"#,
        b"\x22\x05\x0a\x03get",
    );
    check_message(
        "v1.UserInfo",
        r#"{"extra":{"k":["v"]}}"#,
        b"\x22\x08\x0a\x01k\x12\x03\x0a\x01v",
    );
}

#[test]
fn unions_of_a_json_schema_have_a_field_for_each_form() {
    for (json, raw) in [
        (
            r#"{"items":{"type":"t"}}"#,
            &b"\xc2\x01\x05\x0a\x03\x2a\x01t"[..],
        ),
        (r#"{"items":[{},{}]}"#, b"\xc2\x01\x04\x12\0\x12\0"),
        (r#"{"additionalProperties":false}"#, b"\xf2\x01\x02\x08\0"),
        (
            r#"{"additionalProperties":{}}"#,
            b"\xf2\x01\x04\x08\x01\x12\0",
        ),
        (
            r#"{"dependencies":{"a":["b"]}}"#,
            b"\x82\x02\x08\x0a\x01a\x12\x03\x12\x01b",
        ),
        (r#"{"enum":[null,1]}"#, b"\xa2\x01\0\xa2\x01\x03\x0a\x011"),
    ] {
        check_message("v1.JSONSchemaProps", json, raw);
    }
}

#[test]
fn schema_nested_without_end_is_rejected() {
    let table = Table::builtin();
    let schema = &table.resource("", "v1", "pods").unwrap().schema;
    let (of, _) = schema
        .types()
        .find(|(_, of)| of.name.ends_with("v1.JSONSchemaProps"))
        .unwrap();
    // Through `not`, `items` and `properties`.
    for path in [&[28][..], &[1, 24], &[2, 29]] {
        let raw = path
            .iter()
            .cycle()
            .take(4000)
            .fold(Vec::new(), |inner, number| {
                let mut outer = Vec::new();
                protobuf::field::bytes(*number, &inner, &mut outer);
                outer
            });
        let decoded = from_protobuf(schema, of, &protobuf::envelope("", "", &raw));
        assert_eq!(decoded.unwrap_err(), "exceeded max depth");
    }
}

#[test]
fn yaml_scalars_tags_and_merge_keys_are_resolved_as_in_go() {
    for (yaml, json) in [
        (
            "[089, 0X1F, _1, 1_0, 2.0, 1e3, -0b11]",
            Some(r#"[89,31,"_1",10,2,1000,-3]"#),
        ),
        (
            "[1:30, 2001-01-01, -inf, <<]",
            Some(r#"["1:30","2001-01-01","-inf","<<"]"#),
        ),
        (
            "[!!str 1, !!int '2', !!binary YQ==, !x 3]",
            Some(r#"["1",2,"a","3"]"#),
        ),
        (
            "{0x10: a, on: b, 1.50: c}",
            Some(r#"{"1.5":"c","16":"a","true":"b"}"#),
        ),
        (
            "[&a {p: 1, q: 1}, {<<: *a, q: 2}]",
            Some(r#"[{"p":1,"q":1},{"p":1,"q":2}]"#),
        ),
        (
            "{p: 0, <<: [{p: 1}, {p: 2, q: 2}]}",
            Some(r#"{"p":1,"q":2}"#),
        ),
        ("\u{feff}'<<': 1", Some(r#"{"<<":1}"#)),
        ("a: |\n  b", Some(r#"{"a":"b"}"#)),
        ("- 'é'# c\n- [b]#c", Some(r#"["é",["b"]]"#)),
        ("<<: 1", None),
        ("~: 1", None),
        ("a: .inf", None),
        ("a: !!int b", None),
        ("a: \u{1}", None),
        ("&a [*a]", None),
    ] {
        let found = from_yaml(yaml).map(|(json, _)| String::from_utf8(json).unwrap());
        assert_eq!(found.as_deref().ok(), json, "{yaml}: {found:?}");
    }
}

proptest::proptest! {
    #![proptest_config(crate::tree::tests::cases(2000))]

    #[test]
    fn written_yaml_is_read_as_the_same_value(
        text in "([-?:#'\"|&.<0a \n\t\u{7f}\u{85}\u{2028}]| |\n|a{70}|---|\\.\\.\\.){0,6}",
    ) {
        let value = serde_json::json!({&text: [text, {&text: text}, [text]], "z": text});
        let tree = Tree::from_serialize(&value).unwrap();
        let yaml = to_yaml(&tree, tree.root());
        let (json, _) = from_yaml(&yaml).expect(&yaml);
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&json).unwrap(), value, "{yaml}");
    }
}
