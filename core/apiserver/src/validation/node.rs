//! Validates Nodes.

use super::{
    address,
    field::{Errors, Field},
    placement::taints,
    resources::amount_of,
};
use crate::{preparation::pod_cidrs, status::FieldError};
use std::collections::BTreeSet;

const MAX_POD_CIDRS: usize = 2;

fn common(node: &Field<'_>, errors: &mut Errors) {
    let (spec, status) = (node.get("spec"), node.get("status"));
    taints(&spec.get("taints").called("metadata.taints"), errors);
    for list in ["capacity", "allocatable"] {
        for (name, value) in status.get(list).entries() {
            let path = format!("status.{list}.{name}");
            amount_of(&value.called(&path), name, errors);
        }
    }
}

pub(super) fn create(node: &Field<'_>, errors: &mut Errors) {
    common(node, errors);
    pod_ranges(&node.get("spec"), errors);
}

fn pod_ranges(spec: &Field<'_>, errors: &mut Errors) {
    let ranges = spec.get("podCIDRs");
    let mut families = BTreeSet::new();
    for range in ranges.items() {
        if let Some((first, _)) = address::range(&range, errors) {
            families.insert(first.is_ipv4());
        }
    }
    if ranges.len() > 1 && (families.len() < 2 || ranges.len() > MAX_POD_CIDRS) {
        let detail = "may specify no more than one CIDR for each IP family";
        errors.invalid(&ranges, detail);
    }
}

pub(super) fn update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    common(new, errors);
    let (spec, before, status) = (new.get("spec"), old.get("spec"), new.get("status"));
    let mut addresses = BTreeSet::new();
    for address in status.get("addresses").items() {
        let (kind, text) = (address.get("type"), address.get("address"));
        if !addresses.insert((kind.text().into_owned(), text.text().into_owned())) {
            let shown = format!(r#"{{"Type":{},"Address":{}}}"#, kind.json(), text.json());
            let shown = crate::status::BadValue::plain(shown);
            errors.push(FieldError::duplicate(address.path(), shown));
        }
    }
    let mut fixed = |field, called| {
        let detail = format!("node updates may not change {called} except from \"\" to valid");
        errors.forbidden(&spec.get(field), detail);
    };
    // A stored node may have only one of the two fields.
    let assigned = pod_cidrs(old.position().0);
    if !assigned.is_empty() && pod_cidrs(new.position().0) != assigned {
        fixed("podCIDRs", "podCIDR");
    }
    let provider = before.get("providerID");
    if !provider.is_empty() && !provider.same(&spec.get("providerID")) {
        fixed("providerID", "providerID");
    }
    if assigned.is_empty() {
        pod_ranges(&spec, errors);
    }
    let external = spec.get("externalID");
    if !external.same(&before.get("externalID")) {
        errors.forbidden(&external, "may not be updated");
    }
}
