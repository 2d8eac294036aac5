//! The choice of the children to delete, and of their fields to change.

use super::{
    interceptor::Interceptor,
    objects::{Object, Written, is_finished},
    schema::next_text,
    step::{Action, Drift, Edit, Step},
    symptom::role,
};
use crate::{
    Result,
    crash_points::{below, overlap},
};
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeSet};

const EDITS_PER_CHILD: usize = 3;
/// A change of these makes another object of a child, or is rejected.
const IDENTITIES: [&str; 3] = ["metadata", "selector", "volumeClaimTemplates"];
/// The fields of a list's item that are never part of its key. If the key changed, an apply would
/// add a second item.
const PLAIN_ITEM_FIELDS: [&str; 5] = ["cpu", "image", "memory", "targetPort", "value"];
/// A shorter text occurs in others by chance.
const MIN_MIRRORED_CHARS: usize = 3;

/// Returns the steps for the children of a run that has ended. One stands for all of its role.
pub(super) async fn steps(run: &Interceptor, written: &Written) -> Result<Vec<Step>> {
    let ignored = run.traffic.lock().ignored_fields.clone();
    let mut children = vec![];
    for child in written.of_processes() {
        let Some(owner) = written.owner_of(child) else {
            continue;
        };
        // If the scenario takes the child away, it is held just before that.
        let cut = match (owner.deleted_in(), run.stored(&child.target).await?) {
            (_, Some(state)) if is_finished(&state) => continue,
            (Some(phase), _) => Some(phase),
            (None, Some(_)) => None,
            (None, None) if written.last_deletion > child.reconciled_in => written.last_deletion,
            (None, None) => continue,
        };
        if child.removed_in.is_none() || child.removed_in >= cut {
            children.push((child, owner, cut));
        }
    }
    children.sort_by_key(|(child, _, cut)| (cut.is_some(), Reverse(child.created_at)));

    let mut roles = BTreeSet::new();
    let mut steps = vec![];
    for (child, owner, cut) in children {
        let of_kind = ignored.iter().filter(|(kind, _)| kind == child.kind());
        let ignored = Vec::from_iter(of_kind.map(|(_, pointer)| &**pointer));
        let alias = child.alias();
        if ignored.contains(&"")
            || !roles.insert((owner.kind(), role(&alias, &[owner.name().to_owned()])))
        {
            continue;
        }

        let mut edits = edits(child, owner);
        edits.retain(|edit| !ignored.iter().any(|field| overlap(field, &edit.pointer)));
        let edits = edits.into_iter().take(EDITS_PER_CHILD).map(Drift::Set);
        let drifts = [Drift::Delete, Drift::AddFields].into_iter().chain(edits);
        steps.extend(
            drifts
                .map(|drift| Step::new(&alias, Action::Drift { drift, cut }))
                .enumerate(),
        );
    }
    steps.sort_by_key(|(rank, _)| *rank);
    Ok(steps.into_iter().map(|(_, step)| step).collect())
}

/// Returns changes of the fields that the operator is likely to manage, the likeliest first.
fn edits(child: &Object, owner: &Object) -> Vec<Edit> {
    let wishes = content(&owner.latest);
    let mut edits = vec![];
    for (pointer, value) in content(&child.latest) {
        let field = pointer.rsplit('/').next().unwrap_or_default();
        let is_data = pointer.starts_with("/data/");
        let is_in_list = !is_data && pointer.split('/').any(|part| part.parse::<usize>().is_ok());
        let is_usual = is_data || field == "image" || field == "replicas";
        let is_mirror = wishes
            .iter()
            .any(|(_, wish)| mirrors(&child.latest, &pointer, wish));
        if is_in_list && !PLAIN_ITEM_FIELDS.contains(&field) || !is_usual && !is_mirror {
            continue;
        }

        let other = match (value.as_i64(), text_at(&child.latest, &pointer)) {
            (Some(number), _) => json!(number.saturating_add(1)),
            // A step is one short line, and is the same in every run.
            _ if child.kind() == "Secret" => json!(ByteString(b"edited".to_vec())),
            _ if is_data => json!("edited"),
            (_, Some(text)) => json!(next_text(&text)),
            _ => continue,
        };
        edits.push(((!is_mirror, !is_usual), Edit::new(&pointer, Some(other))));
    }

    // Unlike that of a workload, the selector of a Service can change.
    let selector = child.latest["spec"]["selector"]
        .as_object()
        .filter(|_| child.kind() == "Service");
    if let Some(key) = selector.and_then(|labels| labels.keys().next()) {
        edits.push((
            (true, false),
            Edit::new(&below("/spec/selector", key), Some(json!("edited"))),
        ));
    }
    edits.sort_by_key(|(rank, _)| *rank);
    edits.into_iter().map(|(_, edit)| edit).collect()
}

/// Returns whether a field of `child` holds `wish`, a value from the spec of its owner.
pub(super) fn mirrors(child: &Value, pointer: &str, wish: &Value) -> bool {
    let Some(text) = text_at(child, pointer) else {
        return child.pointer(pointer) == Some(wish);
    };
    let wish = wish.as_str().map_or(wish.to_string(), str::to_owned);
    text == wish || wish.len() >= MIN_MIRRORED_CHARS && text.contains(&wish)
}

fn text_at(object: &Value, pointer: &str) -> Option<String> {
    let value = object.pointer(pointer)?;
    if object["kind"] != "Secret" {
        return value.as_str().map(str::to_owned);
    }
    let bytes: ByteString = serde_json::from_value(value.clone()).ok()?;
    String::from_utf8(bytes.0).ok()
}

/// Returns the texts and numbers in the spec or data of `object`, with their pointers.
fn content(object: &Value) -> Vec<(String, &Value)> {
    let mut leaves = vec![];
    let mut open = vec![
        ("/data".to_owned(), &object["data"]),
        ("/spec".to_owned(), &object["spec"]),
    ];
    while let Some((pointer, value)) = open.pop() {
        match value {
            Value::Object(fields) => {
                let plain = fields
                    .iter()
                    .filter(|(key, _)| !IDENTITIES.contains(&key.as_str()));
                open.extend(plain.map(|(key, field)| (below(&pointer, key), field)));
            }
            Value::Array(items) => {
                let items = items.iter().enumerate();
                open.extend(items.map(|(index, item)| (format!("{pointer}/{index}"), item)));
            }
            Value::String(_) | Value::Number(_) => leaves.push((pointer, value)),
            Value::Bool(_) | Value::Null => {}
        }
    }
    leaves.sort_by(|one, other| one.0.cmp(&other.0));
    leaves
}
