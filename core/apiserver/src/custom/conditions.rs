//! The conditions in a definition's status.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apihelpers/helpers.go`.

use super::json::Json;
use luthier_object::tree::{Tree, Value};

pub(super) const ESTABLISHED: &str = "Established";
pub(super) const NAMES_ACCEPTED: &str = "NamesAccepted";
pub(super) const TERMINATING: &str = "Terminating";

/// Returns whether a condition is true; `None` if it is absent.
pub(super) fn holds(definition: &Tree, kind: &str) -> Option<bool> {
    find(definition, kind).map(|condition| condition.text("status") == "True")
}

pub(super) fn is_established(definition: &Tree) -> bool {
    holds(definition, ESTABLISHED) == Some(true)
}

pub(super) fn find<'a>(definition: &'a Tree, kind: &str) -> Option<Json<'a>> {
    Json::root(definition)
        .children("status.conditions")
        .find(|condition| condition.text("type") == kind)
}

pub(super) fn set(
    definition: &mut Tree,
    kind: &str,
    holds: bool,
    (reason, message): (&str, &str),
    now: &str,
) {
    let found = find(definition, kind).map(|condition| condition.at);
    let at = found.unwrap_or_else(|| {
        let status = definition.object_at(definition.root(), "status");
        let conditions = definition.array_at(status, "conditions");
        definition.push(conditions, Value::Object)
    });
    let status = if holds { "True" } else { "False" };
    definition.set(at, "type", kind);
    if definition.text(at, &["status"]) != status {
        definition.set(at, "status", status);
        definition.set(at, "lastTransitionTime", now);
    }
    definition.set(at, "reason", reason);
    definition.set(at, "message", message);
}
