use super::*;
use crate::schema::{ListKind, Shape};

#[test]
fn every_kind_has_a_type_and_a_strategy() {
    let table = Table::builtin();
    assert_eq!(table.iter().count(), 68);
    for kind in table.iter() {
        let metadata = kind.schema.field(kind.root, "metadata");
        assert!(metadata.is_some(), "{} has no metadata", kind.kind);
        let written = kind.verbs.contains("update");
        assert!(
            !written || kind.behaviour != Strategy::default() || !kind.storage_hash.is_empty(),
            "{}",
            kind.kind
        );
    }
}

#[test]
fn with_groups_removes_other_groups() {
    let table = Table::builtin().with_groups(|group| group == "apps");
    assert!(table.resource("", "v1", "pods").is_none());
    assert!(table.resource("apps", "v1", "deployments").is_some());
}

#[test]
fn list_fields_have_their_merge_keys() {
    let table = Table::builtin();
    let services = table.kind("", "v1", "Service").unwrap();
    let ports = services
        .schema
        .path(services.root, &["spec", "ports"])
        .unwrap();
    let Shape::List {
        list: ListKind::Map(keys),
        ..
    } = services.schema.shape(ports)
    else {
        panic!("not a map")
    };
    assert_eq!(keys[..], ["port", "protocol"]);
    let port = services.schema.path(ports, &["port"]).unwrap();
    assert_eq!(services.schema.go_name(port), "int32");
}

#[test]
fn verbs_are_a_sorted_set() {
    let verbs = Verbs::new(["watch", "get", "eat"]);
    assert_eq!(verbs.iter().collect::<Vec<_>>(), ["get", "watch"]);
    assert!(verbs.contains("get") && !verbs.contains("list"));
}
