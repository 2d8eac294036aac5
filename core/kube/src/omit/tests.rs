use super::*;
use proptest::{collection, prelude::*};
use serde_json::{Value, json};

fn without(paths: &[&str]) -> Omitted {
    let mut omitted = Omitted::default();
    paths.iter().for_each(|path| omitted.add(path));
    omitted
}

/// Returns what is left of `object`, which must not depend on its white space.
fn rest_of(object: &Value, omitted: &Omitted) -> Value {
    let [compact, pretty] = [format!("{object}"), format!("{object:#}")]
        .map(|json| serde_json::from_str::<Value>(&omitted.cut(&json).unwrap()).unwrap());
    assert_eq!(compact, pretty);
    compact
}

#[test]
fn only_the_managed_fields_of_the_object_itself_are_cut_by_default() {
    let nested = json!({ "metadata": { "managedFields": [1] } });
    let annotations = json!({ "managedFields": "[é]" });
    let metadata = json!({ "annotations": annotations });
    let expected = json!({ "data": nested, "metadata": metadata, "spec": nested });

    let mut object = expected.clone();
    object["metadata"]["managedFields"] = json!([{ "fieldsV1": { "f:]": {} } }]);
    assert_eq!(rest_of(&object, &Omitted::default()), expected);
}

#[test]
fn paths_reach_into_lists_and_select_their_items() {
    let omitted = without(&[
        "spec.containers.env",
        "spec.volumes[secret]",
        "status.phase",
        "status",
    ]);
    let spec = json!({
        "containers": [{ "env": [] }, { "args": ["env"], "env": 1, "name": "b" }, null],
        "volumes": [{ "secret": {} }, { "name": "a", "secret": null }, { "secret": {}, "z": 1 }],
    });
    let expected = json!({
        "containers": [{}, { "args": ["env"], "name": "b" }, null],
        "volumes": [{ "name": "a" }],
    });
    let object = json!({ "metadata": {}, "spec": spec, "status": { "reason": "" } });
    assert_eq!(
        rest_of(&object, &omitted),
        json!({ "metadata": {}, "spec": expected })
    );
}

#[test]
fn malformed_text_is_not_cut() {
    for json in ["", "[]", r#"{"metadata":{"managedFields":[["#, r#"{"a":,"#] {
        assert_eq!(Omitted::default().cut(json), None, "{json}");
    }
}

#[test]
#[should_panic(expected = "cannot omit metadata.uid")]
fn identity_cannot_be_omitted() {
    without(&["metadata.uid"]);
}

#[test]
#[should_panic(expected = "is not a path")]
fn path_with_an_index_inside_is_rejected() {
    without(&["spec.containers[0].env"]);
}

fn any_value() -> impl Strategy<Value = Value> {
    let text = r#"[\[\]{}"\\,:aé]{0,12}"#;
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<i16>().prop_map(Value::from),
        text.prop_map(Value::from),
    ];
    leaf.prop_recursive(6, 48, 4, move |inner| {
        prop_oneof![
            collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            collection::btree_map(text, inner, 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn end_of_any_value_is_found(value in any_value(), depth in 0..20usize) {
        let json = format!("{}{value}{}", "[".repeat(depth), "]".repeat(depth));
        for after in [",", r#"],"}":[[1]]}"#] {
            let text = format!("{json}{after}");
            prop_assert_eq!(skip::value(text.as_bytes(), 0), Some(json.len()));
        }
    }

    #[test]
    fn cutting_any_text_adds_nothing(json in r#"\{("a":|"b":|[\[\]{}"\\,1é ]){0,24}"#) {
        let rest = without(&["a.a", "a[b]"]).cut(&json);
        prop_assert!(rest.unwrap_or_default().len() <= json.len());
    }
}
