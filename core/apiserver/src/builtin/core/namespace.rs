//! Namespaces, which terminate until the finalizers in their spec are removed.
//!
//! Sources: `pkg/registry/core/namespace/strategy.go` and
//! `pkg/registry/core/namespace/storage/storage.go`.

use crate::{
    builtin::Rules,
    extend::{Context, Deletion, FieldMask, Resource, Strategy, restore},
    request::{DeleteOptions, Write},
    storage::Claims,
    tables::Column,
    validation::{Errors, Field, metadata, name},
};
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};
use std::sync::Arc;

/// The finalizer that the namespace controller removes once the namespace is empty.
const FINALIZER: &str = "kubernetes";
const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Status", |row| row.text("status.phase"))
        .about("Whether the namespace is active or terminating."),
    Column::AGE,
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Resource::stored(kind, Namespaces)
        .with_columns(COLUMNS)
        .with_name_rule(name::label)
        .with_status(Rules::new(validate_status))
        .with_part(
            "finalize",
            FieldMask::only(&["spec"]),
            Rules::of_spec(validate_finalize),
        )
}

struct Namespaces;

impl Strategy for Namespaces {
    fn prepare(
        &self,
        _: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        _: &mut Claims,
    ) -> Result<()> {
        let root = new.root();
        if let Some(old) = write.old {
            restore(new, root, old, old.root(), "spec");
            return Ok(());
        }
        set_phase(new, "Active");
        let spec = new.object_at(root, "spec");
        let all = new.array_at(spec, "finalizers");
        if !new
            .items(all)
            .any(|at| new.str(at).as_deref() == Some(FINALIZER))
        {
            new.push(all, FINALIZER);
        }
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        Rules::of_spec(validate_spec).validate(write, new)
    }

    fn deletion(&self, _: &Tree, _: &DeleteOptions) -> Deletion {
        Deletion::Marked(|namespace, _| set_phase(namespace, "Terminating"))
    }

    fn is_held(&self, object: &Tree) -> bool {
        !Field::root(object).peek("spec.finalizers").is_empty()
    }
}

fn set_phase(namespace: &mut Tree, phase: &str) {
    let status = namespace.object_at(namespace.root(), "status");
    namespace.set(status, "phase", phase);
}

fn validate_spec(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    spec.get("finalizers")
        .each()
        .for_each(|item| finalizer(&item, errors));
}

/// Unlike in a create, errors name the index.
fn validate_finalize(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    spec.get("finalizers")
        .items()
        .for_each(|item| finalizer(&item, errors));
}

fn finalizer(item: &Field<'_>, errors: &mut Errors) {
    errors.format(item, name::qualified);
    metadata::finalizer_domain(item, errors);
}

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, status) = (new.get("metadata"), new.get("status"));
    let phase = status.get("phase").called("status.Phase");
    let (wanted, is) = if metadata.get("deletionTimestamp").exists() {
        ("Terminating", "not empty")
    } else {
        ("Active", "empty")
    };
    if phase.text() != wanted {
        let detail = format!("may only be '{wanted}' if `deletionTimestamp` is {is}");
        errors.invalid(&phase, detail);
    }
}
