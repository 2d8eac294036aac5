//! `bindings` and `pods/binding`, which assign a pod to a node.
//!
//! Source: `BindingREST` in `pkg/registry/core/pod/storage/storage.go`.

use crate::{
    extend::{Context, Extensions, Handler, Input, Outcome, Resource, Subresource},
    registry::{Call, admit, metadata, mutate},
    request::{Operation, Request},
    validation::{self, Errors, Field},
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    status::{Result, Status, aggregate},
    tree::{NodeId, Tree, Value},
};
use std::sync::Arc;

pub(super) fn install(extensions: &mut Extensions) {
    let Some(kind) = extensions.enabled.resource("", "v1", "bindings").cloned() else {
        return;
    };
    extensions.add_resource(Resource::computed(kind.clone(), Binder(kind.clone())));
    let action = Subresource::Action(kind.clone(), Arc::new(Binder(kind)));
    extensions.amend("", "pods", &|pods| {
        pods.with_subresource("binding", action.clone())
    });
}

/// The handler, with the kind Binding.
struct Binder(Arc<Kind>);

#[async_impl]
impl Handler for Binder {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let mut binding = input.object.ok_or_else(Status::method_not_allowed)?;
        let name = Field::root(&binding).peek("metadata.name").string();
        let pod = Call::about(cx, request, ("", "v1", "pods"), "binding", &name)?;
        if request.info.subresource.is_empty() {
            // The older path must not bypass the rules for the newer one.
            let mut review = pod.review(Operation::Create, &name, None);
            review.object_kind = &self.0;
            mutate(cx, &review, Some(&mut binding)).await?;
            admit(cx, &review, Some(&binding)).await?;
        } else if name != request.info.name {
            return Err(Status::bad_request(
                "name in URL does not match name in Binding object",
            ));
        }
        validate(&Field::root(&binding))?;
        pod.modify(&|pod| {
            preconditions(&Field::root(pod), &Field::root(&binding))
                .map_err(|why| Status::conflict("", "pods", &name, why))?;
            check(&Field::root(pod))
                .map_err(|why| Status::conflict("", "pods/binding", &name, why))?;
            assign(pod, &binding, &cx.time());
            check_metadata(&Field::root(pod), &name)
        })
        .await?;
        Ok(Outcome::Success(Status::new(201, "", "")))
    }
}

/// Rejects labels and annotations with which the pod could never be updated again.
fn check_metadata(pod: &Field<'_>, name: &str) -> Result<()> {
    let metadata = pod.get("metadata");
    let mut errors = Errors::default();
    validation::metadata::labels(&metadata.get("labels"), &mut errors);
    validation::metadata::annotations(&metadata.get("annotations"), &mut errors);
    if errors.0.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid("", "Binding", name, errors.0))
    }
}

fn validate(binding: &Field<'_>) -> Result<()> {
    let kind = binding.dig("target.kind");
    let mut errors = Errors::default();
    if !kind.is_empty() && !kind.is("Node") {
        errors.not_supported(&kind, &["Node", "<empty>"]);
    }
    errors.require(&binding.dig("target.name"));
    if !errors.0.is_empty() {
        // Kubernetes does not convert these to a 422.
        return Err(Status::new(
            500,
            "",
            aggregate(
                errors
                    .0
                    .iter()
                    .map(|error| format!("{}: {}", error.field(), error.body())),
            ),
        ));
    }
    if binding.peek("metadata.name").is_empty() {
        Err(Status::bad_request("Name parameter required."))
    } else {
        Ok(())
    }
}

fn preconditions(pod: &Field<'_>, binding: &Field<'_>) -> std::result::Result<(), String> {
    for (path, what) in [
        ("metadata.uid", "UID"),
        ("metadata.resourceVersion", "ResourceVersion"),
    ] {
        let (wanted, actual) = (binding.peek(path).text(), pod.peek(path).text());
        if !wanted.is_empty() && wanted != actual {
            return Err(format!(
                "Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {actual}"
            ));
        }
    }
    Ok(())
}

/// Returns the conflict that keeps a pod from being bound.
fn check(pod: &Field<'_>) -> std::result::Result<(), String> {
    let (name, node) = (
        pod.peek("metadata.name").text(),
        pod.peek("spec.nodeName").text(),
    );
    if pod.peek("metadata.deletionTimestamp").exists() {
        Err(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        ))
    } else if !node.is_empty() {
        Err(format!("pod {name} is already assigned to node {node:?}"))
    } else if !pod.peek("spec.schedulingGates").is_empty() {
        Err(format!("pod {name} has non-empty .spec.schedulingGates"))
    } else {
        Ok(())
    }
}

fn assign(pod: &mut Tree, binding: &Tree, now: &str) {
    let at = metadata(pod);
    let spec = pod.object_at(pod.root(), "spec");
    pod.set(
        spec,
        "nodeName",
        &*binding.text(binding.root(), &["target", "name"]),
    );
    if let Some(status) = pod.path(&["status"]) {
        pod.remove(status, "nominatedNodeName");
    }
    for field in ["annotations", "labels"] {
        let Some(entries) = binding.path(&["metadata", field]) else {
            continue;
        };
        let own = pod.object_at(at, field);
        for (key, value) in binding.fields(entries) {
            pod.graft(own, key, binding, value);
        }
    }
    set_condition(
        pod,
        "PodScheduled",
        &[("status", "True"), ("lastTransitionTime", now)],
    );
}

/// Sets a condition in the object's status, in place of the one of its type. The time of the last
/// transition is kept if the status stays the same.
pub(super) fn set_condition(tree: &mut Tree, kind: &str, values: &[(&str, &str)]) -> NodeId {
    let status = tree.object_at(tree.root(), "status");
    let all = tree.array_at(status, "conditions");
    let mut same = tree.items(all);
    let found = same.find(|c| tree.field_str(*c, "type").as_deref() == Some(kind));
    drop(same);
    let condition = found.unwrap_or_else(|| tree.push(all, Value::Object));
    let is_same = values.contains(&("status", &*tree.text(condition, &["status"])));
    tree.retain(condition, |tree, field| {
        is_same && tree.key(field) == "lastTransitionTime"
    });
    tree.set(condition, "type", kind);
    for (name, value) in values {
        if tree.get(condition, name).is_none() {
            tree.set(condition, name, *value);
        }
    }
    condition
}
