//! The group `flowcontrol.apiserver.k8s.io`: FlowSchema and PriorityLevelConfiguration.
//!
//! Source: `pkg/apis/flowcontrol/validation/validation.go`.

pub(crate) mod defaults;
mod level;
mod schema;

use super::{Rules, empty::null_if_empty};
use crate::{
    extend::{Extensions, FieldMask, Subresource},
    validation::{Errors, Field},
};
use std::{collections::BTreeSet, sync::Arc};

pub(crate) const GROUP: &str = "flowcontrol.apiserver.k8s.io";

pub(super) fn install(extensions: &mut Extensions) {
    let fixed = &[
        "generateName",
        "labels",
        "annotations",
        "ownerReferences",
        "finalizers",
    ];
    let status = Subresource::Part(
        FieldMask::STATUS.with_fixed_metadata(fixed),
        Arc::new(Rules::new(validate_status)),
    );
    let schemas = Rules::new(schema::validate).with_prepare(|_, write, new| {
        null_if_empty(new, write.old, "spec.rules.*.resourceRules.*.namespaces");
    });
    for (plural, rules, columns) in [
        ("flowschemas", schemas, schema::COLUMNS),
        (
            "prioritylevelconfigurations",
            Rules::new(level::validate),
            level::COLUMNS,
        ),
    ] {
        extensions.add_builtin(GROUP, plural, &|kind| {
            rules
                .resource(kind, columns)
                .with_subresource("status", status.clone())
        });
    }
    extensions.amend(GROUP, "flowschemas", &|mut schemas| {
        schemas.printer.sorted_by = Some("spec.matchingPrecedence");
        schemas
    });
}

fn validate_status(object: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in object.dig("status.conditions").items() {
        let kind = condition.get("type");
        if !seen.insert(kind.text().into_owned()) {
            errors.duplicate(&kind);
        }
        errors.require(&kind);
    }
}
