//! The group `apps`.
//!
//! Source: `pkg/apis/apps/validation/validation.go`.

mod controller_revision;
mod daemon_set;
mod deployment;
mod replica_set;
mod stateful_set;

use crate::{
    builtin::workload,
    extend::Extensions,
    tables::Column,
    validation::{Errors, Field},
};

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin(
        "apps",
        "controllerrevisions",
        &controller_revision::resource,
    );
    extensions.add_builtin("apps", "daemonsets", &daemon_set::resource);
    extensions.add_builtin("apps", "deployments", &deployment::resource);
    extensions.add_builtin("apps", "replicasets", &replica_set::resource);
    extensions.add_builtin("apps", "statefulsets", &stateful_set::resource);
}

const READY: Column = Column::string("Ready", |row| {
    let ready = row.number("status.readyReplicas");
    format!("{ready}/{}", row.number("spec.replicas"))
})
.about("The number of ready pods, and of desired ones.");
const SELECTOR: Column = Column::string("Selector", |row| row.selector("spec.selector")).wide();

/// Validates a required selector, and returns whether it can be evaluated.
fn required_selector(spec: &Field<'_>, errors: &mut Errors) -> bool {
    let selector = spec.get("selector");
    if !selector.exists() {
        errors.required(&selector, "");
    }
    let is_valid = validate_selector(spec, errors);
    if !is_valid {
        errors.invalid(&selector, "is not a valid label selector");
    }
    is_valid
}

fn validate_selector(spec: &Field<'_>, errors: &mut Errors) -> bool {
    let selector = spec.get("selector");
    if selector.exists() && selector.entries().all(|(_, terms)| terms.is_empty()) {
        errors.invalid(&selector, "must not be empty, which would select every pod");
    }
    let is_valid = workload::is_valid_selector(&selector, errors);
    if is_valid {
        workload::selects_template(spec, errors);
    }
    is_valid
}
