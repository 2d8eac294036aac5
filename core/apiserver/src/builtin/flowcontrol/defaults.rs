//! The mandatory and the suggested objects.
//!
//! Source: `k8s.io/apiserver/pkg/apis/flowcontrol/bootstrap/default.go`.

use crate::validation::Field;
use luthier_object::tree::Tree;
use std::sync::LazyLock;

/// The annotation that is `true` while the server owns the spec of an object.
pub(crate) const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// The names of the objects of both kinds whose spec is fixed.
pub(crate) const MANDATORY: [&str; 2] = ["exempt", "catch-all"];

/// Objects with their names.
pub(crate) type Defaults = [(&'static str, Tree)];

pub(crate) static SCHEMAS: LazyLock<Box<Defaults>> =
    LazyLock::new(|| read("FlowSchema", include_str!("schemas.txt")));
pub(crate) static LEVELS: LazyLock<Box<Defaults>> =
    LazyLock::new(|| read("PriorityLevelConfiguration", include_str!("levels.txt")));

pub(super) fn mandatory_spec<'a>(all: &'a Defaults, name: &str) -> Option<Field<'a>> {
    let found = all
        .iter()
        .find(|(other, _)| *other == name && MANDATORY.contains(other));
    found.map(|(_, object)| Field::root(object).peek("spec"))
}

fn read(kind: &str, table: &'static str) -> Box<Defaults> {
    let lines = table.lines().filter(|line| !line.starts_with('#'));
    let objects = lines
        .filter_map(|line| line.split_once(' '))
        .map(|(name, spec)| {
            let head = format!(r#""kind":"{kind}","apiVersion":"{}/v1""#, super::GROUP);
            let metadata = format!(r#""name":"{name}","annotations":{{"{AUTO_UPDATE}":"true"}}"#);
            let json = format!(r#"{{{head},"metadata":{{{metadata}}},"spec":{spec}}}"#);
            (
                name,
                Tree::parse(json.into()).expect("the table should hold JSON"),
            )
        });
    objects.collect()
}
