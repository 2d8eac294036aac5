//! The plugin MutatingAdmissionPolicy.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/mutating`.

use super::{
    expression::{Expression, Inputs},
    policy::{Denial, Invocation, Policies},
    reinvocation::{Owner, Repeats},
    subject::Subject,
};
use crate::{
    builtin::admissionregistration::Role,
    extend::{Admission, Context, Reinvocation, Review, restore},
    plugins::admission::forbidden,
};
use luthier_macros::async_impl;
use luthier_object::{
    body::Validation,
    managed_fields::{self, Manager},
    patch,
    schema::{Field, ListKind, Schema, Shape, TypeId},
    status::{Cause, Status, go_quote},
    tree::{NodeId, Tree},
};
use serde_json::Value;

pub(super) struct MutatingPolicies(Policies);

impl MutatingPolicies {
    pub(super) fn new() -> Self {
        Self(Policies::new(
            "mutatingadmissionpolicies",
            "mutatingadmissionpolicybindings",
        ))
    }
}

#[async_impl]
impl Admission for MutatingPolicies {
    fn name(&self) -> &str {
        "MutatingAdmissionPolicy"
    }

    fn validates(&self) -> bool {
        false
    }

    fn applies(&self, cx: &Context, review: &Review<'_>) -> bool {
        self.0.apply_to(cx, review)
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        pass: &mut Reinvocation,
    ) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        let (invocations, mut denials) = self.0.select(cx, review, Some(new)).await;
        let mut repeats = Repeats::resume(Owner::Policies, pass, Some(new));
        let mut has_run = false;
        for invocation in &invocations {
            let policy = &invocation.policy;
            let parameter = invocation.parameter.as_ref();
            let name = parameter
                .map(|tree| tree.text(tree.root(), &["metadata", "name"]))
                .unwrap_or_default();
            let key = format!("{}/{name}", invocation.binding.name);
            if !repeats.is_due(pass, &key) {
                continue;
            }
            let mut errors = Vec::new();
            if Box::pin(run(cx, review, invocation, new, &mut errors)).await? {
                has_run = true;
                if policy.is_reinvoked {
                    repeats.subscribe(&key);
                }
            }
            if !policy.fails_open {
                denials.extend(
                    errors
                        .into_iter()
                        .map(|why| invocation.denial(why, "Invalid")),
                );
            }
        }
        // As in Kubernetes, every policy with `IfNeeded` runs again, also after its own change.
        if has_run {
            repeats.changed(pass);
        }
        repeats.suspend(Owner::Policies, pass, Some(new));
        rejection(review, new, &denials).map_or(Ok(()), Err)
    }
}

/// Applies the mutations of a policy in order, and returns whether its conditions held. `errors`
/// receives those that fall under the failure policy.
async fn run(
    cx: &Context,
    review: &Review<'_>,
    invocation: &Invocation,
    new: &mut Tree,
    errors: &mut Vec<String>,
) -> Result<bool, Status> {
    let policy = &invocation.policy;
    for (index, mutation) in policy.mutations.iter().enumerate() {
        let subject = Subject::new(cx, review, invocation.resource.clone(), Some(new)).await?;
        let inputs = Inputs::new(cx, &subject, invocation.parameter.as_ref());
        if index == 0
            && policy
                .conditions
                .hold(&inputs)
                .await
                .map_err(|why| errors.push(why))
                != Ok(true)
        {
            return Ok(false);
        }
        let value = inputs
            .evaluate(&policy.variables, &[mutation])
            .await
            .and_then(|mut results| results.remove(0));
        let changed = value.and_then(|value| apply(&subject, mutation, &value));
        let Ok(changed) = changed.map_err(|why| errors.push(why)) else {
            continue;
        };
        let validation = if subject.kind().custom {
            Validation::Ignore
        } else {
            Validation::Strict
        };
        match subject.accept(cx, changed, new, validation).await {
            Ok(Some(changed)) => new.replace_with(new.root(), &changed, changed.root()),
            Ok(None) => {}
            Err(why) if mutation.role == Role::ApplyConfiguration => errors.push(why.message),
            Err(why) => {
                return Err(Status::internal(format!(
                    "policy '{}' made the object invalid: {}",
                    policy.name, why.message
                )));
            }
        }
    }
    Ok(true)
}

fn apply(subject: &Subject<'_>, mutation: &Expression, value: &Value) -> Result<Tree, String> {
    let object = subject
        .object
        .as_deref()
        .ok_or("there is no object to change")?;
    match (mutation.role, value) {
        (Role::JsonPatch, Value::Array(operations)) => apply_patch(object, operations),
        (Role::ApplyConfiguration, Value::Object(_)) => {
            merge(subject, object, value).map_err(|why| format!("error applying patch: {why}"))
        }
        _ => Err(format!(
            "expression '{}' returned the wrong type",
            mutation.text
        )),
    }
}

/// A `test` that fails leaves the object unchanged, which makes a patch conditional. One whose
/// path has no parent, or is past the end of a list, is an error.
fn apply_patch(object: &Tree, operations: &[Value]) -> Result<Tree, String> {
    let operations = Tree::from_serialize(&operations).map_err(|why| why.to_string())?;
    let patched = patch::conditional_json(object, &operations)
        .map_err(|status| format!("JSON Patch: {}", status.message))?;
    Ok(patched.unwrap_or_else(|| object.clone()))
}

/// Merges a configuration as server-side apply does, without taking ownership of its fields.
fn merge(subject: &Subject<'_>, object: &Tree, config: &Value) -> Result<Tree, String> {
    let (kind, config) = (
        subject.kind(),
        Tree::from_serialize(config).map_err(|why| why.to_string())?,
    );
    let mut unowned = object.clone();
    let metadata = unowned.object_at(unowned.root(), "metadata");
    unowned.remove(metadata, "managedFields");
    let mut manager = Manager::of(subject.review.request, kind, true);
    manager.name.clear();
    let mut merged = managed_fields::apply(kind, Some(&unowned), &config, &manager, true, "")
        .map_err(|status| status.message)?;
    let atomic = atomic_paths(&kind.schema, (kind.root, None), &config, config.root());
    if !atomic.is_empty() {
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        ));
    }
    let metadata = merged.object_at(merged.root(), "metadata");
    restore(
        &mut merged,
        metadata,
        object,
        object.path(&["metadata"]).unwrap_or(object.root()),
        "managedFields",
    );
    Ok(merged)
}

/// Returns the values of a configuration that would replace, and not merge with, those of the object.
fn atomic_paths(
    schema: &Schema,
    (of, field): (TypeId, Option<&Field>),
    config: &Tree,
    at: NodeId,
) -> Vec<String> {
    let is_atomic = match schema.shape(of) {
        _ if config.is_null(at) || field.is_some_and(|field| field.granular) => false,
        Shape::Struct { atomic, .. } | Shape::Map { atomic, .. } => *atomic,
        Shape::List {
            list: ListKind::Plain,
            ..
        } => !field.is_some_and(|field| field.patch.merge),
        Shape::List { list, .. } => *list == ListKind::Atomic,
        _ => false,
    };
    let mut found = Vec::from_iter(is_atomic.then(String::new));
    let mut descend = |step: String, of, at| {
        found.extend(
            atomic_paths(schema, of, config, at)
                .iter()
                .map(|rest| format!("{step}{rest}")),
        );
    };
    match schema.shape(of) {
        Shape::List { item, .. } => config
            .items(at)
            .enumerate()
            .for_each(|(index, at)| descend(format!("[{index}]"), (*item, None), at)),
        Shape::Struct { .. } => {
            for (name, at) in config.fields(at) {
                if let Some(field) = schema.field(of, name) {
                    descend(format!(".{name}"), (field.of, Some(field)), at);
                }
            }
        }
        _ => {}
    }
    found
}

fn rejection(review: &Review<'_>, new: &Tree, denials: &[Denial]) -> Option<Status> {
    let describe = |Denial {
                        policy,
                        binding,
                        message,
                        ..
                    }: &Denial| match binding {
        Some(binding) => {
            format!("policy '{policy}' with binding '{binding}' denied request: {message}")
        }
        None => format!("policy {} denied request: {message}", go_quote(policy)),
    };
    let first = denials.first()?;
    let mut status = forbidden(review, Some(new), "");
    status.message = describe(first);
    if !first.reason.is_empty() {
        status.reason = "Invalid";
    }
    Some(denials.iter().fold(status, |status, denial| {
        status.with_cause(Cause::new("", describe(denial), ""))
    }))
}
