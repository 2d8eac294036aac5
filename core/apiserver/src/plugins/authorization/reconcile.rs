//! Adds missing rules and subjects to the stored default roles and bindings, so that a cluster from
//! an earlier release grants what today's controllers need. Nothing is removed.
//!
//! Source: `k8s.io/component-helpers/auth/rbac/reconciliation`.

use super::{
    Rule,
    bootstrap::{AUTO_UPDATE, to_json},
};
use crate::{
    builtin::initial::Initial,
    extend::Context,
    registry::{Call, Given},
};
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use serde_json::Value;
use std::sync::Arc;

/// Completes those of `defaults` that are stored. A failure is logged and does not stop the start,
/// because an administrator needs the server to mend the object.
pub(crate) async fn reconcile(cx: &Arc<Context>, defaults: &[Initial]) {
    for default in defaults {
        let name = default.object["metadata"]["name"]
            .as_str()
            .unwrap_or_default();
        if let Err(error) = complete(cx, default, name).await {
            let resource = default.resource;
            tracing::warn!("cannot add the default permissions to {resource} {name}: {error}");
        }
    }
}

async fn complete(cx: &Arc<Context>, default: &Initial, name: &str) -> Result<()> {
    let namespace = &default.namespace;
    let stored = cx
        .view()
        .get(default.group, default.resource, namespace, name)
        .map(|o| o.tree());
    let Some(stored) = stored else {
        return Ok(());
    };
    let Some(new) = completed(&stored, &default.object)? else {
        return Ok(());
    };

    let target = (default.group, default.version, default.resource);
    let call = Call::internal(cx, "update", target, "", namespace, name)?;
    match call.update(&Given::new(new, false)).await {
        // Another server wrote it first.
        Err(error) if error.code == 409 => Ok(()),
        written => written.map(drop),
    }
}

/// Returns `stored` with what it lacks of `default`, or `None` if it needs no change.
fn completed(stored: &Tree, default: &Value) -> Result<Option<Tree>> {
    let bytes = stored.bytes_at(stored.root());
    let mut object: Value = serde_json::from_slice(&bytes).map_err(Status::internal)?;
    // Subjects must not be added to a binding that the administrator made for another role.
    if object["metadata"]["annotations"][AUTO_UPDATE] == "false"
        || object["roleRef"] != default["roleRef"]
    {
        return Ok(None);
    }

    let is_binding = default["roleRef"].is_object();
    let field = if is_binding { "subjects" } else { "rules" };
    let mut items = object[field].as_array().cloned().unwrap_or_default();
    let missing = if is_binding {
        let subjects = default[field].as_array().into_iter().flatten();
        Vec::from_iter(subjects.filter(|subject| !items.contains(subject)).cloned())
    } else {
        missing_rules(
            stored,
            &Tree::from_serialize(default).map_err(Status::internal)?,
        )
    };
    if missing.is_empty() {
        return Ok(None);
    }

    items.extend(missing);
    object[field] = items.into();
    Tree::from_serialize(&object)
        .map(Some)
        .map_err(Status::internal)
}

fn missing_rules(stored: &Tree, default: &Tree) -> Vec<Value> {
    let held = Rule::all(stored);
    let is_held = |part: &Rule| held.iter().any(|rule| rule.covers(part));
    let mut wanted = Rule::all(default);
    wanted.retain(|rule| !held.contains(rule) && !rule.parts().iter().all(is_held));
    wanted.iter().map(to_json).collect()
}
