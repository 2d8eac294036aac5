//! IngressClass.
//!
//! Sources: `pkg/apis/networking/validation/validation.go` and
//! `pkg/registry/networking/ingressclass/strategy.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::{Column, Row},
    validation::{Errors, Field, name, reference},
};
use luthier_object::{kinds::Kind, status::qualified};
use std::sync::Arc;

const MAX_CONTROLLER_BYTES: usize = 250;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate).resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::name("Name", |row| {
        row.class_name(&["ingressclass.kubernetes.io/is-default-class"])
    }),
    Column::string("Controller", |row| row.text("spec.controller"))
        .about("The controller that serves this class."),
    Column::string("Parameters", parameters).about("The object that configures the controller."),
    Column::AGE,
];

fn parameters(row: Row<'_>) -> String {
    let target = row.get("spec.parameters");
    let kind = qualified(&target.text("apiGroup"), &target.text("kind"));
    target
        .some("name")
        .map_or("<none>".into(), |name| format!("{kind}/{name}"))
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (controller, parameters) = (spec.get("controller"), spec.get("parameters"));
    errors.immutable(spec, old, &["controller"]);
    errors.max_bytes(&controller, MAX_CONTROLLER_BYTES);
    reference::prefixed_path(&controller, errors);
    if !parameters.exists() {
        return;
    }
    reference::object(&parameters, errors);
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    match (&*scope.text(), namespace.exists()) {
        ("Namespace", true) => errors.format(&namespace, name::label),
        ("Namespace", false) => errors.required(&namespace, "the scope Namespace needs it"),
        ("Cluster", true) => errors.forbidden(&namespace, "must be absent in the scope Cluster"),
        _ => errors.optional_one_of(&scope, &["Cluster", "Namespace"]),
    }
}
