//! Validates updates of `pods/resize`, like `ValidatePodResize` in Kubernetes.
//!
//! The field mask has restored everything but resources and resize policies, except in a list of
//! containers whose names changed.

use super::{
    field::{Errors, Field},
    pod, resources,
};
use crate::{preparation::qos_class, status::FieldError};

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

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
    resources::containers_fit_pod(&spec, errors);
    if qos_class(new.position().0) != qos_class(old.position().0) {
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
    let (pod_level, previous) = (spec.get("resources"), before.get("resources"));
    if previous.exists() && !pod_level.exists() {
        errors.forbidden(&pod_level, "pod-level resources cannot be removed");
    } else {
        forbid_removals(&pod_level, &previous, "pod-level resource", errors);
        if changes_immutable_resources(&pod_level, &previous) {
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
    if check_container_names(&spec, &before, errors) {
        containers(&spec, &before, errors);
    }
}

/// Returns whether the pod has the same containers in the same order, and records an error if not.
fn check_container_names(spec: &Field<'_>, before: &Field<'_>, errors: &mut Errors) -> bool {
    let errors_before = errors.0.len();
    for list in CONTAINER_LISTS {
        let (current, previous) = (spec.get(list), before.get(list));
        if current.len() != previous.len() {
            errors.forbidden(
                &current,
                format!("{list} may not be added or removed on resize"),
            );
            continue;
        }
        for (current, previous) in current.items().zip(previous.items()) {
            let name = current.get("name");
            if !name.same(&previous.get("name")) {
                errors.forbidden(
                    &name,
                    format!("{list} may not be renamed or reordered on resize"),
                );
            }
        }
    }
    errors.0.len() == errors_before
}

fn containers(spec: &Field<'_>, before: &Field<'_>, errors: &mut Errors) {
    for list in CONTAINER_LISTS {
        let (now, before) = (spec.get(list), before.get(list));
        for (container, old) in now.items().zip(before.items()) {
            let (current, previous) = (container.get("resources"), old.get("resources"));
            forbid_removals(&current, &previous, "resource", errors);
            let policies = container.get("resizePolicy");
            let is_init = list == "initContainers";
            if changes_immutable_resources(&current, &previous)
                || !policies.same(&old.get("resizePolicy"))
            {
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
            if runs_once && !current.same(&previous) && policies.items().any(restarts) {
                let detail = "non-sidecar init containers with a resize policy of RestartContainer \
                              cannot be resized";
                errors.forbidden(&container, detail);
            }
        }
    }
}

fn forbid_removals(current: &Field<'_>, previous: &Field<'_>, what: &str, errors: &mut Errors) {
    for list in ["requests", "limits"] {
        let (current, previous) = (current.get(list), previous.get(list));
        if previous
            .entries()
            .any(|(name, _)| !current.get(name).exists())
        {
            errors.forbidden(&current, format!("{what} {list} cannot be removed"));
        }
    }
}

/// Returns whether anything but the amounts of CPU and memory differs.
fn changes_immutable_resources(current: &Field<'_>, previous: &Field<'_>) -> bool {
    let amount =
        |list: &Field<'_>, name: &str| resources::amount(&list.get(name)).map(|a| a.nano());
    !current.get("claims").same(&previous.get("claims"))
        || ["requests", "limits"].iter().any(|list| {
            let (current, previous) = (current.get(list), previous.get(list));
            let mut all = current.entries().chain(previous.entries());
            all.any(|(name, _)| {
                !matches!(name, "cpu" | "memory")
                    && amount(&current, name) != amount(&previous, name)
            })
        })
}
