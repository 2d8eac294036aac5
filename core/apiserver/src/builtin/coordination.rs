//! The group `coordination.k8s.io`: Lease.
//!
//! Source: `pkg/apis/coordination/validation/validation.go`.

use crate::{
    builtin::{Rules, gated::drop_gated},
    extend::{Context, Extensions},
    request::Write,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::tree::Tree;

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin("coordination.k8s.io", "leases", &|kind| {
        Rules::new(validate)
            .with_prepare(prepare)
            .resource(kind, COLUMNS)
    });
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Holder", |row| row.text("spec.holderIdentity"))
        .like("coordination.v1.LeaseSpec.holderIdentity"),
    Column::AGE,
];

fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    drop_gated(new, write.old, "spec", &["strategy", "preferredHolder"]);
}

fn validate(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    errors.positive(&spec.get("leaseDurationSeconds"));
    errors.not_negative(&spec.get("leaseTransitions"));
    let holder = spec.get("preferredHolder");
    if !holder.is_empty() && spec.get("strategy").is_empty() {
        errors.forbidden(&holder, "needs `strategy`");
    }
}
