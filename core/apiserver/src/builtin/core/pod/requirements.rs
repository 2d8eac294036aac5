//! The requests and limits of containers and of whole pods.
//!
//! Source: `validateResourceRequirements` in `pkg/apis/core/validation/validation.go`.

use super::spec::Scope;
use crate::{
    builtin::core::resources::{self, is_huge_pages, is_overcommittable},
    validation::{Errors, Field, name},
};
use luthier_apimachinery::pod::{self, is_pod_level_resource};
use luthier_object::{
    kinds::{PodView, container_totals},
    status::FieldError,
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const CPU_AND_MEMORY: [&str; 2] = ["cpu", "memory"];

type NameRule = fn(&Field<'_>, &str, &mut Errors);

pub(super) fn of_container(resources: &Field<'_>, scope: &Scope<'_>, errors: &mut Errors) {
    amounts(
        resources,
        &resources.get("limits"),
        resources::container_resource_name,
        errors,
    );
    claims(&resources.get("claims"), scope, errors);
}

/// Validates the overhead of a pod or a RuntimeClass, like the limits of a container.
pub(crate) fn overhead(overhead: &Field<'_>, errors: &mut Errors) {
    let limits = overhead.reported_at(&overhead.get("limits"));
    amounts(
        &overhead.absent(),
        &limits,
        resources::container_resource_name,
        errors,
    );
}

pub(super) fn of_pod(scope: &Scope<'_>, errors: &mut Errors) {
    let Some(resources) = scope.spec.get("resources").present() else {
        return;
    };
    if scope.spec.dig("os.name").is("windows") {
        return errors.forbidden(&resources, "cannot be set for a windows pod");
    }
    errors.forbid(&resources.get("claims"), "only containers can use claims");
    amounts(
        &resources,
        &resources.get("limits"),
        pod_resource_name,
        errors,
    );
    claims(&resources.get("claims"), scope, errors);
    containers_fit(&resources, &scope.spec, errors);
}

fn pod_resource_name(field: &Field<'_>, resource: &str, errors: &mut Errors) {
    if resources::resource_name(field, resource, errors) && !is_pod_level_resource(resource) {
        errors.push(FieldError::not_supported(
            field.path(),
            resource,
            &["cpu", "hugepages-", "memory"],
        ));
    }
}

fn amounts(resources: &Field<'_>, limits: &Field<'_>, name_rule: NameRule, errors: &mut Errors) {
    let requests = resources.get("requests");
    let limit_of = limits.indexed();
    let (mut has_huge_pages, mut has_base) = (false, false);
    for (resource, amount) in limits.entries().chain(requests.entries()) {
        name_rule(&amount, resource, errors);
        resources::amount_of(&amount, resource, errors);
        resources::whole_pages(&amount, resource, errors);
        has_huge_pages |= is_huge_pages(resource);
        has_base |= CPU_AND_MEMORY.contains(&resource);
    }
    for (resource, request) in requests.entries() {
        let limit = limit_of(resource);
        let relation = match (limit.exists(), is_overcommittable(resource)) {
            (false, false) => {
                errors.required(
                    limits,
                    &format!("a request of {resource} needs an equal limit"),
                );
                continue;
            }
            (true, false) if request.nano() != limit.nano() => "equal to",
            (true, true) if request.nano() > limit.nano() => "less than or equal to",
            _ => continue,
        };
        errors.invalid_as(
            &requests,
            request.text(),
            format!("must be {relation} {resource} limit of {}", limit.text()),
        );
    }
    if has_huge_pages && !has_base {
        errors.forbidden(
            resources,
            "huge pages also need a request or limit of cpu or memory",
        );
    }
}

fn claims(claims: &Field<'_>, scope: &Scope<'_>, errors: &mut Errors) {
    // The requests that are used of each claim. The empty one stands for all.
    let mut used: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for claim in claims.items() {
        let name = claim.get("name").reported_at(&claim);
        let request = claim.get("request");
        if !errors.require(&name) {
            continue;
        }
        let requests = used.entry(name.string()).or_default();
        let overlaps = if requests.contains("") {
            1
        } else {
            errors.optional_format(&request, name::label);
            let is_new = requests.insert(request.string());
            if request.is_empty() {
                requests.len() - 1
            } else {
                usize::from(!is_new)
            }
        };
        (0..overlaps).for_each(|_| errors.duplicate(&name));
        if !scope.claims.contains(&name.text()) {
            errors.not_found(&name);
        }
    }
}

fn containers_fit(resources: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let (tree, Some(at)) = spec.position() else {
        return;
    };
    for list in ["requests", "limits"] {
        let totals = container_totals(tree, at, list);
        for (resource, amount) in resources.get(list).entries() {
            let total = totals
                .get(resource)
                .filter(|_| list == "requests" || is_huge_pages(resource));
            if let Some(total) = total.filter(|total| Some(total.nano()) > amount.nano()) {
                errors.invalid(
                    &amount,
                    format!("must be at least {total}, the total of the containers' {list}"),
                );
            }
        }
    }
    let pod_limit = resources.get("limits").indexed();
    for container in spec
        .get("containers")
        .reported_at(&resources.get("containers"))
        .items()
    {
        for (resource, limit) in container
            .peek("resources.limits")
            .reported_at(&container)
            .entries()
        {
            let most = pod_limit(resource);
            if most.exists() && limit.nano() > most.nano() {
                errors.invalid_as(
                    &limit.get("limits"),
                    limit.text(),
                    format!("must be at most the pod's limit of {}", most.text()),
                );
            }
        }
    }
}

/// Returns the QoS class. Resources of the pod itself take the place of its containers'.
pub(super) fn qos_class(spec: &Field<'_>) -> &'static str {
    let (tree, at) = spec.position();
    pod::qos_class(&PodView::of_spec(tree, at)).name()
}
