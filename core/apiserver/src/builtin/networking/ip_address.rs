//! IPAddress.
//!
//! Sources: `pkg/apis/networking/validation/validation.go` and
//! `pkg/registry/networking/ipaddress/strategy.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::{Column, Row, or_none},
    validation::{Errors, Field, address, name},
};
use luthier_object::{kinds::Kind, status::qualified};
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .resource(kind, COLUMNS)
        .with_name_rule(|_| name::Faults::new())
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("ParentRef", parent).like("networking.v1.IPAddressSpec.parentRef"),
    // Kubernetes sends this cell without a column.
    Column::string("", |row| row.age("metadata.creationTimestamp")),
];

fn parent(row: Row<'_>) -> String {
    let parent = row.get("spec.parentRef");
    let resource = qualified(&parent.text("group"), &parent.text("resource"));
    let mut parts = vec![resource.to_lowercase()];
    parts.extend(parent.some("namespace"));
    parts.extend(parent.some("name"));
    or_none(parts.join("/"))
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    for name in [new.dig("metadata.generateName"), new.dig("metadata.name")] {
        if !name.is_empty() {
            address::canonical_address(&name, errors);
        }
    }
    errors.immutable(new, old, &["spec.parentRef"]);
    let parent = new.dig("spec.parentRef");
    if !parent.exists() {
        return errors.required(&parent, "");
    }
    errors.optional_format(&parent.get("group"), name::subdomain);
    errors.required_format(&parent.get("resource"), name::path_segment);
    errors.required_format(&parent.get("name"), name::path_segment);
    errors.optional_format(&parent.get("namespace"), name::path_segment);
}
