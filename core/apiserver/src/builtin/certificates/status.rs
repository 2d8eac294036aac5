//! The status of a signing request. An approver decides through `approval`, and a signer writes
//! the certificate through `status`.
//!
//! Sources: `pkg/apis/certificates/validation/validation.go` and
//! `pkg/registry/certificates/certificates/strategy.go`.

use super::decoded;
use crate::{
    builtin::{Rules, gated::select, rules::is_changed},
    extend::Context,
    request::Write,
    validation::{Errors, Field},
};
use luthier_object::tree::{NodeId, Tree};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const APPROVAL: Rules = Rules::new(validate_conditions).with_prepare(set_times);
pub(super) const SIGNING: Rules = Rules::new(validate_signing).with_prepare(keep_decision);

const DECISIONS: [&str; 2] = ["Approved", "Denied"];
/// The conditions that are always true, and are never removed.
const PERMANENT: [&str; 3] = ["Approved", "Denied", "Failed"];

fn conditions_of_type(request: &Tree, kind: &str) -> Vec<NodeId> {
    let mut all = select(request, "status.conditions.*");
    all.retain(|at| request.text(*at, &["type"]) == kind);
    all
}

fn count(request: &Field<'_>, kind: &str) -> usize {
    conditions_of_type(request.position().0, kind).len()
}

/// Keeps a signer from rewording the conditions that an approver wrote.
fn keep_decision(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    for kind in DECISIONS {
        if let Some(old) = write.old
            && let [before] = conditions_of_type(old, kind)[..]
            && let [at] = conditions_of_type(new, kind)[..]
        {
            new.replace_with(at, old, before);
        }
    }
    set_times(cx, write, new);
}

fn set_times(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    let state =
        |tree: &Tree, at| ["type", "status"].map(|field| tree.text(at, &[field]).into_owned());
    let mut transitions = BTreeMap::new();
    if let Some(old) = write.old {
        for at in select(old, "status.conditions.*") {
            transitions.extend(
                old.field_str(at, "lastTransitionTime")
                    .map(|time| (state(old, at), time)),
            );
        }
    }
    let now = cx.time();
    for at in select(new, "status.conditions.*") {
        let transition = transitions.get(&state(new, at)).map_or(&*now, |time| time);
        for (field, time) in [
            ("lastUpdateTime", &*now),
            ("lastTransitionTime", transition),
        ] {
            if new.text(at, &[field]).is_empty() {
                new.set(at, field, time);
            }
        }
    }
}

fn validate_conditions(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let list = new.dig("status.conditions");
    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let kind = condition.get("type");
        errors.require(&kind);
        errors.unique(&kind, &mut seen);
        let states: &[&str] = if PERMANENT.contains(&&*kind.text()) {
            &["True"]
        } else {
            &["False", "True", "Unknown"]
        };
        errors.one_of(&condition.get("status"), states);
        if DECISIONS.contains(&&*kind.text()) && DECISIONS.iter().all(|kind| seen.contains(*kind)) {
            errors.invalid_as(
                &list,
                kind.text(),
                "a request cannot be both Approved and Denied",
            );
        }
    }
    for kind in PERMANENT {
        if old.is_some_and(|old| count(new, kind) < count(old, kind)) {
            errors.forbidden(&list, format!("the condition {kind} cannot be removed"));
        }
    }
}

fn validate_signing(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    validate_conditions(new, old, errors);
    for kind in DECISIONS {
        if count(new, kind) > old.map_or(0, |old| count(old, kind)) {
            let detail = format!("only the subresource `approval` can add the condition {kind}");
            errors.forbidden(&new.dig("status.conditions"), detail);
        }
    }
    let path = "status.certificate";
    if !is_changed(new, old, path) {
        return;
    }
    let certificate = new.dig(path);
    if !certificate.is_empty() && !is_certificate_chain(&decoded(&certificate)) {
        let detail = "must be one or more X.509 certificates in PEM, without headers";
        errors.invalid_as(&certificate, "<certificate data>", detail);
    }
    if old.is_some_and(|old| !old.dig(path).is_empty()) {
        errors.forbidden(&certificate, "an issued certificate cannot be changed");
    }
}

fn is_certificate_chain(pem: &str) -> bool {
    let is_plain = |block: &str| {
        let (body, _) = block.split_once("-----END").unwrap_or_default();
        body.starts_with("CERTIFICATE-----") && !body.contains(':')
    };
    let mut parsed = CertificateDer::pem_slice_iter(pem.as_bytes()).peekable();
    pem.split("-----BEGIN ").skip(1).all(is_plain)
        && parsed.peek().is_some()
        && parsed.all(|der| der.is_ok_and(|der| luthier_pki::Subject::of(&der).is_ok()))
}
