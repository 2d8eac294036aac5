//! Validates resource names and quantities, such as cpu and memory.

use super::{
    field::{Errors, Field},
    name,
};
use crate::{
    schema::quantity::{self, Quantity},
    status::FieldError,
};

const OBJECTS: [&str; 9] = [
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
const STANDARD: [&str; 11] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "storage",
    "requests.storage",
];

pub(super) fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Returns whether it is a resource of Kubernetes' own, not of a device or other extension.
pub(super) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_extended(name: &str) -> bool {
    let of_quota = format!("requests.{name}");
    !is_native(name) && !name.starts_with("requests.") && name::qualified(&of_quota).is_empty()
}

pub(super) fn is_standard(name: &str) -> bool {
    STANDARD.contains(&name)
        || OBJECTS.contains(&name)
        || is_huge_pages(name)
        || name.starts_with("requests.hugepages-")
}

pub(super) fn is_standard_for_quota(name: &str) -> bool {
    name != "storage" && is_standard(name)
}

/// Returns the quantity in a field. Decoding has already rejected malformed ones.
pub(super) fn amount(target: &Field<'_>) -> Option<Quantity> {
    quantity::parse(&target.text())
}

/// Validates the name of a resource, whose map entry is the given field.
pub(super) fn resource_name(target: &Field<'_>, name: &str, errors: &mut Errors) -> bool {
    let faults = name::qualified(name);
    let mut good = faults.is_empty();
    errors.faults_of(target, name, faults);
    if good && !name.contains('/') && !is_standard(name) {
        errors.invalid_as(
            target,
            name,
            "must be a standard resource type or fully qualified",
        );
        good = false;
    }
    good
}

pub(super) fn container_resource_name(target: &Field<'_>, name: &str, errors: &mut Errors) {
    resource_name(target, name, errors);
    let standard = ["cpu", "memory", "ephemeral-storage"].contains(&name) || is_huge_pages(name);
    if !name.contains('/') && !standard {
        errors.invalid_as(target, name, "must be a standard resource for containers");
    } else if name.contains('/') && !is_native(name) && !is_extended(name) {
        errors.invalid_as(
            target,
            name,
            "doesn't follow extended resource name standard",
        );
    }
}

/// Requires a quantity that is not negative, and an integer for indivisible resources.
pub(super) fn amount_of(target: &Field<'_>, name: &str, errors: &mut Errors) {
    let Some(amount) = amount(target) else { return };
    if amount.nano() < 0 {
        errors.invalid(target, "must be greater than or equal to 0");
    }
    let whole = OBJECTS.contains(&name) || is_extended(name);
    if whole && amount.nano() % 1_000_000_000 != 0 {
        errors.invalid(target, "must be an integer");
    }
}

/// Validates a container's requests and limits, and its references to the pod's claims.
pub(super) fn requirements(resources: &Field<'_>, claims: &[String], errors: &mut Errors) {
    let (limits, requests) = (resources.get("limits"), resources.get("requests"));
    let (mut huge, mut compute) = (false, false);
    for (list, is_request) in [(&limits, false), (&requests, true)] {
        for (name, value) in list.entries() {
            container_resource_name(&value, name, errors);
            amount_of(&value, name, errors);
            if is_huge_pages(name) {
                huge = true;
                let page = quantity::parse(&name["hugepages-".len()..]);
                if let (Some(page), Some(all)) = (page, amount(&value))
                    && page.nano() > 0
                    && all.nano() % page.nano() != 0
                {
                    let detail = format!(
                        "{} is not positive integer multiple of {name}",
                        value.text()
                    );
                    errors.invalid(&value, detail);
                }
            }
            compute |= name == "cpu" || name == "memory";
            if !is_request {
                continue;
            }
            let limit = limits.get(name);
            let may_exceed = is_native(name) && !is_huge_pages(name);
            let both = (amount(&value), amount(&limit));
            match both {
                (Some(request), Some(most)) if !may_exceed && request.nano() != most.nano() => {
                    let detail = format!("must be equal to {name} limit of {}", limit.text());
                    errors.invalid_as(&requests, value.shown(), detail);
                }
                (Some(request), Some(most)) if request.nano() > most.nano() => {
                    let detail = format!(
                        "must be less than or equal to {name} limit of {}",
                        limit.text()
                    );
                    errors.invalid_as(&requests, value.shown(), detail);
                }
                (_, None) if !may_exceed => {
                    errors.required(
                        &limits,
                        "Limit must be set for non overcommitable resources",
                    );
                }
                _ => {}
            }
        }
    }
    if huge && !compute {
        errors.forbidden(resources, "HugePages require cpu or memory");
    }
    used_claims(&resources.get("claims"), claims, errors);
}

/// Validates pod-level resources, which must cover the requests of the containers.
pub(super) fn of_pod(spec: &Field<'_>, errors: &mut Errors) {
    let resources = spec.get("resources");
    if !resources.exists() {
        return;
    }
    let claims = resources.get("claims");
    if claims.exists() {
        errors.forbidden(&claims, "claims may not be set for Resources at pod-level");
    }
    for list in ["limits", "requests"] {
        let list = resources.get(list);
        for (name, value) in list.entries() {
            let good = resource_name(&value, name, errors);
            if good && !["cpu", "memory"].contains(&name) && !is_huge_pages(name) {
                let supported = ["cpu", "hugepages-", "memory"];
                errors.push(FieldError::not_supported(value.path(), name, &supported));
            }
            amount_of(&value, name, errors);
        }
    }
    for (name, asked) in resources.get("requests").entries() {
        let limits = resources.get("limits");
        let (limit, request) = (limits.get(name), amount(&asked));
        if let (Some(limit_amount), Some(request)) = (amount(&limit), &request)
            && request.nano() > limit_amount.nano()
        {
            let detail = format!(
                "must be less than or equal to {name} limit of {}",
                limit.text()
            );
            errors.invalid_as(&resources.get("requests"), asked.shown(), detail);
        }
    }
}

/// Requires the containers to fit a pod's own resources, which are what quotas charge.
pub(super) fn containers_fit_pod(spec: &Field<'_>, errors: &mut Errors) {
    let resources = spec.get("resources");
    let (requests, limits) = (resources.get("requests"), resources.get("limits"));
    let huge_pages = limits.entries().filter(|(name, _)| is_huge_pages(name));
    let bounds = requests.entries().map(|entry| ("requests", entry));
    for (list, (name, bound)) in bounds.chain(huge_pages.map(|entry| ("limits", entry))) {
        let peak = peak_nanos(spec, list, name);
        if let Some(most) = amount(&bound).filter(|most| peak > most.nano()) {
            let peak = most.with_nano(peak);
            let detail =
                format!("must be greater than or equal to aggregate container {list} of {peak}");
            errors.invalid(&bound, detail);
        }
    }
    for (i, container) in spec.get("containers").items().enumerate() {
        let own = container.get("resources");
        for (name, limit) in own.get("limits").entries() {
            let bound = limits.get(name);
            if let (Some(is), Some(most)) = (amount(&limit), amount(&bound))
                && is.nano() > most.nano()
            {
                let path = format!("{}.containers[{i}][{name}].limits", resources.path());
                let detail = format!("must be less than or equal to pod limits of {most}");
                errors.invalid(&limit.called(&path), detail);
            }
        }
    }
}

/// Returns the most of a resource that the containers have at one time, in billionths.
fn peak_nanos(spec: &Field<'_>, list: &str, name: &str) -> i128 {
    let of = |container: &Field<'_>| {
        let own = amount(&container.get("resources").get(list).get(name));
        own.map_or(0, |own| own.nano())
    };
    let (mut running, mut peak) = (0_i128, 0_i128);
    for container in spec.get("initContainers").items() {
        let during = running.saturating_add(of(&container));
        peak = peak.max(during);
        if container.get("restartPolicy").text() == "Always" {
            running = during;
        }
    }
    for container in spec.get("containers").items() {
        running = running.saturating_add(of(&container));
    }
    peak.max(running)
}

fn used_claims(used: &Field<'_>, claims: &[String], errors: &mut Errors) {
    let mut seen: Vec<String> = Vec::new();
    for claim in used.items() {
        let (name, request) = (claim.get("name"), claim.get("request"));
        let name = name.text();
        if name.is_empty() {
            errors.required(&claim, "");
            continue;
        }
        let key = match request.is_empty() {
            true => name.clone().into_owned(),
            false => {
                errors.faults(&request, name::label(&request.text()));
                format!("{name}/{}", request.text())
            }
        };
        let clash = seen.iter().any(|s| {
            *s == key || *s == name || request.is_empty() && s.starts_with(&format!("{name}/"))
        });
        if clash {
            errors.push(FieldError::duplicate(claim.path(), &key));
        }
        seen.push(key);
        if claims.binary_search_by(|c| c.as_str().cmp(&name)).is_err() {
            let names = match claims.is_empty() {
                true => " which is empty".to_owned(),
                false => format!(": {}", claims.join(", ")),
            };
            errors.push(FieldError::new(
                crate::status::FieldErrorKind::NotFound,
                claim.path(),
                Some((&*name).into()),
                format!("must be one of the names in pod.spec.resourceClaims{names}"),
            ));
        }
    }
}
