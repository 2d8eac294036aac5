//! The names, schemas and columns of NodeMetrics and PodMetrics.

use super::{GROUP, VERSION};
use crate::{
    plugins::computed::read_only_kind,
    tables::{Column, Row},
};
use luthier_apimachinery::quantity;
use luthier_object::kinds::Kind;
use serde_json::{Value, json};
use std::sync::Arc;

const CPU: &str = "The cores in use, averaged over the window.";
const MEMORY: &str = "The working set.";
const WINDOW: Column = Column::string("Window", |row| row.text("window"))
    .about("The duration over which CPU was measured.");

/// The columns of each of the [`kinds`].
pub(super) const COLUMNS: [&[Column]; 2] = [
    &[
        Column::NAME,
        Column::string("cpu", |row| row.text("usage.cpu")).about(CPU),
        Column::string("memory", |row| row.text("usage.memory")).about(MEMORY),
        WINDOW,
    ],
    &[
        Column::NAME,
        Column::string("cpu", |row| total(row, "usage.cpu")).about(CPU),
        Column::string("memory", |row| total(row, "usage.memory")).about(MEMORY),
        WINDOW,
    ],
];

/// Returns both kinds.
pub(super) fn kinds() -> [Result<Arc<Kind>, String>; 2] {
    let usage = json!({
        "type": "object", "additionalProperties": {"type": "string"},
        "description": "Quantities of cpu (cores, averaged over the window) and memory (the working set).",
    });
    let name = json!({"type": "string", "description": "The name of the container."});
    let containers = json!({
        "type": "array", "description": "The usage of each running container.",
        "items": {"type": "object", "properties": {"name": name, "usage": usage}},
    });
    [
        kind("Node", "Cluster", json!({"usage": usage}), &[]),
        kind(
            "Pod",
            "Namespaced",
            json!({"containers": containers}),
            &[".spec.nodeName"],
        ),
    ]
}

/// Defines the metrics of the kind `subject`. `selectable` are fields of that kind.
fn kind(
    subject: &str,
    scope: &str,
    mut properties: Value,
    selectable: &[&str],
) -> Result<Arc<Kind>, String> {
    let lower = subject.to_lowercase();
    properties["timestamp"] =
        json!({"type": "string", "format": "date-time", "description": "The end of the window."});
    properties["window"] =
        json!({"type": "string", "description": "The duration over which CPU was measured."});
    let description = format!("The current resource usage of a {lower}.");
    let schema = json!({"type": "object", "description": description, "properties": properties});
    let names = json!({
        "kind": format!("{subject}Metrics"), "listKind": format!("{subject}MetricsList"),
        "plural": format!("{lower}s"), "singular": format!("{lower}metrics"),
    });
    let selectable = Vec::from_iter(selectable.iter().map(|path| json!({"jsonPath": path})));
    let version = json!({
        "name": VERSION, "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
        "selectableFields": selectable,
    });
    let definition = json!({
        "metadata": {"name": format!("{lower}s.{GROUP}")},
        "spec": {"group": GROUP, "scope": scope, "names": names, "versions": [version]},
    });
    read_only_kind(definition.to_string(), &["get", "list"])
}

/// Adds up a quantity over the containers of a pod.
fn total(row: Row<'_>, field: &str) -> String {
    let each = row
        .each("containers", field)
        .into_iter()
        .filter_map(|text| quantity::parse(&text));
    let sum = each.reduce(|a, b| a.with_nano(a.nano().saturating_add(b.nano())));
    sum.map(|sum| sum.to_string()).unwrap_or_default()
}
