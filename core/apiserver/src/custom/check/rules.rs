//! The pass for `x-kubernetes-validations`.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel/validation.go`.

use super::{Path, Place};
use crate::custom::{
    json::shown,
    rule::{Failure, Rule, RuleSet},
};
use luthier_cel::{Budget, Value};
use luthier_object::{
    limits::MAX_CAUSES,
    status::{FieldError, FieldErrorKind},
    tree::NodeId,
};
use std::collections::BTreeMap;

/// Evaluates the rules of a value and of all below it. With `warn`, a rule that fails on an
/// unchanged value is reported there instead, unless it is a transition rule.
pub(in crate::custom) fn rules(
    root: Place<'_>,
    path: &Path<'_>,
    budget: &mut Budget,
    warn: Option<&mut dyn FnMut(String)>,
) -> Vec<FieldError> {
    let mut pass = Pass {
        budget,
        warn,
        errors: Vec::new(),
        unchanged: BTreeMap::new(),
        is_stopped: false,
    };
    pass.value(root, None, path);
    pass.errors
}

struct Pass<'b, 'w> {
    budget: &'b mut Budget,
    warn: Option<&'w mut dyn FnMut(String)>,
    errors: Vec<FieldError>,
    /// The results of [`Place::is_unchanged`], which all items of one list may ask for.
    unchanged: BTreeMap<NodeId, bool>,
    is_stopped: bool,
}

impl Pass<'_, '_> {
    /// `anchor` is the nearest value above this one that has an old value.
    fn value(&mut self, place: Place<'_>, anchor: Option<Place<'_>>, path: &Path<'_>) {
        if self.is_stopped || self.errors.len() >= MAX_CAUSES || place.tree.is_null(place.at) {
            return;
        }
        let anchor = match path {
            // These look unchanged in every version.
            Path::Field(Path::Root(""), "apiVersion" | "kind") => None,
            _ => place.old.map(|_| place).or(anchor),
        };
        if let Some(set) = &place.check.rules {
            self.evaluate(set, place, anchor, path);
        }
        place.children(path, |check| check.has_rules, &mut |child, path| {
            self.value(child, anchor, path);
        });
    }

    fn evaluate(
        &mut self,
        set: &RuleSet,
        place: Place<'_>,
        anchor: Option<Place<'_>>,
        path: &Path<'_>,
    ) {
        let new = Value::typed(place.tree, place.at, &set.declaration);
        let old = place.old.filter(|(old, there)| !old.is_null(*there));
        let old = old.map(|(old, there)| Value::typed(old, there, &set.declaration));
        for rule in &set.rules {
            match rule.evaluate(&new, old.as_ref(), self.budget) {
                Ok(()) => {}
                Err(Failure::Violated(message)) => {
                    let error = violation(set, rule, place, path, message);
                    let is_excused = !rule.is_transition
                        && anchor.is_some_and(|anchor| {
                            *self
                                .unchanged
                                .entry(anchor.at)
                                .or_insert_with(|| anchor.is_unchanged())
                        });
                    match &mut self.warn {
                        Some(warn) if is_excused => warn(error.to_string()),
                        _ => self.errors.push(error),
                    }
                }
                Err(Failure::Broken(why)) => {
                    self.errors
                        .push(FieldError::invalid(path.field(), &set.type_name, why));
                }
                Err(Failure::TooExpensive(why)) => {
                    self.is_stopped = true;
                    return self.errors.push(FieldError::invalid(
                        path.field(),
                        &set.type_name,
                        why,
                    ));
                }
            }
        }
    }
}

fn violation(
    set: &RuleSet,
    rule: &Rule,
    place: Place<'_>,
    path: &Path<'_>,
    message: String,
) -> FieldError {
    let field = Path::Field(path, &rule.field_path).field();
    let value =
        (!matches!(&*set.type_name, "object" | "array")).then(|| shown(place.tree, place.at));
    match rule.reason {
        FieldErrorKind::Invalid => FieldError::new(rule.reason, field, value, message),
        FieldErrorKind::Duplicate => FieldError::new(rule.reason, field, value, ""),
        reason => FieldError::new(reason, field, None, message),
    }
}
