//! Validates Nodes. A part that an update leaves unchanged is not checked again.
//!
//! Source: `ValidateNode` in `pkg/apis/core/validation/validation.go`.

use super::pod_cidrs;
use crate::{
    builtin::{
        core::{pod::TAINT_EFFECTS, resources::amount_of},
        rules::is_changed,
    },
    validation::{Errors, Field, Seen, address, name},
};
use luthier_object::{
    status::{FieldError, FieldErrorKind},
    tree::{Kind, Tree},
};

const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
const AVOID_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";
const MAX_FEATURE_BYTES: usize = 253;

pub(super) fn node(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    contents(new, old, errors);
    if old.is_none() {
        let swap = new.dig("status.nodeInfo.swap.capacity");
        errors.positive(&swap.called("metadata.nodeSwapStatus.capacity"));
    }
    if old.is_none_or(|old| pod_cidrs(old.position().0) != pod_cidrs(new.position().0)) {
        pod_ranges(&new.dig("spec.podCIDRs"), errors);
    }
    update(new, old, errors);
}

pub(super) fn update(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let Some(old) = old else { return };
    contents(new, Some(old), errors);
    let mut seen = Seen::new();
    for address in new.dig("status.addresses").items() {
        if !seen.insert(["type", "address"].map(|field| address.get(field).string())) {
            errors.duplicate(&address);
        }
    }
    let (spec, before) = (new.get("spec"), old.get("spec"));
    let mut fixed = |field, called| {
        let detail = format!("node updates may not change {called} except from \"\" to valid");
        errors.forbidden(&spec.get(field), detail);
    };
    // A stored node may have only one of the two fields.
    let [is, was] = [new, old].map(|node| pod_cidrs(node.position().0));
    let changes = if is.len() == was.len() {
        is.iter().zip(&was).filter(|(is, was)| is != was).count()
    } else {
        usize::from(!was.is_empty())
    };
    (0..changes).for_each(|_| fixed("podCIDRs", "podCIDR"));
    let provider = before.get("providerID");
    if !provider.is_empty() && !provider.same(&spec.get("providerID")) {
        fixed("providerID", "providerID");
    }
    if is_changed(new, Some(old), "spec.externalID") {
        errors.forbidden(&spec.get("externalID"), "may not be updated");
    }
}

/// Runs the checks that Kubernetes has both for a node and for its update.
fn contents(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    annotations(new, old, errors);
    if is_changed(new, old, "spec.taints") {
        taints(&new.dig("spec.taints").called("metadata.taints"), errors);
    }
    for path in ["status.capacity", "status.allocatable"] {
        let list = new.dig(path);
        if is_changed(new, old, path) {
            list.entries().for_each(|(name, value)| {
                amount_of(&value.called(&format!("{path}.{name}")), name, errors);
            });
        }
    }
    if is_changed(new, old, "status.declaredFeatures") {
        features(&new.dig("status.declaredFeatures"), errors);
    }
}

fn annotations(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let all = new.dig("metadata.annotations");
    for (key, form, at) in [
        (TAINTS, Kind::Array, all),
        (AVOID_PODS, Kind::Object, all.get("AvoidPods")),
    ] {
        let text = all.get(key);
        if text.is_empty()
            || old.is_some_and(|old| old.dig("metadata.annotations").get(key).same(&text))
        {
            continue;
        }
        match Tree::parse(text.string().into()) {
            Err(error) => errors.invalid_as(&at, key, error.to_string()),
            Ok(tree) if ![form, Kind::Null].contains(&tree.kind(tree.root())) => {
                errors.invalid_as(&at, key, "has JSON of the wrong type");
            }
            Ok(tree) if key == TAINTS => taints(&Field::root(&tree).reported_at(&text), errors),
            Ok(tree) => avoided_pods(
                &Field::root(&tree)
                    .peek("preferAvoidPods")
                    .reported_at(&text),
                errors,
            ),
        }
    }
}

fn avoided_pods(entries: &Field<'_>, errors: &mut Errors) {
    for entry in entries.items() {
        let owner = entry.dig("podSignature.podController");
        if !owner.exists() {
            errors.required(&entry.get("PodSignature"), "");
        } else if !owner.get("controller").flag() {
            errors.invalid(
                &entry.get("PodSignature.PodController.Controller"),
                "must be true",
            );
        }
    }
}

fn taints(taints: &Field<'_>, errors: &mut Errors) {
    let mut seen = Seen::new();
    for taint in taints.items() {
        let [key, value, effect] = ["key", "value", "effect"].map(|field| taint.get(field));
        errors.format(&key, name::qualified);
        let faults = name::label_value(&value.text());
        if !faults.is_empty() {
            errors.invalid(&value, faults.join(";"));
        }
        errors.one_of(&effect, &TAINT_EFFECTS[..]);
        if !seen.insert((key.string(), effect.string())) {
            errors.duplicate(&taint);
        }
    }
}

fn features(features: &Field<'_>, errors: &mut Errors) {
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphabetic())
            && word.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    let mut previous = None;
    for feature in features.items() {
        let text = feature.text();
        match previous.replace(text.clone()) {
            Some(previous) if previous == text => errors.duplicate(&feature),
            Some(previous) if previous > text => {
                errors.invalid(&feature, "the list must be sorted");
            }
            _ => {}
        }
        if text.len() > MAX_FEATURE_BYTES
            || !text.starts_with(char::is_uppercase)
            || !text.split('/').all(is_word)
        {
            errors.invalid(
                &feature,
                format!("must be like Feature or Feature/part, in {MAX_FEATURE_BYTES} bytes"),
            );
        }
    }
}

fn pod_ranges(ranges: &Field<'_>, errors: &mut Errors) {
    ranges
        .items()
        .for_each(|range| _ = address::range(&range, errors));
    if ranges.len() < 2 {
        return;
    }
    let families = ranges
        .items()
        .map(|range| Some(address::parse_range(&range.text())?.addr().is_ipv4()));
    let families: Option<Vec<bool>> = families.collect();
    if families.is_none() {
        errors.push(FieldError::new(
            FieldErrorKind::Internal,
            ranges.path(),
            None,
            "the IP family of a range is unknown",
        ));
    }
    if !matches!(families.as_deref(), Some([first, second]) if first != second) {
        errors.invalid(
            ranges,
            "may specify no more than one CIDR for each IP family",
        );
    }
}
