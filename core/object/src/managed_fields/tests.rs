use super::*;
use crate::kinds::{Kind, Table};
use crate::schema::{decode, fill};

const NOW: &str = "2020-01-01T00:00:00Z";

fn manager(name: &str, applies: bool) -> Manager {
    Manager {
        name: name.into(),
        applies,
        api_version: "v1".into(),
        subresource: String::new(),
    }
}

fn tree(json: &str) -> Tree {
    Tree::parse(json.to_owned().into()).unwrap()
}

fn kind(plural: &str) -> std::sync::Arc<Kind> {
    let table = Table::builtin();
    table.resource("", "v1", plural).unwrap().clone()
}

/// Returns `manager: fields` for each entry.
fn owners(object: &Tree) -> Vec<String> {
    let Some(entries) = object.path(&["metadata", "managedFields"]) else {
        return Vec::new();
    };
    let entry = |entry| {
        let fields = object.get(entry, "fieldsV1").unwrap();
        let fields = String::from_utf8(object.bytes_at(fields)).unwrap();
        format!("{}: {fields}", object.field_str(entry, "manager").unwrap())
    };
    object.items(entries).map(entry).collect()
}

#[test]
fn creator_owns_all_fields_including_defaults() {
    let kind = kind("pods");
    let mut pod = tree(
        r#"{"metadata":{"name":"p","labels":{"a":"b"}},"spec":{"containers":[{"name":"c","image":"i:1"}]}}"#,
    );
    decode(&kind.schema, kind.root, &mut pod).unwrap();
    fill(&kind.schema, kind.root, &mut pod);
    update(&kind, None, &mut pod, &manager("m", false), NOW);
    let wanted = r#"m: {"f:metadata":{"f:labels":{".":{},"f:a":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:image":{},"f:imagePullPolicy":{},"f:name":{},"f:resources":{},"f:terminationMessagePath":{},"f:terminationMessagePolicy":{}}},"f:dnsPolicy":{},"f:enableServiceLinks":{},"f:restartPolicy":{},"f:schedulerName":{},"f:securityContext":{},"f:terminationGracePeriodSeconds":{}}}"#;
    assert_eq!(owners(&pod), [wanted]);
}

#[test]
fn update_takes_ownership_of_changed_fields() {
    let kind = kind("configmaps");
    let mut old = tree(r#"{"data":{"a":"1","b":"2"},"metadata":{"name":"c"}}"#);
    update(&kind, None, &mut old, &manager("m", false), NOW);
    let mut new = tree(r#"{"data":{"a":"1","b":"3"},"metadata":{"name":"c"}}"#);
    update(&kind, Some(&old), &mut new, &manager("n", false), NOW);
    assert_eq!(
        owners(&new),
        [
            r#"m: {"f:data":{".":{},"f:a":{}}}"#,
            r#"n: {"f:data":{"f:b":{}}}"#
        ]
    );
}

#[test]
fn applying_merges_conflicts_and_removes() {
    let kind = kind("configmaps");
    let config = |data: &str| {
        tree(&format!(
            r#"{{"data":{{{data}}},"metadata":{{"name":"c"}}}}"#
        ))
    };
    let apply = |old: Option<&Tree>, data: &str, name: &str, force| {
        apply(&kind, old, &config(data), &manager(name, true), force, NOW)
    };
    let first = apply(None, r#""a":"1","b":"1""#, "m", false).unwrap();
    assert_eq!(owners(&first), [r#"m: {"f:data":{"f:a":{},"f:b":{}}}"#]);

    let refused = apply(Some(&first), r#""a":"2""#, "n", false).unwrap_err();
    assert_eq!(
        refused.message,
        "Apply failed with 1 conflict: conflict with \"m\": .data.a"
    );

    let forced = apply(Some(&first), r#""a":"2""#, "n", true).unwrap();
    assert_eq!(
        owners(&forced),
        [r#"m: {"f:data":{"f:b":{}}}"#, r#"n: {"f:data":{"f:a":{}}}"#]
    );

    let less = apply(Some(&forced), r#""a":"2""#, "m", false).unwrap();
    let data = less.get(less.root(), "data").unwrap();
    assert_eq!(less.bytes_at(data), br#"{"a":"2"}"#);
}

#[test]
fn a_configuration_must_fit_the_schema() {
    let kind = kind("services");
    let ports = tree(
        r#"{"metadata":{"name":"s"},"spec":{"ports":[{"port":80},{"port":80,"protocol":"TCP"}]}}"#,
    );
    let refused = apply(&kind, None, &ports, &manager("m", true), false, NOW).unwrap_err();
    assert_eq!(
        refused.message,
        "failed to create typed patch object (/s; /v1, Kind=Service): .spec.ports: \
         duplicate entries for key [port=80,protocol=\"TCP\"]"
    );
}

#[test]
fn sent_entries_replace_the_stored_ones_only_if_valid_and_not_through_a_subresource() {
    let kind = kind("configmaps");
    let mut old = tree(r#"{"data":{"a":"1"},"metadata":{}}"#);
    update(&kind, None, &mut old, &manager("m", false), NOW);
    let valid = r#"{"manager":"z","operation":"Update","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{"f:q":{}}}"#;
    for (entry, subresource, wanted) in [
        (valid.to_owned(), "", vec![r#"z: {"f:q":{}}"#.to_owned()]),
        (valid.to_owned(), "status", owners(&old)),
        (valid.replace("Update", "Other"), "", owners(&old)),
        (valid.replace("f:q", "k:1"), "", owners(&old)),
        (valid.replace("v1", "v9"), "", Vec::new()),
        ("{}".to_owned(), "", Vec::new()),
    ] {
        let mut new = tree(&format!(
            r#"{{"data":{{"a":"1"}},"metadata":{{"managedFields":[{entry}]}}}}"#
        ));
        let manager = Manager {
            subresource: subresource.into(),
            ..manager("n", false)
        };
        update(&kind, Some(&old), &mut new, &manager, NOW);
        assert_eq!(owners(&new), wanted, "{entry} {subresource}");
    }
}

#[test]
fn unknown_field_in_an_atomic_list_is_rejected() {
    let config = tree(r#"{"spec":{"tolerations":[{"x":1}]}}"#);
    let refused = apply(
        &kind("pods"),
        None,
        &config,
        &manager("m", true),
        false,
        NOW,
    );
    let message = refused.unwrap_err().message;
    assert!(
        message.ends_with(".spec.tolerations[0].x: field not declared in schema"),
        "{message}"
    );
}
