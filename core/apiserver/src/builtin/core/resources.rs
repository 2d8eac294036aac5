//! The names and amounts of compute resources.
//!
//! Sources: `validateResourceName` in `pkg/apis/core/validation/validation.go` and
//! `pkg/apis/core/helper/helpers.go`.

use crate::validation::{Errors, Field, name};
use luthier_object::schema::quantity::{self, Quantity};

const NANOS_PER_UNIT: i128 = 1_000_000_000;
const OF_CONTAINERS: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// The resources that count objects.
const COUNTS: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];

pub(crate) fn amount(field: &Field<'_>) -> Option<Quantity> {
    quantity::parse(&field.present()?.text())
}

pub(crate) fn is_huge_pages(resource: &str) -> bool {
    resource.starts_with("hugepages-")
}

/// Returns whether Kubernetes defines the resource.
pub(crate) fn is_native(resource: &str) -> bool {
    !resource.contains('/') || resource.contains("kubernetes.io/")
}

/// Returns whether it is a third party's resource, whose name also fits a quota.
pub(crate) fn is_extended(resource: &str) -> bool {
    !is_native(resource)
        && !resource.starts_with("requests.")
        && name::qualified(&format!("requests.{resource}")).is_empty()
}

/// Returns whether a request may be lower than the limit.
pub(crate) fn is_overcommittable(resource: &str) -> bool {
    is_native(resource) && !is_huge_pages(resource)
}

fn is_of_containers(resource: &str) -> bool {
    OF_CONTAINERS.contains(&resource) || is_huge_pages(resource)
}

pub(crate) fn is_standard_for_quota(resource: &str) -> bool {
    match resource.split_once('.') {
        Some(("requests", rest)) => rest == "storage" || is_of_containers(rest),
        Some(("limits", rest)) => OF_CONTAINERS.contains(&rest),
        _ => is_of_containers(resource) || COUNTS.contains(&resource),
    }
}

/// Validates the name of any resource, and returns whether it is valid.
pub(crate) fn resource_name(field: &Field<'_>, resource: &str, errors: &mut Errors) -> bool {
    let mut faults = name::qualified(resource);
    if faults.is_empty()
        && !resource.contains('/')
        && resource != "storage"
        && !is_standard_for_quota(resource)
    {
        faults.push("must be a standard resource or have a domain, like example.com/gpu".into());
    }
    let is_valid = faults.is_empty();
    errors.faults_of(field, resource, faults);
    is_valid
}

pub(crate) fn container_resource_name(field: &Field<'_>, resource: &str, errors: &mut Errors) {
    if OF_CONTAINERS.contains(&resource) {
        return;
    }
    resource_name(field, resource, errors);
    if !resource.contains('/') && !is_huge_pages(resource) {
        errors.invalid_as(field, resource, "a container has only cpu, memory, ephemeral-storage, hugepages-SIZE and extended resources");
    } else if !is_native(resource) && !is_extended(resource) {
        errors.invalid_as(
            field,
            resource,
            "must be the name of an extended resource, like example.com/gpu",
        );
    }
}

/// Rejects a negative amount, and a fraction of a resource that cannot be divided.
pub(crate) fn amount_of(field: &Field<'_>, resource: &str, errors: &mut Errors) {
    let nano = field.nano().unwrap_or(0);
    if nano < 0 {
        errors.invalid(field, "must be greater than or equal to 0");
    }
    if (COUNTS.contains(&resource) || is_extended(resource)) && is_fraction(field) {
        errors.invalid(field, "must be an integer");
    }
}

/// Rejects an amount of huge pages that is not a whole number of pages.
pub(crate) fn whole_pages(field: &Field<'_>, resource: &str, errors: &mut Errors) {
    let Some(size) = resource.strip_prefix("hugepages-") else {
        return;
    };
    let size = quantity::parse(size).map_or(0, |size| size.nano());
    let bytes = |nano: i128| nano.unsigned_abs().div_ceil(NANOS_PER_UNIT.unsigned_abs());
    if size <= 0
        || size % NANOS_PER_UNIT != 0
        || !bytes(field.nano().unwrap_or(0)).is_multiple_of(bytes(size))
    {
        errors.invalid(
            field,
            format!("must be a multiple of the page size of {resource}"),
        );
    }
}

/// Warns of a number of bytes such as `100m`, which usually was meant as `100M`.
pub(crate) fn fractional_bytes(field: &Field<'_>, warnings: &mut Vec<String>) {
    if is_fraction(field) {
        warnings.push(format!(
            "{}: {:?} is not a whole number of bytes",
            field.path(),
            field.text()
        ));
    }
}

fn is_fraction(field: &Field<'_>) -> bool {
    let nano = amount(field).and_then(|amount| amount.checked_nano());
    nano.is_some_and(|nano| nano % NANOS_PER_UNIT != 0)
}
