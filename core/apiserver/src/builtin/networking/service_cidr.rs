//! ServiceCIDR.
//!
//! Sources: `pkg/apis/networking/validation/validation.go` and
//! `pkg/registry/networking/servicecidr/strategy.go`.

use crate::{
    builtin::Rules,
    extend::{FieldMask, Resource},
    tables::Column,
    validation::{Errors, Field, address},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let mask = FieldMask::STATUS.without_metadata();
    Rules::of_spec(validate)
        .resource(kind, COLUMNS)
        .with_part("status", mask, Rules::UNCONSTRAINED)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("CIDRs", |row| row.each("spec.cidrs", "").join(","))
        .like("networking.v1.ServiceCIDRSpec.cidrs"),
    Column::AGE,
];

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let ranges = spec.get("cidrs");
    if let Some(before) = old.map(|old| old.get("cidrs")) {
        let adds_family = before.len() == 1 && ranges.len() == 2;
        if before.len() != ranges.len() && !adds_family {
            return errors.unchanged(&ranges, &before);
        }
        for (new, old) in ranges.items().zip(before.items()) {
            errors.unchanged(&new, &old);
        }
        if !adds_family {
            return;
        }
    }
    errors.require(&ranges);
    let detail = "must have at most one IPv4 and one IPv6 range";
    if ranges.len() > 2 {
        return errors.invalid(&ranges, detail);
    }
    for range in ranges.items() {
        address::canonical_range(&range, errors);
    }
    let parsed = Vec::from_iter(
        ranges
            .items()
            .filter_map(|range| address::parse_range(&range.text())),
    );
    if matches!(parsed[..], [a, b] if a.addr().is_ipv4() == b.addr().is_ipv4()) {
        errors.invalid(&ranges, detail);
    }
}
