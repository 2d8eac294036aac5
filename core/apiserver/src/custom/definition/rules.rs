//! Validates `x-kubernetes-validations`: form, types and estimated cost.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation/validation.go`.

use super::{json, keywords::Scope};
use crate::{
    custom::{field_path, rule::REASONS, structure::RULES},
    validation::{Errors, Field},
};
use luthier_object::status::{FieldError, FieldErrorKind};

/// The highest estimated cost of one expression, over all values that it applies to.
const MAX_RULE_COST: u64 = 10_000_000;
/// The highest estimated cost of all expressions in one schema.
const MAX_SCHEMA_COST: u64 = 100_000_000;
/// The number of expressions that are named when the total is too high.
const MAX_NAMED_EXPRESSIONS: usize = 4;

/// Validates the fields of a schema's rules, but not their expressions.
pub(super) fn validate_form(schema: &Field<'_>, errors: &mut Errors) {
    let is_blank = |field: &Field<'_>| !field.is_empty() && field.text().trim().is_empty();
    let has_lines = |field: &Field<'_>| field.text().trim().contains(['\n', '\r']);
    for item in schema.get(RULES).items() {
        let [rule, message, expression, reason, path] = [
            "rule",
            "message",
            "messageExpression",
            "reason",
            "fieldPath",
        ]
        .map(|name| item.get(name));
        if rule.text().trim().is_empty() {
            errors.required(&rule, "rule is not specified");
        } else if is_blank(&message) {
            errors.invalid(&message, "must be non-empty if specified");
        } else if has_lines(&message) {
            errors.invalid(&message, "must not contain line breaks");
        } else if message.is_empty() && has_lines(&rule) {
            errors.required(
                &message,
                "message must be specified if rule contains line breaks",
            );
        }
        if is_blank(&expression) {
            errors.required(
                &expression,
                "messageExpression must be non-empty if specified",
            );
        }
        let reasons = REASONS.map(FieldErrorKind::reason);
        if reason.exists() && !reasons.contains(&&*reason.text()) {
            errors.not_supported(&reason, &reasons);
        }
        if is_blank(&path) {
            errors.invalid(&path, "must be non-empty if specified");
        }
        if path.text().contains(['\n', '\r']) {
            errors.invalid(&path, "must not contain line breaks");
        }
        if json(schema)
            .is_some_and(|schema| field_path::resolve(schema, &path.text(), true).is_err())
        {
            errors.invalid(&path, "must be a valid path");
        }
    }
}

/// The estimated cost of a schema's expressions, and their errors.
#[derive(Default)]
pub(super) struct Costs {
    total: u64,
    /// The cost and path of the most expensive ones, in descending order.
    highest: Vec<(u64, String)>,
    errors: Errors,
}

impl Costs {
    /// Adds the expressions of one schema.
    pub(super) fn add(&mut self, schema: &Field<'_>, scope: Scope<'_>) {
        let Some(set) = scope.check.and_then(|check| check.rules.as_ref()) else {
            return;
        };
        let items = schema.get(RULES);
        if !set.declaration.is_typed() {
            let why =
                "rules need a schema with a type, and so do its items and additionalProperties";
            return self.errors.push(FieldError::new(
                FieldErrorKind::Internal,
                items.path(),
                None,
                why,
            ));
        }
        let cardinality = scope
            .cardinality
            .unwrap_or_else(|| set.declaration.max_cardinality());
        for (item, rule) in items.items().zip(&set.rules) {
            match &rule.program {
                Ok(program) => self.charge(
                    &item,
                    "rule",
                    program.max_cost().saturating_mul(cardinality),
                ),
                Err(why) => self.errors.invalid(&item.get("rule"), why),
            }
            match &rule.message_expression {
                Some((_, Ok(program))) => {
                    self.charge(&item, "messageExpression", program.max_cost());
                }
                Some((_, Err(why))) => self.errors.invalid(&item.get("messageExpression"), why),
                None => {}
            }
            let optional = item.get("optionalOldSelf");
            if let Some(list) = scope.uncorrelated.filter(|_| rule.is_transition) {
                let why = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {}",
                    list.path()
                );
                self.errors.invalid(&item.get("rule"), why);
            } else if optional.exists() && !rule.is_transition {
                self.errors
                    .invalid(&optional, "may not be set if oldSelf is not used in rule");
            }
        }
    }

    pub(super) fn report(self, root: &Field<'_>, errors: &mut Errors) {
        self.errors
            .0
            .into_iter()
            .for_each(|error| errors.push(error));
        if self.total > MAX_SCHEMA_COST {
            for (_, path) in self.highest {
                let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
                errors.push(FieldError::forbidden(path, why));
            }
            let what =
                "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
            errors.forbidden(root, excess(what, self.total, MAX_SCHEMA_COST));
        }
    }

    fn charge(&mut self, item: &Field<'_>, name: &str, cost: u64) {
        let expression = item.get(name);
        if cost > MAX_RULE_COST {
            self.errors.forbidden(
                &expression,
                excess(&format!("estimated {name} cost"), cost, MAX_RULE_COST),
            );
        }
        self.total = self.total.saturating_add(cost);
        if cost >= MAX_SCHEMA_COST / 100 {
            let position = self.highest.partition_point(|(other, _)| *other >= cost);
            self.highest.insert(position, (cost, expression.path()));
            self.highest.truncate(MAX_NAMED_EXPRESSIONS);
        }
    }
}

fn excess(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{what} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, \
         maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}
