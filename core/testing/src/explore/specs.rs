//! The choice of the changes of specs, for the objects that a scenario creates.

use super::{
    DisturbanceSet, Explorer,
    objects::{Object, Written, items},
    order::Order,
    schema,
    step::{Action, Edit, Start, Step},
};
use crate::{Result, crash_points::overlap};
use http::Request;
use kube::Client;
use serde_json::Value;
use std::collections::BTreeSet;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The top-level fields that do not state what an object's author wants.
const UNVARIED_FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "status"];
/// The groups whose objects decide how the API treats the operator, which is no input of its own.
const API_GROUPS: [&str; 4] = [
    "admissionregistration.k8s.io",
    "apiregistration.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "rbac.authorization.k8s.io",
];

/// Returns the changes that touch no fixed field. The objects take turns, and a change that repeats
/// one of another object comes last.
pub(super) async fn steps(
    client: &Client,
    written: &Written,
    explorer: &Explorer,
) -> Result<Vec<Step>> {
    let mut created = Vec::from_iter(written.objects.values());
    created.retain(|object| object.has_fixed_manifest());
    // The deletion of an object would hide what its first spec has left behind.
    created.sort_by_key(|object| (object.deleted_in().is_some(), !written.is_custom(object)));
    let fixed = &explorer.fixed_fields;
    check_fixed_fields(fixed, &created)?;

    let mut order = Order::new(explorer.builder.crash_seed());
    let mut seen = BTreeSet::new();
    let mut steps = vec![];
    for object in created.into_iter().filter(|object| object.is_read) {
        let mut edits = if written.is_custom(object) {
            let schema = schema_of(client, object).await?;
            custom_edits(schema, object, explorer.set, &mut order)
        } else if is_built_in_input(object, explorer) {
            schema::built_in_edits(object.kind(), &content(object), &mut order)
        } else {
            continue;
        };
        for (_, pointer) in fixed.iter().filter(|(kind, _)| kind == object.kind()) {
            edits.retain(|edit| !overlap(&edit.pointer, pointer));
        }
        for (turn, edit) in edits.into_iter().enumerate() {
            let is_repeat = !seen.insert((object.kind(), format!("{edit:?}")));
            let step = Step::new(&object.target.subject(), Action::Start(Start::Spec(edit)));
            let is_built_in = !written.is_custom(object);
            let is_deleted = object.deleted_in().is_some();
            steps.push(((is_repeat, turn, is_built_in, is_deleted), step));
        }
    }
    Ok(order.by_rank(steps))
}

/// Returns whether the search varies this object of a built-in kind, provided that a process reads it.
pub(super) fn is_built_in_input(object: &Object, explorer: &Explorer) -> bool {
    let name = &object.latest["metadata"]["name"];
    let mut installation = explorer.installation.iter();
    explorer.set >= DisturbanceSet::V2
        && !API_GROUPS.contains(&&*object.target.0.group)
        && !installation.any(|(kind, own_name)| kind == object.kind() && name == own_name)
}

fn check_fixed_fields(fixed: &[(String, String)], created: &[&Object]) -> Result {
    for (kind, pointer) in fixed {
        let call = format!("with_fixed_field({kind:?}, {pointer:?})");
        if !created.iter().any(|object| object.kind() == kind) {
            let fault = "the scenario creates no such custom object, and no such built-in one";
            return Err(format!("{call}: {fault}").into());
        }
        let field = pointer
            .strip_prefix('/')
            .and_then(|it| it.split('/').next());
        if field.is_none_or(|field| field.is_empty() || UNVARIED_FIELDS.contains(&field)) {
            let form = "a pointer such as \"/spec/size\", outside `metadata` and `status`";
            return Err(format!("{call}: expected {form}").into());
        }
    }
    Ok(())
}

fn custom_edits(
    mut schema: Value,
    object: &Object,
    set: DisturbanceSet,
    order: &mut Order,
) -> Vec<Edit> {
    let mut content = content(object);
    let mut edits = vec![];
    let mut skipped = UNVARIED_FIELDS.to_vec();
    if content["spec"].is_object() {
        let spec_schema = &schema["properties"]["spec"];
        edits = schema::edits(spec_schema, &content["spec"], "/spec", order);
        skipped.push("spec");
    }

    if set >= DisturbanceSet::V2 {
        for fields in [schema.get_mut("properties"), Some(&mut content)] {
            if let Some(Value::Object(fields)) = fields {
                fields.retain(|name, _| !skipped.contains(&name.as_str()));
            }
        }
        edits.extend(schema::edits(&schema, &content, "", order));
    }
    edits
}

/// Returns the fields with which the scenario created `object`, without those that never vary.
fn content(object: &Object) -> Value {
    let mut manifest = object.manifest.clone().unwrap_or_default();
    if let Value::Object(fields) = &mut manifest {
        fields.retain(|name, _| !UNVARIED_FIELDS.contains(&name.as_str()));
    }
    manifest
}

/// Returns null if the scenario has deleted the definition.
async fn schema_of(client: &Client, object: &Object) -> Result<Value> {
    let path = format!("{DEFINITIONS}/{}", object.target.resource());
    let definition: Value = match client.request(Request::get(path).body(vec![])?).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Value::Null),
        other => other?,
    };
    let mut versions = items(&definition["spec"]["versions"]);
    let version = versions.find(|version| version["name"] == object.target.0.version);
    let schema = version.and_then(|version| version.pointer("/schema/openAPIV3Schema"));
    Ok(schema.cloned().unwrap_or_default())
}
