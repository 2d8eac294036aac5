//! Objects that a schema marks with `x-kubernetes-embedded-resource`.

use super::structure::metadata_type;
use crate::schema::decode_at;
use crate::status::{BadValue, FieldError};
use crate::tree::{NodeId, Tree};
use crate::validation::{embedded_metadata, name::is_label};

/// Checks `apiVersion`, `kind` and `metadata` of the object at `path`.
pub(super) fn check(tree: &Tree, at: NodeId, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let below = |field: &str| match path {
        "" => field.to_owned(),
        _ => format!("{path}.{field}"),
    };
    for field in ["apiVersion", "kind"] {
        let Some(value) = tree.get(at, field) else {
            errors.push(FieldError::required(below(field), ""));
            continue;
        };
        if let Some(fault) = type_fault(field, tree.str(value).as_deref()) {
            let value = BadValue::node(tree, value);
            errors.push(FieldError::invalid(below(field), value, fault));
        }
    }
    let Some(metadata) = tree.get(at, "metadata") else {
        return errors;
    };
    let mut copy = Tree::object();
    let root = copy.root();
    copy.replace_with(root, tree, metadata);
    let (schema, of) = metadata_type();
    if let Err(cause) = decode_at(schema, of, &mut copy, root) {
        let value = BadValue::node(tree, metadata);
        errors.push(FieldError::invalid(below("metadata"), value, cause));
        return errors;
    }
    let [name, namespace] = ["name", "namespace"].map(|field| tree.text(metadata, &[field]));
    if matches!(&*name, "." | "..") || name.contains(['/', '%']) {
        let why = "may not be '.' or '..', and may not contain '/' or '%'";
        errors.push(FieldError::invalid(below("metadata.name"), &*name, why));
    }
    if !namespace.is_empty() && !is_label(&namespace) {
        let (field, why) = (below("metadata.namespace"), "must be an RFC 1123 label");
        errors.push(FieldError::invalid(field, &*namespace, why));
    }
    errors.extend(embedded_metadata(tree, metadata, &below("metadata")));
    errors
}

fn type_fault(field: &str, value: Option<&str>) -> Option<String> {
    let is_kind = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic()) && is_label(&text.to_lowercase())
    };
    Some(match (field, value) {
        (_, None) => "must be a string".to_owned(),
        (_, Some("")) => "must not be empty".to_owned(),
        ("apiVersion", Some(text)) if text.matches('/').count() > 1 => {
            format!("unexpected GroupVersion string: {text}")
        }
        ("kind", Some(text)) if !is_kind(text) => {
            "may have mixed case, but should otherwise be a DNS-1035 label".to_owned()
        }
        _ => return None,
    })
}
