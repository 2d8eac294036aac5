//! Validates updates of `pods/resize`, like `ValidatePodResize` in Kubernetes.
//!
//! The field mask has restored everything but resources and resize policies, except in a list of
//! containers whose names changed.

use super::{
    field::{Errors, Field},
    pod, resources,
};
use crate::{preparation::quality, status::FieldError};

const LISTS: [&str; 2] = ["containers", "initContainers"];

pub(super) fn update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (spec, before, status) = (new.get("spec"), old.get("spec"), old.get("status"));
    if pod::is_mirror(old) {
        return errors.push(FieldError::forbidden("[]", "static pods cannot be resized"));
    }
    if before.get("os").get("name").text() == "windows" {
        return errors.push(FieldError::forbidden(
            "[]",
            "windows pods cannot be resized",
        ));
    }
    pod::pod(new, errors);
    if quality(new.place().0) != quality(old.place().0) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.invalid_as(&spec, status.get("qosClass").shown(), detail);
    }
    // A node that can resize reports the resources of its running containers.
    let statuses = status.get("containerStatuses");
    let running = statuses
        .items()
        .find(|c| c.get("state").get("running").exists());
    if running.is_some_and(|c| !c.get("resources").exists()) {
        errors.forbidden(&spec, "Pod running on node without support for resize");
    }
    let (whole, was) = (spec.get("resources"), before.get("resources"));
    if was.exists() && !whole.exists() {
        errors.forbidden(&whole, "pod-level resources cannot be removed");
    } else {
        removals(&whole, &was, "pod-level resource", errors);
        if changes_others(&whole, &was) {
            errors.forbidden(
                &spec,
                "only cpu and memory resources are mutable at pod-level",
            );
        }
    }
    if !status
        .get("nodeAllocatableResourceClaimStatuses")
        .is_empty()
    {
        errors.forbidden(
            &spec,
            "pods with node allocatable resource claims cannot be resized",
        );
    }
    if keeps_containers(&spec, &before, errors) {
        containers(&spec, &before, errors);
    }
}

fn keeps_containers(spec: &Field<'_>, before: &Field<'_>, errors: &mut Errors) -> bool {
    let known = errors.0.len();
    for list in LISTS {
        let (is, was) = (spec.get(list), before.get(list));
        if is.len() != was.len() {
            errors.forbidden(&is, format!("{list} may not be added or removed on resize"));
            continue;
        }
        for (is, was) in is.items().zip(was.items()) {
            let name = is.get("name");
            if !name.same(&was.get("name")) {
                errors.forbidden(
                    &name,
                    format!("{list} may not be renamed or reordered on resize"),
                );
            }
        }
    }
    errors.0.len() == known
}

fn containers(spec: &Field<'_>, before: &Field<'_>, errors: &mut Errors) {
    for list in LISTS {
        let (now, before) = (spec.get(list), before.get(list));
        for (container, old) in now.items().zip(before.items()) {
            let (is, was) = (container.get("resources"), old.get("resources"));
            removals(&is, &was, "resource", errors);
            let policies = container.get("resizePolicy");
            let is_init = list == "initContainers";
            if changes_others(&is, &was) || !policies.same(&old.get("resizePolicy")) {
                match is_init {
                    true => errors.forbidden(
                        &container,
                        "only cpu and memory resources for init or sidecar containers are mutable",
                    ),
                    false => errors.forbidden(spec, "only cpu and memory resources are mutable"),
                }
            }
            let runs_once = is_init && container.get("restartPolicy").text() != "Always";
            let restarts =
                |policy: Field<'_>| policy.get("restartPolicy").text() == "RestartContainer";
            if runs_once && !is.same(&was) && policies.items().any(restarts) {
                let detail = "non-sidecar init containers with a resize policy of RestartContainer \
                              cannot be resized";
                errors.forbidden(&container, detail);
            }
        }
    }
}

fn removals(is: &Field<'_>, was: &Field<'_>, what: &str, errors: &mut Errors) {
    for list in ["requests", "limits"] {
        let (is, was) = (is.get(list), was.get(list));
        if was.entries().any(|(name, _)| !is.get(name).exists()) {
            errors.forbidden(&is, format!("{what} {list} cannot be removed"));
        }
    }
}

/// Returns whether anything but the amounts of CPU and memory differs.
fn changes_others(is: &Field<'_>, was: &Field<'_>) -> bool {
    let amount =
        |list: &Field<'_>, name: &str| resources::amount(&list.get(name)).map(|a| a.nano());
    !is.get("claims").same(&was.get("claims"))
        || ["requests", "limits"].iter().any(|list| {
            let (is, was) = (is.get(list), was.get(list));
            let mut all = is.entries().chain(was.entries());
            all.any(|(name, _)| {
                !matches!(name, "cpu" | "memory") && amount(&is, name) != amount(&was, name)
            })
        })
}
