//! Validates the annotations that have a meaning on pods.
//!
//! Source: `ValidatePodSpecificAnnotations` in `pkg/apis/core/validation/validation.go`.

use super::{
    CONTAINER_LISTS, placement,
    profile::{self, APP_ARMOR, POD_SECCOMP, SECCOMP},
    volumes::descending_path,
};
use crate::validation::{Errors, Field, Seen};
use luthier_object::tree::{Kind, Tree};
use std::cell::LazyCell;

const MIRROR: &str = "kubernetes.io/config.mirror";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const ANNOTATIONS: &str = "metadata.annotations";

/// Returns whether the metadata is that of a static pod's mirror.
pub(super) fn is_mirror(metadata: &Field<'_>) -> bool {
    metadata.get("annotations").get(MIRROR).exists()
}

/// Validates the annotations of a pod or template, and reports them at `path` below it.
pub(super) fn validate(new: &Field<'_>, old: Option<&Field<'_>>, path: &str, errors: &mut Errors) {
    let is_same = |old: &Field<'_>| {
        [ANNOTATIONS, "spec"]
            .iter()
            .all(|part| new.peek(part).same(&old.peek(part)))
    };
    if new.peek(ANNOTATIONS).exists() && !old.is_some_and(is_same) {
        errors.ratchet(new, old, &|pod, errors| {
            check(
                &pod.peek(ANNOTATIONS).reported_at(&pod.dig(path)),
                &pod.get("spec"),
                errors,
            );
        });
    }
}

fn check(annotations: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let containers = LazyCell::new(|| CONTAINER_LISTS.map(|list| Seen::of(spec.get(list), "name")));
    let expected = "must be runtime/default, unconfined or localhost/PROFILE";
    let nothing = annotations.absent();
    for (key, value) in annotations.entries() {
        let dotted = value.reported_at(&nothing.get(key));
        if key == MIRROR && spec.get("nodeName").is_empty() {
            errors.invalid(&value, "a mirror pod needs spec.nodeName");
        } else if key == TOLERATIONS && !value.is_empty() {
            tolerations(annotations, &dotted, errors);
        } else if key == DELETION_COST && !is_cost(&value.text()) {
            errors.invalid(
                &value,
                "must be a 32-bit integer without a plus sign or leading zeros",
            );
        } else if key == POD_SECCOMP || key.starts_with(SECCOMP) {
            match profile::parse_seccomp(&value.text()) {
                Some((_, path)) => descending_path(&dotted, path, errors),
                None => errors.invalid(&dotted, expected),
            }
        } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
            if !containers
                .iter()
                .any(|names| names.contains(&container.into()))
            {
                errors.invalid_as(&value, container, "the pod has no such container");
            }
            if !value.is_empty() && profile::parse(&value.text()).is_none() {
                errors.invalid(&value, expected);
            }
        }
    }
}

fn is_cost(text: &str) -> bool {
    text == "0" || !text.starts_with(['+', '0']) && text.parse::<i32>().is_ok()
}

fn tolerations(annotations: &Field<'_>, value: &Field<'_>, errors: &mut Errors) {
    let is_list = |tree: &Tree| {
        matches!(tree.kind(tree.root()), Kind::Array | Kind::Null)
            && tree
                .items(tree.root())
                .all(|at| matches!(tree.kind(at), Kind::Object | Kind::Null))
    };
    match Tree::parse(value.string().into()) {
        Ok(list) if is_list(&list) => {
            placement::tolerations(&Field::root(&list).reported_at(value), errors);
        }
        _ => errors.invalid_as(
            annotations,
            TOLERATIONS,
            "must be a JSON list of tolerations",
        ),
    }
}

/// Rejects changes of the annotations that are fixed when a pod is created.
pub(super) fn validate_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (now, before) = (new.dig(ANNOTATIONS), old.dig(ANNOTATIONS));
    if !now.same(&before) {
        let (is, was) = (now.indexed(), before.indexed());
        let changed = before
            .entries()
            .filter(|(key, value)| !is(key).exists() || !is(key).same(value));
        for (key, value) in changed.chain(now.entries().filter(|(key, _)| !was(key).exists())) {
            if key == MIRROR || key.starts_with(APP_ARMOR) {
                errors.forbidden(
                    &value,
                    "this annotation cannot be added, changed or removed",
                );
            }
        }
    }
    validate(new, Some(old), ANNOTATIONS, errors);
}
