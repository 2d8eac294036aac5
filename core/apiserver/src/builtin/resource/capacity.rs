//! The amounts of a shared device's capacity that a claim can request.
//!
//! Source: `validateRequestPolicy` in `pkg/apis/resource/validation/validation.go`.

use crate::validation::{Errors, Field};
use std::collections::BTreeSet;

const MAX_VALID_VALUES: usize = 10;
const ABOVE_CAPACITY: &str = "must not exceed the capacity";

pub(super) fn validate_policy(policy: &Field<'_>, capacity: i128, errors: &mut Errors) {
    let [default, values, range] =
        ["default", "validValues", "validRange"].map(|name| policy.get(name));
    match (!values.is_empty(), range.exists(), default.nano()) {
        (false, false, _) => {}
        (true, true, _) => {
            errors.forbidden(policy, "must not have both `validValues` and `validRange`");
        }
        (_, _, None) => errors.required(&default, ""),
        (true, false, Some(default)) => validate_values(&values, default, capacity, errors),
        (false, true, Some(default)) => validate_range(&range, default, capacity, errors),
    }
}

/// Rounds an amount away from zero to whole units, in which Kubernetes compares values and steps.
fn units(nano: i128) -> i128 {
    const UNIT: i128 = 1_000_000_000;
    nano / UNIT + (nano % UNIT).signum()
}

fn validate_values(list: &Field<'_>, default: i128, capacity: i128, errors: &mut Errors) {
    for (previous, value) in list.items().zip(list.items().skip(1)) {
        if previous.nano() > value.nano() {
            errors.invalid(&value, "must not be below the previous value");
        }
    }
    let values = errors.bounded(list, MAX_VALID_VALUES);
    let mut seen = BTreeSet::new();
    for value in &values {
        if value.nano() > Some(capacity) {
            errors.invalid(value, ABOVE_CAPACITY);
        }
        if !seen.insert(value.nano().map(units)) {
            errors.duplicate(value);
        }
    }
    if !values.iter().any(|value| value.nano() == Some(default)) {
        errors.invalid(list, "must contain `default`");
    }
}

fn validate_range(range: &Field<'_>, default: i128, capacity: i128, errors: &mut Errors) {
    let [min, max, step] = ["min", "max", "step"].map(|name| range.get(name).nano());
    let Some(min) = min else {
        return errors.required(&range.get("min"), "");
    };
    let is_off_step = |amount| {
        step.is_some_and(|step| (units(amount) - units(min)).checked_rem(units(step)) != Some(0))
    };
    let is_above_max = |amount| max.is_some_and(|max| amount > max);
    let second = step.map(|step| min.saturating_add(step));
    for (field, is_wrong, detail) in [
        ("min", min > capacity, ABOVE_CAPACITY),
        ("min", min > default, "must not exceed `default`"),
        ("max", is_above_max(min), "must be at least `min`"),
        ("max", max > Some(capacity), ABOVE_CAPACITY),
        ("max", is_above_max(default), "must be at least `default`"),
        ("step", second > Some(capacity), "leads past the capacity"),
        ("step", is_off_step(default), "must lead to `default`"),
        ("step", max.is_some_and(is_off_step), "must lead to `max`"),
    ] {
        if is_wrong {
            errors.invalid(&range.get(field), detail);
        }
    }
}
