//! PriorityLevelConfiguration.
//!
//! Source: `ValidatePriorityLevelConfiguration` in `pkg/apis/flowcontrol/validation/validation.go`.

use super::defaults;
use crate::{
    tables::{Column, Row},
    validation::{Errors, Field},
};
use serde_json::Value;

const MAX_QUEUES: i64 = 10_000_000;
/// The bits of a flow's hash from which its queues are dealt.
const MAX_HASH_BITS: f64 = 60.0;
const RESERVED_ANNOTATION: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Type", |row| row.text("spec.type"))
        .like("flowcontrol.v1.PriorityLevelConfigurationSpec.type"),
    Column::json("NominalConcurrencyShares", |row| {
        cell(row, "nominalConcurrencyShares")
    })
    .like("flowcontrol.v1.LimitedPriorityLevelConfiguration.nominalConcurrencyShares"),
    Column::json("Queues", |row| cell(row, "limitResponse.queuing.queues"))
        .like("flowcontrol.v1.QueuingConfiguration.queues"),
    Column::json("HandSize", |row| {
        cell(row, "limitResponse.queuing.handSize")
    })
    .like("flowcontrol.v1.QueuingConfiguration.handSize"),
    Column::json("QueueLengthLimit", |row| {
        cell(row, "limitResponse.queuing.queueLengthLimit")
    })
    .like("flowcontrol.v1.QueuingConfiguration.queueLengthLimit"),
    Column::AGE,
];

fn cell(row: Row<'_>, path: &str) -> Value {
    let limited = row.get("spec.limited");
    if limited.has(path) {
        limited.number(path).into()
    } else {
        "<none>".into()
    }
}

pub(super) fn validate(object: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let annotations = object.dig("metadata.annotations");
    if annotations.key(RESERVED_ANNOTATION).exists() {
        errors.forbidden(
            &annotations,
            format!("annotation '{RESERVED_ANNOTATION}' is forbidden"),
        );
    }
    let name = object.peek("metadata.name").text();
    let spec = object.get("spec");
    let (kind, limited, exempt) = (spec.get("type"), spec.get("limited"), spec.get("exempt"));
    if (name == "exempt") != kind.is("Exempt") {
        errors.invalid(&kind, "must be 'Exempt' if and only if `name` is 'exempt'");
    }
    match &*kind.text() {
        "Exempt" => {
            if limited.exists() {
                errors.forbidden(&limited, "must be nil if the type is not Limited");
            }
            validate_shares(&exempt, errors);
        }
        "Limited" => {
            if exempt.exists() {
                errors.forbidden(&exempt, "must be nil if the type is Limited");
            }
            if !limited.exists() {
                errors.required(&limited, "must not be empty when type is Limited");
            }
            validate_shares(&limited, errors);
        }
        _ => errors.not_supported(&kind, &["Exempt", "Limited"]),
    }
    if name == "exempt" {
        if !kind.is("Exempt") || limited.exists() {
            errors.invalid(
                &spec,
                "spec of 'exempt' except the 'spec.exempt' field must equal the fixed value",
            );
        }
    } else if defaults::mandatory_spec(&defaults::LEVELS, &name)
        .is_some_and(|fixed| !fixed.same(&spec))
    {
        errors.invalid(
            &spec,
            format!("spec of '{name}' must equal the fixed value"),
        );
    }
}

/// Validates `spec.limited`, or `spec.exempt`, which has two of its fields.
fn validate_shares(part: &Field<'_>, errors: &mut Errors) {
    let [shares, response, lendable, borrowing] = [
        "nominalConcurrencyShares",
        "limitResponse",
        "lendablePercent",
        "borrowingLimitPercent",
    ]
    .map(|name| part.get(name));
    if shares.int() < 0 {
        errors.invalid(&shares, "must be a non-negative integer");
    }
    if response.exists() {
        validate_response(&response, errors);
    }
    if !(0..=100).contains(&lendable.int()) {
        errors.invalid(&lendable, "must be between 0 and 100, inclusive");
    }
    if borrowing.int() < 0 {
        errors.invalid(&borrowing, "if specified, must be a non-negative integer");
    }
}

fn validate_response(response: &Field<'_>, errors: &mut Errors) {
    let (kind, queuing) = (response.get("type"), response.get("queuing"));
    match (&*kind.text(), queuing.exists()) {
        ("Reject", false) => {}
        ("Reject", true) => errors.forbidden(
            &queuing,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        ("Queue", false) => errors.required(
            &queuing,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        ("Queue", true) => validate_queuing(&queuing, errors),
        _ => errors.not_supported(&kind, &["Queue", "Reject"]),
    }
}

fn validate_queuing(queuing: &Field<'_>, errors: &mut Errors) {
    let [length, queues, hand] =
        ["queueLengthLimit", "queues", "handSize"].map(|name| queuing.get(name));
    let (count, size) = (queues.int(), hand.int());
    if length.int() <= 0 {
        errors.invalid(&length, "must be positive");
    }
    if count <= 0 {
        errors.invalid(&queues, "must be positive");
    } else if count > MAX_QUEUES {
        errors.invalid(&queues, format!("must not be greater than {MAX_QUEUES}"));
    }
    if size <= 0 {
        errors.invalid(&hand, "must be positive");
    } else if size > count {
        errors.invalid(
            &hand,
            format!("should not be greater than queues ({count})"),
        );
    } else if (count as f64).log2() * size as f64 > MAX_HASH_BITS {
        let detail = format!(
            "required entropy bits of deckSize {count} and handSize {size} should not be greater than {MAX_HASH_BITS}"
        );
        errors.invalid(&hand, detail);
    }
}
