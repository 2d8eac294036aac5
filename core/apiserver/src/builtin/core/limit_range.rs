//! LimitRanges.
//!
//! Source: `ValidateLimitRange` in `pkg/apis/core/validation/validation.go`.

use super::resources::{self, resource_name};
use crate::{
    builtin::{Rules, empty::null_if_empty},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::kinds::Kind;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let mut resource = Rules::of_spec(validate)
        .with_prepare(|_, write, new| null_if_empty(new, write.old, "spec.limits"))
        .resource(kind, Column::DEFAULT);
    resource.has_default_name = true;
    resource
}

fn validate(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let mut kinds = BTreeSet::new();
    for limit in spec.get("limits").items() {
        let kind = limit.get("type");
        let faults = name::qualified(&kind.text());
        let known = ["Pod", "Container", "PersistentVolumeClaim"].contains(&&*kind.text());
        if faults.is_empty() && !known && !kind.text().contains('/') {
            errors.invalid(&kind, "must be a standard limit type or fully qualified");
        }
        errors.faults(&kind, faults);
        if !kinds.insert(kind.text().into_owned()) {
            errors.duplicate(&kind);
        }
        one_limit(&limit, &kind.text(), errors);
    }
}

fn one_limit(limit: &Field<'_>, kind: &str, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for list in [
        "max",
        "min",
        "default",
        "defaultRequest",
        "maxLimitRequestRatio",
    ] {
        let target = limit.get(list);
        if kind == "Pod" && list.starts_with("default") {
            if !target.is_empty() {
                errors.forbidden(&target, "may not be specified when `type` is 'Pod'");
            }
            continue;
        }
        for (resource, value) in target.entries() {
            match kind {
                "Pod" | "Container" => {
                    resources::container_resource_name(&value, resource, errors);
                }
                _ => drop(resource_name(&value, resource, errors)),
            }
            names.insert(resource.to_owned());
        }
    }
    let (min, max) = (limit.get("min"), limit.get("max"));
    if kind == "PersistentVolumeClaim"
        && !min.get("storage").exists()
        && !max.get("storage").exists()
    {
        errors.required(
            &limit.get("limits"),
            "either minimum or maximum storage value is required, but neither was provided",
        );
    }
    for name in names {
        compare(limit, kind, &name, errors);
    }
}

/// Checks the order of one resource's bounds and defaults.
fn compare(limit: &Field<'_>, kind: &str, name: &str, errors: &mut Errors) {
    let lists = [
        "min",
        "max",
        "default",
        "defaultRequest",
        "maxLimitRequestRatio",
    ]
    .map(|list| limit.get(list));
    let [min, max, mut default, mut request, ratio] = lists.each_ref().map(|list| list.key(name));
    if kind == "Pod" {
        (default, request) = (default.absent(), request.absent());
    }
    for (at, low, high, is, than) in [
        (min, min, max, "min", "max"),
        (request, min, request, "min", "default request"),
        (request, request, max, "default request", "max"),
        (
            request,
            request,
            default,
            "default request",
            "default limit",
        ),
        (default, min, default, "min", "default"),
        (default, default, max, "default", "max"),
    ] {
        if high.exists() && low.nano() > high.nano() {
            let (low, high) = (low.text(), high.text());
            errors.invalid(
                &at,
                format!("{is} value {low} is greater than {than} value {high}"),
            );
        }
    }
    let [least, most, allowed] =
        [min, max, ratio].map(|field| field.nano().map(|nano| nano as f64));
    if allowed.is_some_and(|allowed| allowed < 1e9) {
        errors.invalid(&ratio, format!("ratio {} is less than 1", ratio.text()));
    }
    if let (Some(least), Some(most), Some(allowed)) = (least, most, allowed)
        && allowed / 1e9 > most / least
    {
        errors.invalid(
            &ratio,
            format!(
                "ratio {} is greater than max/min = {:.6}",
                ratio.text(),
                most / least
            ),
        );
    }
    if !resources::is_overcommittable(name)
        && default
            .nano()
            .zip(request.nano())
            .is_some_and(|(a, b)| a != b)
    {
        errors.invalid(
            &request,
            format!("must equal the default, since {name} cannot be overcommitted"),
        );
    }
}
