//! The group `node.k8s.io`: RuntimeClass.
//!
//! Sources: `pkg/apis/node/validation/validation.go` and
//! `pkg/registry/node/runtimeclass/strategy.go`.

use crate::{
    builtin::{
        Rules,
        core::{node, pod},
    },
    extend::Extensions,
    tables::Column,
    validation::{Errors, Field, metadata, name},
};
use std::collections::BTreeSet;

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin("node.k8s.io", "runtimeclasses", &|kind| {
        Rules::new(validate)
            .with_warnings(warnings)
            .resource(kind, COLUMNS)
    });
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Handler", |row| row.text("handler")).like("node.v1.RuntimeClass.handler"),
    Column::AGE,
];

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.required_format(&new.get("handler"), name::label);
    errors.immutable(new, old, &["handler"]);
    pod::overhead(&new.dig("overhead.podFixed").called("overhead"), errors);
    metadata::labels(&new.dig("scheduling.nodeSelector"), errors);
    let list = new.dig("scheduling.tolerations");
    let mut seen = BTreeSet::new();
    pod::tolerations(&list, errors);
    for toleration in list.items() {
        if !seen.insert(
            ["key", "operator", "value", "effect"].map(|name| toleration.get(name).string()),
        ) {
            errors.duplicate(&toleration);
        }
    }
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    for (key, value) in new.dig("scheduling.nodeSelector").entries() {
        if let Some(advice) = node::deprecated_label(key) {
            warnings.push(format!("{}: {advice}", value.path()));
        }
    }
}
