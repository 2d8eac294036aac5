//! Validates changes of a pod's spec, most of which is immutable.
//!
//! Source: `ValidatePodUpdate` in `pkg/apis/core/validation/validation.go`.

use super::{
    WHOLE_OBJECT, annotations, container,
    placement::{self, REQUIRED},
    validate_content,
};
use crate::validation::{Errors, Field, Seen};
use luthier_object::tree::Kind;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

const LISTS: [&str; 2] = ["containers", "initContainers"];
/// The fields whose changes have rules of their own.
const MUTABLE: [&str; 5] = [
    "containers",
    "initContainers",
    "activeDeadlineSeconds",
    "schedulingGates",
    "tolerations",
];

pub(super) fn spec(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    if new.same(old) {
        return;
    }
    for (now, before) in LISTS.map(|list| (new.get(list), old.get(list))) {
        if now.len() != before.len() {
            return errors.forbidden(&now, "pod updates may not add or remove containers");
        }
        for container in now.items() {
            errors.require(&container.get("image"));
            container::trimmed_image(&container, errors);
        }
    }
    let deadline = new.get("activeDeadlineSeconds");
    let before = old.get("activeDeadlineSeconds").number();
    let most = before.unwrap_or(i32::MAX.into());
    if !(0..=most).contains(&deadline.int()) {
        return errors.invalid(
            &deadline,
            format!("can only be shortened, and must be between 0 and {most}"),
        );
    }
    if before.is_some() && !deadline.exists() {
        errors.invalid_as(&deadline, deadline.shown_or_null(), "cannot be removed");
    }
    tolerations(&new.get("tolerations"), &old.get("tolerations"), errors);
    gates(
        &new.get("schedulingGates"),
        &old.get("schedulingGates"),
        errors,
    );
    let mut mutable = MUTABLE.to_vec();
    let mut change = None;
    if !old.get("schedulingGates").is_empty() {
        narrowed_placement(new, old, errors);
        mutable.extend(["nodeSelector", "affinity"]);
        change = first_change(
            &new.get("affinity"),
            &old.get("affinity"),
            &["nodeAffinity"],
        );
    }
    let of_containers = |list: &&str| {
        new.get(list)
            .items()
            .zip(old.get(list).each())
            .find_map(|(is, was)| first_change(&is, &was, &["image"]))
    };
    if let Some(path) = change
        .or_else(|| first_change(new, old, &mutable))
        .or_else(|| LISTS.iter().find_map(of_containers))
    {
        let detail = "pod updates may not change fields other than images, activeDeadlineSeconds, tolerations (additions) and schedulingGates (removals)";
        errors.forbidden(new, format!("{detail}, but {path} differs"));
    }
}

/// Returns the path of the first field or item in which two objects or lists differ, apart from the
/// `ignored` fields. Quantities are compared by value.
pub(super) fn first_change(new: &Field<'_>, old: &Field<'_>, ignored: &[&str]) -> Option<String> {
    let (is, was, nothing) = (new.indexed(), old.indexed(), new.absent());
    let removed = old.entries().filter(|(key, _)| !is(key).exists());
    let mut keys = new
        .entries()
        .chain(removed)
        .map(|(key, _)| key)
        .filter(|key| !ignored.contains(key));
    let (tree, at) = new.position();
    let has_amounts =
        at.is_some_and(|at| matches!(tree.key(at), "limits" | "requests" | "overhead"));
    keys.find_map(|key| {
        let (is, was) = (is(key).reported_at(&nothing.get(key)), was(key));
        let is_amount = has_amounts || matches!(key, "sizeLimit" | "divisor");
        if is_amount && is.nano() == was.nano() {
            None
        } else {
            change(&is, &was)
        }
    })
}

fn change(new: &Field<'_>, old: &Field<'_>) -> Option<String> {
    match new.kind() {
        kind if kind != old.kind() => Some(new.path()),
        _ if new.same(old) => None,
        Some(Kind::Object) => first_change(new, old, &[]),
        Some(Kind::Array) if new.len() == old.len() => new
            .items()
            .zip(old.each())
            .find_map(|(is, was)| change(&is, &was)),
        _ => Some(new.path()),
    }
}

fn tolerations(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    fn identity(toleration: Field<'_>) -> [Cow<'_, str>; 4] {
        ["key", "operator", "value", "effect"].map(|field| toleration.peek(field).text())
    }
    let kept = BTreeSet::from_iter(new.each().map(identity));
    if old
        .each()
        .all(|toleration| kept.contains(&identity(toleration)))
    {
        errors.ratchet(new, Some(old), &placement::tolerations);
    } else {
        errors.forbidden(
            new,
            "of an existing toleration, only tolerationSeconds can change",
        );
    }
}

fn gates(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let before = Seen::of(*old, "name");
    for (name, gate) in by_name(new) {
        if !before.contains(&name) {
            errors.forbidden(
                &gate.get("name"),
                format!("gates can only be removed, but {name:?} is new"),
            );
        }
    }
}

/// Indexes the items of a list by their `name`.
pub(super) fn by_name<'a>(list: &'a Field<'a>) -> BTreeMap<Cow<'a, str>, Field<'a>> {
    list.items()
        .map(|item| (item.peek("name").text(), item))
        .collect()
}

/// Requires that a gated pod's choice of nodes only gets narrower, so that an update cannot undo
/// what admission added.
fn narrowed_placement(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let detail = "only additions are allowed";
    let selector = new.get("nodeSelector");
    let label = selector.indexed();
    if !old
        .get("nodeSelector")
        .entries()
        .all(|(key, value)| label(key).exists() && label(key).same(&value))
    {
        errors.invalid_as(&selector, selector.shown_or_null(), detail);
    }
    let path = format!("affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms");
    let (terms, before) = (new.dig(&path), old.dig(&path));
    if !before.is_empty() && terms.len() != before.len() {
        return errors.invalid_as(
            &terms,
            terms.shown_or_null(),
            "terms cannot be added or removed",
        );
    }
    for (term, was) in terms.items().zip(before.each()) {
        let extends = |list: &&str| {
            let (is, was) = (term.get(list), was.get(list));
            is.len() >= was.len() && is.each().zip(was.each()).all(|(is, was)| is.same(&was))
        };
        // An empty term selects no node, so any requirement would widen it.
        if was.is_empty() != term.is_empty()
            || !["matchExpressions", "matchFields"].iter().all(extends)
        {
            errors.invalid(&term, detail);
        }
    }
}

/// Validates an update through the subresource `ephemeralcontainers`.
pub(super) fn ephemeral_containers(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let Some(old) = old else { return };
    if annotations::is_mirror(&old.get("metadata")) {
        return errors.forbidden(
            &new.called(WHOLE_OBJECT),
            "static pods cannot have ephemeral containers",
        );
    }
    validate_content(new, Some(old), errors);
    let list = new.dig("spec.ephemeralContainers");
    let containers = by_name(&list);
    for was in old.peek("spec.ephemeralContainers").each() {
        let name = was.peek("name").text();
        match containers.get(&*name).map(|is| first_change(is, &was, &[])) {
            None => errors.forbidden(&list, format!("{name:?} may not be removed")),
            Some(Some(path)) => errors.forbidden(
                &list,
                format!("{name:?} may not be changed, but {path} differs"),
            ),
            Some(None) => {}
        }
    }
}
