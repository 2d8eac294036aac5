//! Objects that a schema marks with `x-kubernetes-embedded-resource`.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/objectmeta`.

use super::{
    check::Path,
    json::{Json, shown},
    structure::metadata_type,
};
use crate::{
    builtin::admissionregistration::kind_fault,
    validation::{Errors, Field, metadata, name},
};
use luthier_object::{
    schema::decode,
    status::FieldError,
    tree::{NodeId, Tree},
};

/// Checks `apiVersion`, `kind` and `metadata` of the object at `path`.
pub(super) fn check(tree: &Tree, at: NodeId, path: &str) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let below = |field| Path::Field(&Path::Root(path), field).field();
    for field in ["apiVersion", "kind"] {
        let Some(value) = tree.get(at, field) else {
            errors.push(FieldError::required(below(field), ""));
            continue;
        };
        if let Some(fault) = type_fault(field, tree.str(value).as_deref()) {
            errors.push(FieldError::invalid(below(field), shown(tree, value), fault));
        }
    }
    let Some(at) = tree.get(at, "metadata") else {
        return errors.0;
    };
    let (mut copy, (schema, of), path) = (
        Json { tree, at }.to_tree(),
        metadata_type(),
        below("metadata"),
    );
    if let Err(cause) = decode(schema, of, &mut copy) {
        errors.push(FieldError::invalid(path, shown(tree, at), cause));
        return errors.0;
    }
    // An embedded resource needs no name.
    if copy.path(&["name"]).is_none() {
        copy.set(copy.root(), "name", "unnamed");
    }
    let is_namespaced = copy.path(&["namespace"]).is_some();
    metadata::object(
        &Field::at(&copy, copy.root(), &path),
        is_namespaced,
        name::path_segment,
        &mut errors,
    );
    errors.0
}

fn type_fault(field: &str, value: Option<&str>) -> Option<String> {
    match value {
        None => Some("must be a string".to_owned()),
        Some("") => Some("must not be empty".to_owned()),
        Some(text) if field == "kind" => kind_fault(text),
        Some(text) => (text.matches('/').count() > 1)
            .then(|| format!("unexpected GroupVersion string: {text}")),
    }
}
