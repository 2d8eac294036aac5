//! The subresource `resize`, which changes the CPU and memory of a pod in place.
//!
//! Sources: `ValidatePodResize` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/pod/strategy.go`.

use super::{
    WHOLE_OBJECT, annotations,
    container::is_sidecar,
    requirements::{CPU_AND_MEMORY, qos_class},
    update::first_change,
    validate_content,
};
use crate::{
    extend::{FieldMask, restore},
    validation::{Errors, Field},
};
use luthier_object::tree::{NodeId, Tree};

const LISTS: [&str; 2] = ["containers", "initContainers"];
const AMOUNTS: [&str; 2] = ["requests", "limits"];
const ONLY_CPU_AND_MEMORY: &str = "only cpu and memory resources are mutable";

/// Takes the resources and resize policies from `new`, and the rest from `old`. A list of
/// containers that does not match the old one by name is kept, for validation to reject.
pub(super) fn mask(new: &mut Tree, old: &Tree) {
    let asked = new.clone();
    FieldMask::only(&["spec", "resources"]).apply(new, old);
    let spec = new.object_at(new.root(), "spec");
    for list in LISTS {
        let containers = |pod: &Tree| -> (Vec<NodeId>, Vec<String>) {
            let items = pod
                .path(&["spec", list])
                .into_iter()
                .flat_map(|list| pod.items(list));
            items
                .map(|at| (at, pod.text(at, &["name"]).into_owned()))
                .unzip()
        };
        let ((given, given_names), (kept, kept_names)) = (containers(&asked), containers(new));
        if given_names != kept_names {
            restore(
                new,
                spec,
                &asked,
                asked.path(&["spec"]).unwrap_or(asked.root()),
                list,
            );
            continue;
        }
        for (given, kept) in given.into_iter().zip(kept) {
            restore(new, kept, &asked, given, "resources");
            restore(new, kept, &asked, given, "resizePolicy");
        }
    }
}

pub(super) fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let Some(old) = old else { return };
    let (spec, before) = (new.get("spec"), old.get("spec"));
    if annotations::is_mirror(&old.get("metadata")) || before.dig("os.name").is("windows") {
        return errors.forbidden(
            &new.called(WHOLE_OBJECT),
            "windows pods and static pods cannot be resized",
        );
    }
    validate_content(new, Some(old), errors);
    let class = old
        .peek("status.qosClass")
        .present()
        .map_or(qos_class(&before).into(), |class| class.text());
    if class != qos_class(&spec) {
        errors.invalid_as(
            &spec,
            class,
            "Pod QOS Class may not change as a result of resizing",
        );
    }
    let running = old
        .peek("status.containerStatuses")
        .each()
        .find(|status| status.peek("state.running").exists());
    if running.is_some_and(|status| !status.get("resources").exists()) {
        errors.forbidden(&spec, "Pod running on node without support for resize");
    }
    let (own, had) = (spec.get("resources"), before.get("resources"));
    if had.exists() && !own.exists() {
        errors.forbidden(&own, "cannot be removed");
    } else if !only_resizes(&own, &had, errors) || own.exists() && own.is_empty() && !had.exists() {
        errors.forbidden(&spec, ONLY_CPU_AND_MEMORY);
    }
    if keeps_containers(&spec, &before, errors) {
        containers(&spec, &before, errors);
    }
}

fn keeps_containers(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) -> bool {
    let count = errors.0.len();
    for (now, before) in LISTS.map(|list| (new.get(list), old.get(list))) {
        if now.len() != before.len() {
            errors.forbidden(&now, "containers may not be added or removed on resize");
            continue;
        }
        for (is, was) in now.items().zip(before.each()) {
            if !is.get("name").same(&was.get("name")) {
                errors.forbidden(
                    &is.get("name"),
                    "containers may not be renamed or reordered on resize",
                );
            }
        }
    }
    errors.0.len() == count
}

fn containers(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    for (list, is_init) in LISTS.into_iter().zip([false, true]) {
        for (is, was) in new.get(list).items().zip(old.get(list).each()) {
            if !only_resizes(&is.get("resources"), &was.get("resources"), errors)
                || first_change(&is, &was, &["resources"]).is_some()
            {
                errors.forbidden(if is_init { &is } else { new }, ONLY_CPU_AND_MEMORY);
            }
            if is_init && !is_sidecar(&is) && !is.same(&was) {
                for _ in is
                    .get("resizePolicy")
                    .each()
                    .filter(|policy| policy.get("restartPolicy").is("RestartContainer"))
                {
                    errors.forbidden(&is, "only a sidecar can be restarted for a resize");
                }
            }
        }
    }
}

/// Rejects the removal of a request or limit, and returns whether only CPU and memory differ.
fn only_resizes(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) -> bool {
    for list in AMOUNTS {
        let amount = new.get(list).indexed();
        if old
            .get(list)
            .entries()
            .any(|(resource, _)| !amount(resource).exists())
        {
            errors.forbidden(&new.get(list), format!("resource {list} cannot be removed"));
        }
    }
    new.get("claims").same(&old.get("claims"))
        && AMOUNTS
            .iter()
            .all(|list| first_change(&new.get(list), &old.get(list), &CPU_AND_MEMORY).is_none())
}
