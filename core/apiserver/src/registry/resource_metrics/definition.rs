//! The names and schemas of NodeMetrics and PodMetrics.

use super::{GROUP, VERSION};
use crate::{computed::ComputedKind, kinds::Verbs};
use serde_json::{Value, json};
use std::sync::Arc;

/// Returns both kinds.
pub(crate) fn kinds() -> [Result<ComputedKind, String>; 2] {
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
) -> Result<ComputedKind, String> {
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
    let mut defined = ComputedKind::without_source(definition.to_string())?;
    let kind = Arc::make_mut(&mut defined.kind);
    kind.verbs = Verbs::new(["get", "list"]);
    // A JSON path cannot add up containers, so the columns are in `columns.txt`.
    kind.columns.clear();
    Ok(defined)
}
