//! The plugin ValidatingAdmissionPolicy.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/validating`.

use super::{
    expression::Inputs,
    policy::{Denial, Invocation, Policies, Policy, Validation},
    subject::Subject,
};
use crate::{
    extend::{Admission, Context, Review},
    plugins::admission::forbidden,
    request::Request,
};
use luthier_cel::{Budget, REQUEST_COST_BUDGET};
use luthier_macros::async_impl;
use luthier_object::{
    status::{Cause, Status},
    tree::Tree,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const NAME: &str = "ValidatingAdmissionPolicy";
const MAX_MESSAGE_BYTES: usize = 5 << 10;
const MAX_ANNOTATION_BYTES: usize = 10 << 10;
/// The reasons that a validation may give, with their codes. The first is the default.
const REASONS: [(&str, u16); 4] = [
    ("Invalid", 422),
    ("Forbidden", 403),
    ("Unauthorized", 401),
    ("RequestEntityTooLarge", 413),
];

pub(super) struct ValidatingPolicies(Policies);

/// The result of one evaluation.
#[derive(Default)]
struct Findings<'p> {
    /// The index, message and reason of each validation that failed.
    failures: Vec<(usize, String, &'p str)>,
    annotations: Vec<Result<Value, String>>,
}

impl ValidatingPolicies {
    pub(super) fn new() -> Self {
        Self(Policies::new(
            "validatingadmissionpolicies",
            "validatingadmissionpolicybindings",
        ))
    }
}

#[async_impl]
impl Admission for ValidatingPolicies {
    fn name(&self) -> &str {
        NAME
    }

    fn mutates(&self) -> bool {
        false
    }

    fn applies(&self, cx: &Context, review: &Review<'_>) -> bool {
        self.0.apply_to(cx, review)
    }

    async fn validate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
    ) -> Result<(), Status> {
        let (invocations, mut denials) = self.0.select(cx, review, new).await;
        let mut annotations = BTreeMap::<String, Vec<String>>::new();
        for invocation in &invocations {
            let policy = &*invocation.policy;
            let findings = match Subject::new(cx, review, invocation.resource.clone(), new).await {
                Ok(subject) => {
                    evaluate(
                        policy,
                        &Inputs::new(cx, &subject, invocation.parameter.as_ref()),
                    )
                    .await
                }
                // Like any fault of configuration, this denies whatever the binding's actions are.
                Err(status) => {
                    let why = format!(
                        "failed to configure binding: failed to convert object version: {}",
                        status.message
                    );
                    denials.extend((!policy.fails_open).then(|| invocation.denial(why, "")));
                    continue;
                }
            };
            let findings = findings.unwrap_or_else(|why| Findings {
                failures: Vec::from_iter((!policy.fails_open).then_some((0, why, ""))),
                annotations: Vec::new(),
            });
            for (index, message, reason) in findings.failures {
                if report(review.request, invocation, index, &message) {
                    denials.push(invocation.denial(message, reason));
                }
            }
            for ((key, _), value) in policy.annotations.iter().zip(findings.annotations) {
                match value {
                    Ok(Value::String(text)) if !text.trim().is_empty() => {
                        let (values, text) = (
                            annotations
                                .entry(format!("{}/{key}", policy.name))
                                .or_default(),
                            text.trim(),
                        );
                        let text =
                            text[..text.floor_char_boundary(MAX_ANNOTATION_BYTES)].to_owned();
                        if !values.contains(&text) {
                            values.push(text);
                        }
                    }
                    Err(why) if !policy.fails_open => denials.push(invocation.denial(why, "")),
                    _ => {}
                }
            }
        }
        for (key, values) in annotations {
            review.request.annotate(key, values.join(", "));
        }
        denials
            .first()
            .map_or(Ok(()), |denial| Err(rejection(review, new, denial)))
    }
}

/// Fails if the policy as a whole cannot be evaluated.
async fn evaluate<'p>(policy: &'p Policy, inputs: &Inputs<'_>) -> Result<Findings<'p>, String> {
    let mut findings = Findings::default();
    if !policy.conditions.hold(inputs).await? {
        return Ok(findings);
    }
    let expressions = Vec::from_iter(
        policy
            .validations
            .iter()
            .map(|validation| &validation.expression),
    );
    let mut budget = Budget::new(REQUEST_COST_BUDGET);
    let mut results = inputs
        .evaluate_within(&policy.variables, &expressions, &mut budget)
        .await?;
    // As in Kubernetes, the messages of validations that hold are charged too.
    let expressions = Vec::from_iter(
        policy
            .validations
            .iter()
            .filter_map(|validation| validation.message_expression.as_ref()),
    );
    let messages = inputs
        .evaluate_within(&policy.variables, &expressions, &mut budget)
        .await;
    if let Err(why) = &messages {
        for result in results.iter_mut().filter(|result| result.is_ok()) {
            *result = Err(format!("failed messageExpression: {why}"));
        }
    }
    let mut messages = messages.unwrap_or_default().into_iter();
    for (index, (validation, result)) in policy.validations.iter().zip(results).enumerate() {
        let computed = validation
            .message_expression
            .as_ref()
            .and_then(|_| messages.next()?.ok());
        match result {
            Ok(Value::Bool(true)) => {}
            Ok(_) => {
                findings.failures.push((
                    index,
                    message(validation, &computed.unwrap_or_default()),
                    &validation.reason,
                ));
            }
            Err(_) if policy.fails_open => {}
            Err(why) => findings.failures.push((index, why, "")),
        }
    }
    let expressions = Vec::from_iter(policy.annotations.iter().map(|(_, expression)| expression));
    findings.annotations = inputs.evaluate(&policy.variables, &expressions).await?;
    Ok(findings)
}

fn message(validation: &Validation, computed: &Value) -> String {
    let is_usable =
        |text: &&str| (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n');
    match computed
        .as_str()
        .map(str::trim)
        .filter(is_usable)
        .unwrap_or(&validation.message)
    {
        "" => format!("failed expression: {}", validation.expression.text.trim()),
        text => text.to_owned(),
    }
}

/// Warns of a failure and audits it, as its binding asks. Returns whether the binding denies.
fn report(request: &Request, invocation: &Invocation, index: usize, message: &str) -> bool {
    let policy = &invocation.policy.name;
    let binding = &invocation.binding.name;
    let actions = &invocation.binding.actions;
    let asks = |action| actions.iter().any(|other| other == action);
    if asks("Warn") {
        request.warn(format!(
            "Validation failed for {NAME} '{policy}' with binding '{binding}': {message}"
        ));
    }
    if asks("Audit") {
        let failure = json!([{
            "message": message, "policy": policy, "binding": binding,
            "expressionIndex": index, "validationActions": actions,
        }]);
        request.annotate(
            "validation.policy.admission.k8s.io/validation_failure",
            failure.to_string(),
        );
    }
    asks("Deny")
}

fn rejection(review: &Review<'_>, new: Option<&Tree>, denial: &Denial) -> Status {
    let binding = denial
        .binding
        .as_ref()
        .map(|name| format!(" with binding '{name}'"))
        .unwrap_or_default();
    let message = format!(
        "{NAME} '{}'{binding} denied request: {}",
        denial.policy, denial.message
    );
    let mut status = forbidden(review, new, &message).with_cause(Cause::new("", message, ""));
    (status.reason, status.code) = REASONS
        .into_iter()
        .find(|(reason, _)| *reason == denial.reason)
        .unwrap_or(REASONS[0]);
    status
}
