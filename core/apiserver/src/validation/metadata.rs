//! Validates the object metadata that all kinds share.

use super::{
    field::{Errors, Field},
    name::{self, Faults},
};
use crate::{kinds::Kind, status::go_quote};

/// The maximum total size of an object's annotations, keys included.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Returns the name validation of a kind.
fn form(kind: &Kind) -> fn(&str) -> Faults {
    match (&*kind.group, &*kind.plural) {
        _ if kind.custom => name::subdomain,
        ("", "namespaces") => name::label,
        ("", "services") => name::label_1035,
        ("rbac.authorization.k8s.io", _)
        | ("", "events")
        | ("events.k8s.io", _)
        | ("networking.k8s.io", "ipaddresses")
        | ("apiregistration.k8s.io", _) => name::path_segment,
        _ => name::subdomain,
    }
}

pub(super) fn create(kind: &Kind, object: &Field<'_>, errors: &mut Errors) {
    let metadata = object.get("metadata");
    let form = form(kind);
    let generate = metadata.get("generateName");
    if !generate.is_empty() {
        // A trailing dash is valid, because a suffix follows it.
        let text = generate.text();
        let mut whole = text.into_owned();
        if whole.len() > 1 && whole.ends_with('-') {
            whole.pop();
            // Kubernetes replaces one more byte, which leaves part of a longer character.
            if whole.ends_with(|last: char| last.is_ascii()) {
                whole.pop();
            }
            whole.push('a');
        }
        errors.faults(&generate, form(&whole));
    }
    let name = metadata.get("name");
    match name.is_empty() {
        true => errors.required(&name, "name or generateName is required"),
        false => errors.faults(&name, form(&name.text())),
    }
    let namespace = metadata.get("namespace");
    match (kind.namespaced, namespace.is_empty()) {
        (true, true) => errors.required(&namespace, ""),
        (true, false) => errors.faults(&namespace, name::label(&namespace.text())),
        (false, false) => errors.forbidden(&namespace, "not allowed on this type"),
        (false, true) => {}
    }
    errors.not_negative(&metadata.get("generation"));
    finalizers(&metadata, errors);
    if !kind.custom {
        finalizers_are_qualified(&metadata, errors);
    }
    common(&metadata, errors);
}

/// Validates the metadata of an update. Kubernetes checks it once generically and again for the
/// kind, so most errors are reported more than once.
pub(super) fn update(kind: &Kind, new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (new, old) = (new.get("metadata"), old.get("metadata"));
    common(&new, errors);
    change(&new, &old, errors);
    change(&new, &old, errors);
    if !kind.custom {
        finalizers_are_qualified(&new, errors);
    }
}

fn change(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    if old.get("deletionTimestamp").exists() {
        let before = old.get("finalizers");
        let before = std::collections::BTreeSet::from_iter(before.texts());
        let finalizers = new.get("finalizers");
        let mut added = finalizers.texts();
        added.retain(|f| !before.contains(f));
        if !added.is_empty() {
            added.sort();
            let added: Vec<String> = added.iter().map(|f| go_quote(f)).collect();
            errors.forbidden(
                &finalizers,
                format!(
                    "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                    added.join(", ")
                ),
            );
        }
    }
    let version = new.get("resourceVersion");
    if version.is_empty() {
        errors.invalid(&version, "must be specified for an update");
    }
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        errors.unchanged(&new.get(field), &old.get(field));
    }
    common(new, errors);
}

fn common(metadata: &Field<'_>, errors: &mut Errors) {
    labels(&metadata.get("labels"), errors);
    annotations(&metadata.get("annotations"), errors);
    owners(metadata, errors);
}

/// Validates labels, or another map of the same format.
pub(super) fn labels(labels: &Field<'_>, errors: &mut Errors) {
    for (key, value) in labels.entries() {
        errors.faults_of(labels, key, name::qualified(key));
        let value = value.text();
        errors.faults_of(labels, &value, name::label_value(&value));
    }
}

pub(super) fn annotations(annotations: &Field<'_>, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        errors.faults_of(annotations, key, name::qualified(&key.to_lowercase()));
        size += key.len() + value.text().len();
    }
    if size > MAX_ANNOTATIONS_BYTES {
        errors.too_long(annotations, MAX_ANNOTATIONS_BYTES);
    }
}

fn owners(metadata: &Field<'_>, errors: &mut Errors) {
    let owners = metadata.get("ownerReferences");
    let mut controller: Option<String> = None;
    for owner in owners.items() {
        // These errors name the list, not the item.
        let list = "metadata.ownerReferences";
        let text = |field| owner.get(field).text().into_owned();
        let version = text("apiVersion");
        let mut empty = |field: &str, detail: &str| {
            let path = format!("{list}.{field}");
            errors.push(crate::status::FieldError::invalid(path, "", detail));
        };
        if version.is_empty() || version.ends_with('/') {
            empty("apiVersion", "version must not be empty");
        }
        for field in ["kind", "name", "uid"] {
            if owner.get(field).is_empty() {
                empty(field, "must not be empty");
            }
        }
        if version == "v1" && text("kind") == "Event" {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.invalid_as(&owners, owner.shown(), detail);
        }
        if owner.get("controller").flag() {
            let this = format!("{}/{}", text("kind"), text("name"));
            if let Some(first) = &controller {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {this}"
                );
                errors.invalid(&owners, detail);
            } else {
                controller = Some(this);
            }
        }
    }
}

fn finalizers(metadata: &Field<'_>, errors: &mut Errors) {
    let finalizers = metadata.get("finalizers");
    let names = finalizers.texts();
    for finalizer in &names {
        errors.faults_of(&finalizers, finalizer, name::qualified(finalizer));
    }
    let has = |name: &str| names.iter().any(|f| f == name);
    if has("orphan") && has("foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.invalid(&finalizers, detail);
    }
}

fn finalizers_are_qualified(metadata: &Field<'_>, errors: &mut Errors) {
    for finalizer in metadata.get("finalizers").items() {
        let name = finalizer.text();
        let standard = ["kubernetes", "orphan", "foregroundDeletion"].contains(&&*name);
        if !name.contains('/') && !standard {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            errors.invalid(&finalizer, detail);
        }
    }
}
