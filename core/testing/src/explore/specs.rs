//! The choice of the changes of specs, for the custom objects that a scenario creates.

use super::{
    objects::{Object, Written, items},
    schema,
    step::{Action, Start, Step},
};
use crate::{Result, crash_points::overlap};
use http::Request;
use kube::Client;
use serde_json::Value;
use std::collections::BTreeSet;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Returns the changes that touch no `fixed` kind and pointer. The objects take turns, and a change
/// that repeats one of another object comes last.
pub(super) async fn steps(
    client: &Client,
    written: &Written,
    fixed: &[(String, String)],
) -> Result<Vec<Step>> {
    let mut created = Vec::from_iter(written.objects.values());
    created.retain(|object| written.is_custom(object) && object.has_fixed_manifest());
    // The deletion of an object would hide what its first spec has left behind.
    created.sort_by_key(|object| object.deleted_in().is_some());
    for (kind, pointer) in fixed {
        let call = format!("with_fixed_field({kind:?}, {pointer:?})");
        if !created.iter().any(|object| object.kind() == kind) {
            return Err(format!("{call}: the scenario creates no such custom object").into());
        }
        if pointer.is_empty() || !overlap(pointer, "/spec") {
            return Err(format!("{call}: expected a pointer such as \"/spec/size\"").into());
        }
    }

    let mut seen = BTreeSet::new();
    let mut steps = vec![];
    for object in created.into_iter().filter(|object| object.is_read) {
        let spec = object.manifest.as_ref().map(|manifest| &manifest["spec"]);
        let Some(spec) = spec.filter(|spec| spec.is_object()) else {
            continue;
        };
        let mut edits = schema::edits(&spec_schema(client, object).await?, spec);
        for (_, pointer) in fixed.iter().filter(|(kind, _)| kind == object.kind()) {
            edits.retain(|edit| !overlap(&edit.pointer, pointer));
        }
        for (turn, edit) in edits.into_iter().enumerate() {
            let is_repeat = !seen.insert((object.kind(), format!("{edit:?}")));
            let step = Step::new(&object.target.subject(), Action::Start(Start::Spec(edit)));
            steps.push(((is_repeat, turn), step));
        }
    }
    steps.sort_by_key(|(rank, _)| *rank);
    Ok(steps.into_iter().map(|(_, step)| step).collect())
}

/// Returns null if the scenario has deleted the definition.
async fn spec_schema(client: &Client, object: &Object) -> Result<Value> {
    let path = format!("{DEFINITIONS}/{}", object.target.resource());
    let definition: Value = match client.request(Request::get(path).body(vec![])?).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Value::Null),
        other => other?,
    };
    let mut versions = items(&definition["spec"]["versions"]);
    let version = versions.find(|version| version["name"] == object.target.0.version);
    let schema = version.and_then(|v| v.pointer("/schema/openAPIV3Schema/properties/spec"));
    Ok(schema.cloned().unwrap_or_default())
}
