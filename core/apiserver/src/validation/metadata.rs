//! Validates the object metadata that all kinds share.
//!
//! Source: `k8s.io/apimachinery/pkg/api/validation/objectmeta.go`.

use super::{
    Errors, Field,
    name::{self, Faults},
};
use luthier_object::{
    kinds::Kind,
    status::{FieldError, FieldErrorKind, go_quote},
    tree::Tree,
};
use std::collections::BTreeSet;

/// The maximum total size of an object's annotations, keys included.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;
const MAX_MANAGER_BYTES: usize = 128;
const MAX_SUBRESOURCE_BYTES: usize = 256;
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates the metadata of a new object, or of an update through `subresource`.
pub(crate) fn validate(
    kind: &Kind,
    subresource: &str,
    name_rule: fn(&str) -> Faults,
    new: &Tree,
    old: Option<&Tree>,
) -> Vec<FieldError> {
    let new = Field::root(new).peek("metadata");
    let old = old.map(|old| Field::root(old).peek("metadata"));
    let has_new_prefix =
        old.is_some_and(|old| !old.get("generateName").same(&new.get("generateName")));
    let run = |[objects, changes, domains]: [usize; 3]| {
        let mut errors = Errors::default();
        for pass in 0..objects {
            // The name of a stored object cannot be corrected.
            let rule = if old.is_some() && (pass == 0 || !has_new_prefix) {
                name::path_segment
            } else {
                name_rule
            };
            names(&new, kind.namespaced, rule, &mut errors);
            common(&new, &mut errors);
            if pass == 0 && old.is_none() && errors.0.is_empty() {
                errors.format(&new.get("name"), name::path_segment);
            }
            if old.is_none_or(|old| adds_finalizers(&new, &old)) {
                finalizers(&new, &mut errors);
            }
        }
        for old in old.iter().cycle().take(changes) {
            let has_errors = !errors.0.is_empty();
            change(&new, old, &mut errors);
            if has_errors {
                common(&new, &mut errors);
            }
        }
        for _ in 0..domains {
            for finalizer in new.get("finalizers").items() {
                finalizer_domain(&finalizer, &mut errors);
            }
        }
        errors.0
    };
    if !has_new_prefix && run([1, 1, 1]).is_empty() {
        Vec::new()
    } else {
        run(passes(kind, subresource, old.is_some()))
    }
}

/// Returns whether an update adds no fault to the metadata, judging only by what most updates
/// change. If not, [`validate`] decides.
pub(crate) fn is_routine_update(new: &Tree, old: &Tree) -> bool {
    let (Some(is), Some(was)) = (new.path(&["metadata"]), old.path(&["metadata"])) else {
        return false;
    };
    let mut count = 0;
    for (name, at) in new.fields(is) {
        let before = old.get_hashed(was, new.key_hash(at), name);
        count += usize::from(before.is_some());
        let is_accepted = match name {
            "managedFields" => true,
            "generation" => new.i64(at).is_some_and(|generation| generation >= 0),
            "resourceVersion" => new.str(at).is_some_and(|version| !version.is_empty()),
            // Some kinds accept these faults only in a create.
            "generateName" if !prefix_faults(&new.text(at, &[]), name::path_segment).is_empty() => {
                false
            }
            "finalizers"
                if new
                    .items(at)
                    .any(|item| !has_domain(&Field::at(new, item, ""))) =>
            {
                false
            }
            _ => before.is_some_and(|before| new.equal(at, old, before)),
        };
        if !is_accepted {
            return false;
        }
    }
    let mut errors = Errors::default();
    managers(&Field::at(new, is, "metadata"), &mut errors);
    errors.0.is_empty() && count == old.len(was) && new.get(is, "resourceVersion").is_some()
}

/// Returns whether Kubernetes reports this fault of a new object's metadata only if the kind's own
/// validation passes, because that does not check it.
pub(crate) fn is_checked_last(kind: &Kind, error: &FieldError) -> bool {
    match (&*kind.group, &*kind.plural) {
        ("", "events") | ("policy", "poddisruptionbudgets") => true,
        ("certificates.k8s.io", "certificatesigningrequests")
        | ("networking.k8s.io", "ipaddresses") => {
            error.kind() == FieldErrorKind::Invalid && error.field() == "metadata.name"
        }
        _ => false,
    }
}

/// Returns how often Kubernetes checks the metadata itself, its change and the domains of
/// finalizers. Each check reports its errors again.
fn passes(kind: &Kind, subresource: &str, is_update: bool) -> [usize; 3] {
    let resource = if kind.custom { "custom" } else { &*kind.plural };
    let rows = include_str!("passes.txt")
        .lines()
        .filter_map(|line| line.split_once(": "));
    let mut rows = rows.filter_map(|(head, names)| {
        Some((
            head.strip_prefix(if is_update { "update " } else { "create " })?,
            names,
        ))
    });
    let qualified = format!("{resource}.{}", kind.group);
    let is_named = |name: &str| {
        name == "*"
            || name == qualified
            || name.split_once('/').unwrap_or((name, "")) == (resource, subresource)
    };
    let counts = rows
        .find(|(_, names)| names.split(' ').any(is_named))
        .unwrap_or_default()
        .0;
    let mut counts = counts.split(' ').flat_map(str::parse);
    std::array::from_fn(|_| counts.next().unwrap_or(1))
}

/// Validates an `ObjectMeta` inside another object, as that of a new object.
pub(crate) fn object(
    metadata: &Field<'_>,
    namespaced: bool,
    name_rule: fn(&str) -> Faults,
    errors: &mut Errors,
) {
    names(metadata, namespaced, name_rule, errors);
    common(metadata, errors);
    finalizers(metadata, errors);
}

fn names(metadata: &Field<'_>, namespaced: bool, rule: fn(&str) -> Faults, errors: &mut Errors) {
    let prefix = metadata.get("generateName");
    if !prefix.is_empty() {
        errors.faults(&prefix, prefix_faults(&prefix.text(), rule));
    }
    let name = metadata.get("name");
    if name.is_empty() {
        errors.required(&name, "name or generateName is required");
    } else {
        errors.format(&name, rule);
    }
    let namespace = metadata.get("namespace");
    if namespaced {
        errors.required_format(&namespace, name::label);
    } else if !namespace.is_empty() {
        errors.forbidden(&namespace, "not allowed on this type");
    }
    errors.not_negative(&metadata.get("generation"));
}

/// Validates the start of a name. It may end in a dash, because a suffix follows.
pub(crate) fn prefix_faults(prefix: &str, rule: fn(&str) -> Faults) -> Faults {
    match prefix.strip_suffix('-').filter(|start| !start.is_empty()) {
        Some(start) if rule(start).is_empty() => Faults::new(),
        // Kubernetes replaces the byte before the dash too.
        Some(start) => rule(&format!(
            "{}a",
            start.get(..start.len() - 1).unwrap_or(start)
        )),
        None if matches!(prefix, "." | "..") => rule(&format!("{prefix}a")),
        None => rule(prefix),
    }
}

/// Returns the finalizers that only `new` has, in order of name and quoted.
fn added_finalizers(new: &Field<'_>, old: &Field<'_>) -> Vec<String> {
    let (new, old) = (new.get("finalizers"), old.get("finalizers"));
    if new.same(&old) {
        return Vec::new();
    }
    let (new, old) = (
        BTreeSet::from_iter(new.texts()),
        BTreeSet::from_iter(old.texts()),
    );
    new.difference(&old).map(|name| go_quote(name)).collect()
}

/// Earlier releases stored malformed finalizers, which must be removable one by one.
fn adds_finalizers(new: &Field<'_>, old: &Field<'_>) -> bool {
    !added_finalizers(new, old).is_empty()
}

fn change(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    if old.get("deletionTimestamp").exists() && adds_finalizers(new, old) {
        let added = added_finalizers(new, old).join(", ");
        let detail = format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{added}}}"
        );
        errors.forbidden(&new.get("finalizers"), detail);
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
}

fn common(metadata: &Field<'_>, errors: &mut Errors) {
    labels(&metadata.get("labels"), errors);
    annotations(&metadata.get("annotations"), errors);
    owners(&metadata.get("ownerReferences"), errors);
    managers(metadata, errors);
}

fn managers(metadata: &Field<'_>, errors: &mut Errors) {
    for entry in metadata.get("managedFields").items() {
        let (operation, format, manager) = (
            entry.get("operation"),
            entry.get("fieldsType"),
            entry.get("manager"),
        );
        if !operation.is_in(&["Apply", "Update"]) {
            errors.invalid(&operation, "must be Apply or Update");
        }
        if !format.is_in(&["", "FieldsV1"]) {
            errors.invalid(&format, "must be FieldsV1");
        }
        errors.max_bytes(&manager, MAX_MANAGER_BYTES);
        for _ in manager.text().matches(char::is_control) {
            errors.invalid(&manager, "must have only printable characters");
        }
        errors.max_bytes(&entry.get("subresource"), MAX_SUBRESOURCE_BYTES);
    }
}

/// Validates labels, or another map of the same format.
pub(crate) fn labels(labels: &Field<'_>, errors: &mut Errors) {
    for (key, value) in labels.entries() {
        errors.faults_of(labels, key, name::qualified(key));
        let value = value.text();
        errors.faults_of(labels, &value, name::label_value(&value));
    }
}

pub(crate) fn annotations(annotations: &Field<'_>, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        if !name::qualified(key).is_empty() {
            errors.faults_of(annotations, key, name::qualified(&key.to_lowercase()));
        }
        size += key.len() + value.text().len();
    }
    if size > MAX_ANNOTATIONS_BYTES {
        errors.too_long(annotations, MAX_ANNOTATIONS_BYTES);
    }
}

fn owners(owners: &Field<'_>, errors: &mut Errors) {
    let mut has_controller = false;
    // These errors name the list, not the item.
    for owner in owners.each() {
        let version = owner.get("apiVersion");
        let text = version.text();
        if text.is_empty() || text.ends_with('/') || text.matches('/').count() > 1 {
            errors.invalid(&version, "version must not be empty");
        }
        for field in ["kind", "name", "uid"].map(|name| owner.get(name)) {
            if field.is_empty() {
                errors.invalid(&field, "must not be empty");
            }
        }
        if version.is_in(&["v1", "/v1"]) && owner.get("kind").is("Event") {
            errors.invalid(&owner, "an Event cannot be an owner");
        }
        if owner.get("controller").flag() && std::mem::replace(&mut has_controller, true) {
            errors.invalid(owners, "Only one reference can have Controller set to true");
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

/// Returns whether a finalizer has a domain, or needs none.
fn has_domain(finalizer: &Field<'_>) -> bool {
    finalizer.text().contains('/') || finalizer.is_in(&STANDARD_FINALIZERS)
}

/// Rejects a finalizer that is not one of Kubernetes' own and has no domain.
pub(crate) fn finalizer_domain(finalizer: &Field<'_>, errors: &mut Errors) {
    if !has_domain(finalizer) {
        errors.invalid(
            finalizer,
            "name is neither a standard finalizer name nor is it fully qualified",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_is_routine_only_if_no_other_metadata_changes() {
        let object = |fields: &str| {
            Tree::parse(format!(r#"{{"metadata":{{"name":"a",{fields}}}}}"#).into()).unwrap()
        };
        let old = object(r#""uid":"u","resourceVersion":"1""#);
        for (fields, is_routine) in [
            (r#""resourceVersion":"1","uid":"u","generation":2"#, true),
            (r#""resourceVersion":"1","uid":"u","generation":-1"#, false),
            (r#""resourceVersion":"1","uid":"v""#, false),
            (r#""resourceVersion":"1","generation":2"#, false),
            (r#""resourceVersion":"","uid":"u""#, false),
            (
                r#""resourceVersion":"1","uid":"u","labels":{"!":""}"#,
                false,
            ),
            (
                r#""resourceVersion":"1","uid":"u","managedFields":[{}]"#,
                false,
            ),
        ] {
            assert_eq!(
                is_routine_update(&object(fields), &old),
                is_routine,
                "{fields}"
            );
        }
    }
}
