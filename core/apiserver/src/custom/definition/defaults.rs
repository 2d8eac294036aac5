//! Validates the defaults of a structural schema against that schema and its rules.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/defaulting/validation.go`.

use super::json;
use crate::{
    custom::{
        check::{self, Check, Path, Place},
        embedded,
        json::Json,
        structure::{EMBEDDED, IMPLIED, PRESERVES},
    },
    validation::{Errors, Field},
};
use luthier_cel::{Budget, REQUEST_COST_BUDGET};
use luthier_object::{
    status::{FieldError, aggregate},
    tree::{Kind as Form, NodeId, Tree, Value},
};

pub(super) fn validate(root: &Field<'_>, check: &Check, errors: &mut Errors) {
    Defaults {
        budget: Budget::new(REQUEST_COST_BUDGET),
        errors,
    }
    .walk(root, check, true, None);
}

struct Defaults<'a> {
    budget: Budget,
    errors: &'a mut Errors,
}

impl Defaults<'_> {
    /// `implied` is the path from the enclosing resource, for a schema in its `apiVersion`, `kind`
    /// or `metadata`. Like Kubernetes, this does not descend into `additionalProperties`.
    fn walk(
        &mut self,
        schema: &Field<'_>,
        check: &Check,
        is_root: bool,
        implied: Option<&Path<'_>>,
    ) {
        let is_resource = is_root || schema.get(EMBEDDED).flag();
        let (implied, default) = (implied.filter(|_| !is_resource), schema.get("default"));
        if let Some(value) = json(&default) {
            if implied.is_none() && has_unknown(schema, &default, is_resource, false) {
                self.errors
                    .invalid(&default, "must not have unknown fields");
            }
            match implied.and_then(|path| metadata_fault(path, value)) {
                Some(fault) => self
                    .errors
                    .invalid(&default, format!("must result in valid metadata: {fault}")),
                None => {
                    for error in self.faults(check, value, is_resource, &default.path()) {
                        self.errors.push(error);
                    }
                }
            }
        }
        if let Some(items) = &check.items {
            self.walk(
                &schema.get("items"),
                items,
                false,
                implied.map(|path| Path::Index(path, 0)).as_ref(),
            );
        }
        for (name, property) in schema.get("properties").entries() {
            let parent =
                implied.or((is_resource && IMPLIED.contains(&name)).then_some(&Path::Root("")));
            if let Some(check) = check.field(name) {
                self.walk(
                    &property,
                    check,
                    false,
                    parent.map(|path| Path::Field(path, name)).as_ref(),
                );
            }
        }
    }

    /// Returns the errors of the first pass that has any.
    fn faults(
        &mut self,
        check: &Check,
        Json { tree, at }: Json<'_>,
        is_resource: bool,
        path: &str,
    ) -> Vec<FieldError> {
        let place = Place {
            check,
            tree,
            at,
            old: None,
        };
        let mut errors = Vec::new();
        if is_resource && tree.kind(at) == Form::Object {
            errors = embedded::check(tree, at, path);
        }
        check::embedded_below(place, &Path::Root(path), &mut errors);
        if errors.is_empty() {
            errors = check::values(place, path);
        }
        // A default must be valid both when it stays and when it is first set.
        for old in [Some((tree, at)), None] {
            if errors.is_empty() {
                errors = check::rules(
                    Place { old, ..place },
                    &Path::Root(path),
                    &mut self.budget,
                    None,
                );
            }
        }
        errors
    }
}

/// Returns the faults of a resource that has `value` at `path`.
fn metadata_fault(path: &Path<'_>, value: Json<'_>) -> Option<String> {
    fn create(object: &mut Tree, path: &Path<'_>, value: Value<'_>) -> NodeId {
        match *path {
            Path::Root(_) => object.root(),
            Path::Field(up, name) | Path::Key(up, name) => {
                let parent = create(object, up, Value::Object);
                object.set(parent, name, value)
            }
            Path::Index(up, _) => {
                let parent = create(object, up, Value::Array);
                object.push(parent, value)
            }
        }
    }
    let mut object = Tree::object();
    object.set(object.root(), "apiVersion", "v1");
    object.set(object.root(), "kind", "Example");
    let at = create(&mut object, path, Value::Null);
    object.replace_with(at, value.tree, value.at);
    let errors = embedded::check(&object, object.root(), "");
    (!errors.is_empty()).then(|| aggregate(errors.iter().map(ToString::to_string)))
}

/// Returns whether a value has fields that its schema would prune.
fn has_unknown(schema: &Field<'_>, value: &Field<'_>, is_root: bool, in_open_list: bool) -> bool {
    let (properties, additional) = (schema.get("properties"), schema.get("additionalProperties"));
    let is_open = in_open_list || schema.get(PRESERVES).flag();
    let is_resource = is_root || schema.get(EMBEDDED).flag();
    let is_unknown = |(name, value): (&str, Field<'_>)| match [properties.get(name), additional]
        .iter()
        .find(|inner| inner.exists())
    {
        _ if is_resource && IMPLIED.contains(&name) => false,
        Some(inner) => has_unknown(inner, &value, false, false),
        None => !is_open,
    };
    value.entries().any(is_unknown)
        || value
            .items()
            .any(|item| has_unknown(&schema.get("items"), &item, false, is_open))
}
