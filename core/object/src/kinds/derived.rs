//! Defaults that are computed from other fields: the `$words` in `defaults.txt`.
//!
//! Source: `pkg/apis/core/v1/defaults.go`.

use super::{TEMPLATE_GENERATION, pod};
use crate::schema::{Condition, DefaultValue, Name, Rule};
use crate::tree::{FieldIndex, NodeId, Tree, quote};

/// Parses a row of `defaults.txt` after its type: conditions, then values.
pub(super) fn rules(row: &'static str) -> Vec<Rule> {
    let path = |text: &'static str| text.split('.').map(Name::Borrowed).collect::<Vec<_>>();
    let mut when = Vec::new();
    let mut rules = Vec::new();
    for word in row.split(' ').filter(|word| !word.is_empty()) {
        if let Some(condition) = word.strip_prefix('?') {
            when.push(
                match (condition.strip_prefix('!'), condition.split_once('=')) {
                    (Some(absent), _) => Condition::Absent(path(absent)),
                    (None, Some((of, json))) => Condition::Is(path(of), json.into()),
                    (None, None) if condition == "alone" => Condition::Alone,
                    (None, None) => Condition::Present(path(condition)),
                },
            );
            continue;
        }
        let (to, value) = word.split_once('=').unwrap_or(("", word));
        let (to, over_zero) = to.strip_suffix(':').map_or((to, false), |to| (to, true));
        let value = match value.split_at(1) {
            ("@", from) => DefaultValue::Copy(path(from)),
            ("$", name) => function(name),
            _ => DefaultValue::Json(value.into()),
        };
        let path = if to.is_empty() { Vec::new() } else { path(to) };
        rules.push(Rule {
            when: when.clone(),
            path,
            over_zero,
            over_null: true,
            value,
        });
    }
    rules
}

fn function(name: &str) -> DefaultValue {
    match name {
        "stored-version" => DefaultValue::Find(stored_version),
        "singular" => DefaultValue::Find(|tree, at| {
            Some(json(&text(tree, at, &["names", "kind"])?.to_lowercase()))
        }),
        "list-kind" => DefaultValue::Find(|tree, at| {
            let kind = text(tree, at, &["names", "kind"]).filter(|kind| !kind.is_empty())?;
            Some(json(&(kind + "List")))
        }),
        "pull-policy" => DefaultValue::Find(pull_policy),
        "limit-range" => DefaultValue::Act(limit_range),
        "name-label" => DefaultValue::Act(name_label),
        "requests" => DefaultValue::Act(pod::requests),
        "host-ports" => DefaultValue::Act(pod::host_ports),
        "service-account" => DefaultValue::Act(pod::service_account),
        "no-init-annotations" => DefaultValue::Act(pod::drop_init_annotations),
        "template-generation" => DefaultValue::Act(template_generation),
        "claim-kinds" => DefaultValue::Act(claim_kinds),
        "no-affinity" => DefaultValue::Act(|tree, at| {
            tree.remove(at, "sessionAffinityConfig");
        }),
        other => unreachable!("the table of defaults names ${other}"),
    }
}

fn text(tree: &Tree, at: NodeId, path: &[&str]) -> Option<String> {
    tree.str(tree.path_from(at, path)?).map(Into::into)
}

fn json(text: &str) -> String {
    let mut out = Vec::new();
    quote(text, &mut out);
    String::from_utf8(out).unwrap_or_default()
}

fn stored_version(tree: &Tree, at: NodeId) -> Option<String> {
    let versions = tree.path_from(at, &["spec", "versions"])?;
    let stored = |version: &NodeId| {
        tree.get(*version, "storage")
            .and_then(|storage| tree.bool(storage))
            == Some(true)
    };
    let name = tree.field_str(tree.items(versions).find(stored)?, "name")?;
    Some(format!("[{}]", json(&name)))
}

/// Returns the default pull policy: `Always` for the tag `latest` and for an image without tag and
/// digest.
fn pull_policy(tree: &Tree, at: NodeId) -> Option<String> {
    let image = text(tree, at, &["image"])
        .or_else(|| text(tree, at, &["reference"]))
        .unwrap_or_default();
    Some(json(if pod::is_latest(&image) {
        "Always"
    } else {
        "IfNotPresent"
    }))
}

/// Defaults the template generation annotation of a DaemonSet to 0.
fn template_generation(tree: &mut Tree, at: NodeId) {
    let metadata = tree.object_at(at, "metadata");
    let annotations = tree.object_at(metadata, "annotations");
    if tree.get(annotations, TEMPLATE_GENERATION).is_none() {
        tree.set(annotations, TEMPLATE_GENERATION, "0");
    }
}

/// Sets `apiVersion` and `kind` in the claim templates of a StatefulSet.
fn claim_kinds(tree: &mut Tree, at: NodeId) {
    let claims: Vec<NodeId> = tree
        .get(at, "volumeClaimTemplates")
        .into_iter()
        .flat_map(|claims| tree.items(claims))
        .collect();
    for claim in claims {
        tree.set(claim, "apiVersion", "v1");
        tree.set(claim, "kind", "PersistentVolumeClaim");
    }
}

/// Copies the `wanted` amounts of the map `from` in `at` that the map `to` lacks.
pub(super) fn copy_missing(
    tree: &mut Tree,
    at: NodeId,
    from: &str,
    to: &str,
    wanted: fn(&str) -> bool,
) {
    let present = tree.get(at, to).map(|to| FieldIndex::new(tree, to));
    let mut next = tree.get(at, from).and_then(|from| tree.first(from));
    while let Some(entry) = next {
        let name = tree.key(entry);
        if wanted(name)
            && present
                .as_ref()
                .is_none_or(|index| index.get(tree, name).is_none())
        {
            let (name, value) = (name.to_owned(), tree.bytes_at(entry));
            let to = tree.object_at(at, to);
            let copy = tree.append_field(to, &name);
            // The tree has just written this JSON.
            let _ = tree.replace_json(copy, &value);
        }
        next = tree.next(entry);
    }
}

fn limit_range(tree: &mut Tree, at: NodeId) {
    for (from, to) in [
        ("max", "default"),
        ("default", "defaultRequest"),
        ("min", "defaultRequest"),
    ] {
        copy_missing(tree, at, from, to, |_| true);
    }
}

fn name_label(tree: &mut Tree, at: NodeId) {
    if let Some(name) = text(tree, at, &["metadata", "name"]).filter(|name| !name.is_empty()) {
        let metadata = tree.object_at(at, "metadata");
        let labels = tree.object_at(metadata, "labels");
        tree.set(labels, "kubernetes.io/metadata.name", &name);
    }
}
