//! ControllerRevision.
//!
//! Sources: `pkg/apis/apps/validation/validation.go` and
//! `pkg/registry/apps/controllerrevision/strategy.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::{Column, Row},
    validation::{Errors, Field},
};
use luthier_object::{kinds::Kind, status::qualified, tree};
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate).resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Controller", controller).about("The object that has this revision."),
    Column::integer("Revision", |row| row.number("revision"))
        .declared_as("string")
        .like("apps.v1.ControllerRevision.revision"),
    Column::AGE,
];

fn controller(row: Row<'_>) -> String {
    let owners = row.items("metadata.ownerReferences");
    let Some(owner) = owners.iter().find(|owner| owner.flag("controller")) else {
        return "<none>".into();
    };
    let version = owner.text("apiVersion");
    let (group, _) = version.split_once('/').unwrap_or_default();
    let kind = qualified(group, &owner.text("kind")).to_lowercase();
    format!("{kind}/{}", owner.text("name"))
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.not_negative(&new.get("revision"));
    errors.immutable(new, old, &["data"]);
    let data = new.get("data");
    if old.is_none() && data.kind() != Some(tree::Kind::Object) {
        errors.required(&data, "must be a JSON object");
    }
}
