//! CEL validation rules: their compilation, and their evaluation on one value.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel/compilation.go`.

use super::{field_path, json::Json, structure::RULES};
use luthier_cel::{Budget, Declaration, Environment, ErrorKind, Program, Type, Value};
use luthier_object::status::{FieldErrorKind, go_quote};
use std::sync::Arc;

/// The longest result of a `messageExpression` that is used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
const OUT_OF_BUDGET: &str =
    "failed due to running out of cost budget, no further validation rules will be run";
const OVER_LIMIT: &str =
    "no further validation rules will be run due to call cost exceeds limit for";

/// The values that a rule's `reason` can have.
pub(super) const REASONS: [FieldErrorKind; 4] = [
    FieldErrorKind::Duplicate,
    FieldErrorKind::Forbidden,
    FieldErrorKind::Invalid,
    FieldErrorKind::Required,
];

/// The `x-kubernetes-validations` of one schema.
pub(super) struct RuleSet {
    /// The type of `self`.
    pub(super) declaration: Arc<Declaration>,
    /// The schema's `type`.
    pub(super) type_name: String,
    pub(super) rules: Vec<Rule>,
}

/// One rule. One that does not compile fails for every value.
pub(super) struct Rule {
    pub(super) program: Result<Program, String>,
    /// The source and the program of `messageExpression`.
    pub(super) message_expression: Option<(String, Result<Program, String>)>,
    /// Whether it uses `oldSelf`.
    pub(super) is_transition: bool,
    pub(super) reason: FieldErrorKind,
    /// The field that an error names, relative to the value.
    pub(super) field_path: String,
    is_old_optional: bool,
    source: String,
    message: String,
}

/// The reason that a value does not pass a rule.
pub(super) enum Failure {
    /// The rule is false.
    Violated(String),
    /// The rule does not compile, or its evaluation fails.
    Broken(String),
    /// A limit of cost is reached, so that no more rules may run.
    TooExpensive(String),
}

impl RuleSet {
    pub(super) fn compile(schema: Json<'_>, declaration: &Arc<Declaration>) -> Self {
        let rules = schema
            .children(RULES)
            .map(|rule| Rule::compile(rule, schema, declaration));
        Self {
            declaration: declaration.clone(),
            type_name: schema.text("type").into_owned(),
            rules: rules.collect(),
        }
    }
}

impl Rule {
    fn compile(rule: Json<'_>, schema: Json<'_>, of: &Arc<Declaration>) -> Self {
        let is_old_optional = rule.flag("optionalOldSelf");
        let old = if is_old_optional {
            Declaration::optional(of)
        } else {
            of.clone()
        };
        let environment = Environment::new()
            .with_variable("self", of.clone())
            .with_variable("oldSelf", old);
        let (source, expression) = (rule.text("rule"), rule.text("messageExpression"));
        let program = match environment.compile(&source) {
            Ok(program) if *program.result_type() == Type::Bool => Ok(program),
            Ok(_) => Err("cel expression must evaluate to a bool".to_owned()),
            Err(error) => Err(format!("compilation failed: {error}")),
        };
        let message_program =
            (program.is_ok() && !expression.is_empty()).then(|| {
                match environment.compile(&expression) {
                    Ok(program) if *program.result_type() == Type::String => Ok(program),
                    Ok(_) => Err("messageExpression must evaluate to a string".to_owned()),
                    Err(error) => Err(format!("messageExpression compilation failed: {error}")),
                }
            });
        let reason = REASONS
            .into_iter()
            .find(|kind| kind.reason() == rule.text("reason"));
        let field_path = field_path::resolve(schema, &rule.text("fieldPath"), true);
        Self {
            is_transition: program
                .as_ref()
                .is_ok_and(|program| program.uses("oldSelf")),
            program,
            message_expression: message_program.map(|program| (expression.into_owned(), program)),
            reason: reason.unwrap_or(FieldErrorKind::Invalid),
            field_path: field_path.map(|(path, _)| path).unwrap_or_default(),
            is_old_optional,
            source: source.trim().to_owned(),
            message: rule.text("message").trim().to_owned(),
        }
    }

    /// Evaluates the rule. A transition rule passes without an old value, unless that is optional.
    pub(super) fn evaluate<'a>(
        &'a self,
        new: &Value<'a>,
        old: Option<&Value<'a>>,
        budget: &mut Budget,
    ) -> Result<(), Failure> {
        let program = self.program.as_ref().map_err(|why| {
            let rule = go_quote(&self.source);
            Failure::Broken(format!(
                "rule compile error: {why}; correct the rule {rule} in the CustomResourceDefinition"
            ))
        })?;
        let old = match old.cloned() {
            old if self.is_old_optional => Value::optional(old),
            None if self.is_transition => return Ok(()),
            old => old.unwrap_or(Value::NULL),
        };
        let variables = [new.clone(), old];
        let name = if self.message.is_empty() {
            &self.source
        } else {
            &self.message
        };
        Err(match program.evaluate(&variables, budget) {
            Ok(result) if result.as_bool() == Some(true) => return Ok(()),
            Ok(_) => Failure::Violated(self.message(&variables, budget)?),
            Err(error) => match error.kind() {
                ErrorKind::OutOfBudget => {
                    Failure::TooExpensive(format!("validation {OUT_OF_BUDGET}"))
                }
                ErrorKind::CostLimit => {
                    Failure::TooExpensive(format!("'{error}': {OVER_LIMIT} rule: {name}"))
                }
                ErrorKind::NoSuchOverload => Failure::Broken(format!(
                    "'{error}': call arguments did not match a supported operator, function or macro \
                     signature for rule: {name}"
                )),
                _ => Failure::Broken(format!("{error} evaluating rule: {name}")),
            },
        })
    }

    /// Returns the message for a violation. An expression that fails, or whose result is not one
    /// line, is passed over.
    fn message<'a>(
        &'a self,
        variables: &[Value<'a>],
        budget: &mut Budget,
    ) -> Result<String, Failure> {
        if let Some((source, Ok(program))) = &self.message_expression {
            match program
                .evaluate(variables, budget)
                .map_err(|error| error.kind())
            {
                Ok(result) => {
                    let text = result.as_str().unwrap_or_default().trim();
                    if (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n') {
                        return Ok(text.to_owned());
                    }
                }
                Err(ErrorKind::OutOfBudget) => {
                    return Err(Failure::TooExpensive(format!(
                        "messageExpression evaluation {OUT_OF_BUDGET}"
                    )));
                }
                Err(ErrorKind::CostLimit) => {
                    return Err(Failure::TooExpensive(format!(
                        "{OVER_LIMIT} messageExpression: {}",
                        go_quote(source)
                    )));
                }
                Err(_) => {}
            }
        }
        Ok(if self.message.is_empty() {
            format!("failed rule: {}", self.source)
        } else {
            self.message.clone()
        })
    }
}
