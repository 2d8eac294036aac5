//! PriorityClass.
//!
//! Sources: `pkg/apis/scheduling/validation/validation.go` and
//! `pkg/registry/scheduling/priorityclass/strategy.go`.

use crate::{
    builtin::{Rules, rules::is_changed},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

const MAX_USER_PRIORITY: i64 = 1_000_000_000;
const SYSTEM_CLASSES: [(&str, i64); 2] = [
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_generation(|_, _| false)
        .resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Value", |row| row.number("value")).like("scheduling.v1.PriorityClass.value"),
    Column::boolean("Global-Default", |row| row.flag("globalDefault"))
        .like("scheduling.v1.PriorityClass.globalDefault"),
    Column::AGE,
    Column::string("PreemptionPolicy", |row| row.text("preemptionPolicy"))
        .like("scheduling.v1.PriorityClass.preemptionPolicy"),
];

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let name = new.dig("metadata.name");
    let value = new.get("value");
    if old.is_some() {
        if is_changed(new, old, "value") {
            errors.forbidden(&value, "field is immutable");
        }
        return errors.immutable(new, old, &["preemptionPolicy"]);
    }
    if name.text().starts_with("system-") {
        if !SYSTEM_CLASSES.contains(&(&name.text(), value.int())) || new.get("globalDefault").flag()
        {
            errors.forbidden(
                &name,
                "the prefix `system-` is reserved for the built-in classes, with their own values",
            );
        }
    } else if value.int() > MAX_USER_PRIORITY {
        errors.forbidden(
            &value,
            format!("priorities above {MAX_USER_PRIORITY} are reserved"),
        );
    }
    errors.one_of(
        &new.get("preemptionPolicy"),
        &["PreemptLowerPriority", "Never"],
    );
}
