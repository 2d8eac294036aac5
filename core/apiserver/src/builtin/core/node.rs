//! Nodes, and the warnings about their deprecated labels.
//!
//! Sources: `pkg/registry/core/node/strategy.go` and `pkg/api/node/util.go`.

mod validate;

use crate::{
    builtin::{Rules, empty::null_if_empty},
    extend::{Context, Resource},
    request::Write,
    tables::{Column, Row, or_none},
    validation::{Field, address, name},
};
use luthier_object::{kinds::Kind, tree::Tree};
use std::{collections::BTreeSet, sync::Arc};

#[rustfmt::skip]
const DEPRECATED_LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    ("failure-domain.beta.kubernetes.io/region", "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead"),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    ("scheduler.alpha.kubernetes.io/preferAvoidPods", "deprecated since v1.22; use Taints and Tolerations instead"),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Status", status).about("Whether the node is ready, and takes new pods."),
    Column::string("Roles", roles).about("The roles that the labels name."),
    Column::AGE,
    Column::string("Version", |row| row.text("status.nodeInfo.kubeletVersion"))
        .like("core.v1.NodeSystemInfo.kubeletVersion"),
    Column::string("Internal-IP", |row| {
        row.of_type("status.addresses", "InternalIP")
            .or("address", "<none>")
    })
    .like("core.v1.NodeStatus.addresses")
    .wide(),
    Column::string("External-IP", |row| {
        row.of_type("status.addresses", "ExternalIP")
            .or("address", "<none>")
    })
    .like("core.v1.NodeStatus.addresses")
    .wide(),
    Column::string("OS-Image", |row| {
        row.or("status.nodeInfo.osImage", "<unknown>")
    })
    .like("core.v1.NodeSystemInfo.osImage")
    .wide(),
    Column::string("Kernel-Version", kernel)
        .like("core.v1.NodeSystemInfo.kernelVersion")
        .wide(),
    Column::string("Container-Runtime", |row| {
        row.or("status.nodeInfo.containerRuntimeVersion", "<unknown>")
    })
    .like("core.v1.NodeSystemInfo.containerRuntimeVersion")
    .wide(),
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let resource = Rules::new(validate::node)
        .with_defaults(synchronize_pod_cidrs)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(Rules::new(validate::update).with_prepare(prepare));
    // A kubelet registers with its status.
    Resource {
        clears_status: false,
        ..resource
    }
}

/// Returns the advice for a selector that uses a deprecated label.
pub(crate) fn deprecated_label(key: &str) -> Option<&'static str> {
    DEPRECATED_LABELS
        .iter()
        .find(|(label, _)| *label == key)
        .map(|(_, advice)| *advice)
}

/// Warns about the deprecated labels and invalid values in a NodeSelectorTerm.
pub(crate) fn term_warnings(term: &Field<'_>, warnings: &mut Vec<String>) {
    for expression in term.get("matchExpressions").items() {
        let key = expression.get("key");
        if let Some(advice) = deprecated_label(&key.text()) {
            warnings.push(format!("{}: {} is {advice}", key.path(), key.text()));
        }
        for value in expression.get("values").items() {
            for fault in name::label_value(&value.text()) {
                warnings.push(format!(
                    "{}: {} is invalid, {fault}",
                    value.path(),
                    value.text()
                ));
            }
        }
    }
}

/// Warns about the deprecated labels in a LabelSelector of nodes.
pub(crate) fn label_selector_warnings(selector: &Field<'_>, warnings: &mut Vec<String>) {
    term_warnings(selector, warnings);
    let labels = selector.get("matchLabels");
    for (key, _) in labels.entries() {
        warnings.extend(
            deprecated_label(key).map(|advice| format!("{}.{key}: {advice}", labels.path())),
        );
    }
}

/// Returns a node's pod ranges. Where `podCIDR` is not the first of `podCIDRs`, it alone counts.
fn pod_cidrs(node: &Tree) -> Vec<String> {
    let first = node.text(node.root(), &["spec", "podCIDR"]).into_owned();
    let list = node.path(&["spec", "podCIDRs"]).into_iter();
    let all = list.flat_map(|list| node.items(list));
    let all: Vec<String> = all
        .map(|at| node.str(at).unwrap_or_default().into_owned())
        .collect();
    if first.is_empty() || all.first() == Some(&first) {
        all
    } else {
        vec![first]
    }
}

fn synchronize_pod_cidrs(node: &mut Tree) {
    let all = pod_cidrs(node);
    let (Some(first), Some(spec)) = (all.first(), node.path(&["spec"])) else {
        return;
    };
    node.set(spec, "podCIDR", first.as_str());
    let list = node.array_at(spec, "podCIDRs");
    node.clear(list);
    for range in &all {
        node.push(list, range.as_str());
    }
}

/// Dynamic kubelet configuration is gone; only a node that has its fields keeps them.
fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    null_if_empty(new, write.old, "status.images.*.names");
    for path @ [part, field] in [["spec", "configSource"], ["status", "config"]] {
        if let Some(part) = new.path(&[part])
            && write.old.is_none_or(|old| old.path(&path).is_none())
        {
            new.remove(part, field);
        }
    }
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    let spec = new.get("spec");
    if spec.get("configSource").exists() {
        warnings.push("spec.configSource: the feature is removed".into());
    }
    if !spec.get("externalID").is_empty() {
        warnings
            .push("spec.externalID: this field is deprecated, and is unused by Kubernetes".into());
    }
    spec.get("podCIDRs")
        .items()
        .for_each(|range| address::range_warnings(&range, warnings));
}

fn status(row: Row<'_>) -> String {
    // Validation allows duplicate conditions, and Kubernetes prints the last.
    let conditions = row.items("status.conditions");
    let ready = match conditions.iter().rfind(|item| item.text("type") == "Ready") {
        None => "Unknown",
        Some(ready) if ready.text("status") == "True" => "Ready",
        Some(_) => "NotReady",
    };
    if row.flag("spec.unschedulable") {
        format!("{ready},SchedulingDisabled")
    } else {
        ready.into()
    }
}

fn roles(row: Row<'_>) -> String {
    let labels = row.entries("metadata.labels");
    let roles = labels.iter().filter_map(|(key, value)| match key.as_str() {
        "kubernetes.io/role" => Some(value.as_str()),
        key => key.strip_prefix("node-role.kubernetes.io/"),
    });
    or_none(Vec::from_iter(BTreeSet::from_iter(roles.filter(|role| !role.is_empty()))).join(","))
}

fn kernel(row: Row<'_>) -> String {
    let info = row.get("status.nodeInfo");
    let architecture = info.some("architecture").map(|name| format!(" ({name})"));
    info.or("kernelVersion", "<unknown>") + &architecture.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{Row, Tree, status};
    use jiff::Timestamp;
    use serde_json::json;

    #[test]
    fn status_cell_shows_the_last_of_duplicate_ready_conditions() {
        for (states, expected) in [
            (["True", "False"], "NotReady"),
            (["False", "True"], "Ready"),
        ] {
            let conditions = states.map(|state| json!({"type": "Ready", "status": state}));
            let node = json!({"status": {"conditions": conditions}});
            let node = Tree::parse(node.to_string().into()).unwrap();
            assert_eq!(status(Row::new(&node, Timestamp::UNIX_EPOCH)), expected);
        }
    }
}
