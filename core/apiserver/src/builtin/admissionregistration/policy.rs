//! MutatingAdmissionPolicy and ValidatingAdmissionPolicy.
//!
//! Sources: `ValidateValidatingAdmissionPolicy` in
//! `pkg/apis/admissionregistration/validation/validation.go` and
//! `pkg/registry/admissionregistration/validatingadmissionpolicy/strategy.go`.

use super::{Compiler, FAILURE_POLICIES, REINVOCATION_POLICIES, Role, matching};
use crate::{
    builtin::rules::is_changed,
    tables::{Column, JsonPath, Row},
    validation::{Errors, Field, condition, name},
};
use std::collections::BTreeSet;

const MAX_AUDIT_ANNOTATIONS: usize = 20;
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 << 10;
const RESERVED_WORDS: &str = "as break const continue else false for function if import in let \
                              loop namespace null package return true var void while";
/// Each type of patch, with the field and the role of its expression.
const PATCHES: [(&str, &str, Role); 2] = [
    (
        "ApplyConfiguration",
        "applyConfiguration",
        Role::ApplyConfiguration,
    ),
    ("JSONPatch", "jsonPatch", Role::JsonPatch),
];

const PARAM_KIND: Column =
    Column::string("ParamKind", param_cell).about("The kind of the parameters.");
pub(super) const MUTATING_COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Mutations", |row| row.count("spec.mutations"))
        .about("The number of mutations."),
    PARAM_KIND,
    Column::AGE,
];
pub(super) const VALIDATING_COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Validations", |row| row.count("spec.validations"))
        .about("The number of validations."),
    PARAM_KIND,
    Column::AGE,
];

pub(super) fn validate_mutating(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    // A stored policy may exceed the CEL budget of a request, and must still lose its finalizers.
    if old.is_some_and(|old| spec.same(old)) {
        return;
    }
    let compiler = shared(spec, old, errors);
    let mutations = spec.get("mutations");
    matching::mutable_operations(&spec.get("matchConstraints"), errors);
    if mutations.is_empty() {
        errors.required(&mutations, "mutations must contain at least one item");
    }
    for mutation in mutations.items() {
        let chosen = mutation.get("patchType");
        let types = PATCHES.map(|(name, ..)| name);
        errors.one_of(&chosen, &types);
        for (name, field, role) in PATCHES.into_iter().filter(|_| chosen.is_in(&types)) {
            let patch = mutation.get(field);
            let when = format!("be specified when patchType is {}", chosen.text());
            match (chosen.is(name), patch.exists()) {
                (true, true) => compiler.validate(&patch.get("expression"), role, errors),
                (true, false) => errors.required(&patch, &format!("must {when}")),
                (false, true) => errors.invalid(&patch, format!("must not {when}")),
                (false, false) => {}
            }
        }
    }
    errors.one_of(&spec.get("reinvocationPolicy"), &REINVOCATION_POLICIES);
}

pub(super) fn validate_validating(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if old.is_some_and(|old| spec.same(old)) {
        return;
    }
    let compiler = shared(spec, old, errors);
    let (validations, annotations) = (spec.get("validations"), spec.get("auditAnnotations"));
    if validations.is_empty() && annotations.is_empty() {
        for field in [validations, annotations] {
            errors.required(
                &field,
                "validations or auditAnnotations must contain at least one item",
            );
        }
    }
    for validation in validations.items() {
        compiler.validate(&validation.get("expression"), Role::Condition, errors);
        let (expression, message) = (
            validation.get("messageExpression"),
            validation.get("message"),
        );
        for field in [expression, message]
            .iter()
            .filter(|field| !field.is_empty() && is_blank(field))
        {
            errors.invalid(field, "must be non-empty if specified");
        }
        if !is_blank(&expression) {
            compiler.validate(&expression, Role::Message, errors);
        }
        if message.text().trim().contains(['\n', '\r']) {
            errors.invalid(&message, "must not contain line breaks");
        }
        errors.optional_one_of(
            &validation.get("reason"),
            &["Forbidden", "Invalid", "RequestEntityTooLarge"],
        );
    }
    audit_annotations(&annotations, &compiler, errors);
}

pub(super) fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    for warning in new.dig("status.typeChecking.expressionWarnings").items() {
        errors.require(&warning.get("warning"));
        let path = warning.get("fieldRef");
        if is_blank(&path) {
            errors.required(&path, "");
        } else if JsonPath::parse(path.text().trim()).is_none() {
            errors.invalid(
                &path,
                "invalid JSONPath: expected a path such as spec.validations[0].expression",
            );
        }
    }
    condition::conditions(&new.dig("status.conditions"), errors);
}

/// Returns the reason that a text cannot be the name of a kind.
pub(crate) fn kind_fault(kind: &str) -> Option<String> {
    let faults = name::label_1035(&kind.to_lowercase());
    (!faults.is_empty()).then(|| {
        format!(
            "may have mixed case, but should otherwise match: {}",
            faults.join(",")
        )
    })
}

/// Validates the fields that both policies have, and returns a compiler that knows the variables.
fn shared(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) -> Compiler {
    errors.optional_one_of(&spec.get("failurePolicy"), &FAILURE_POLICIES);
    let (params, constraints) = (spec.get("paramKind"), spec.get("matchConstraints"));
    if params.exists() {
        param_kind(&params, errors);
    }
    if errors.require(&constraints) {
        matching::match_resources(&constraints, errors);
        errors.require(&constraints.get("resourceRules"));
    }
    let mut compiler = Compiler::new(params.exists());
    if is_changed(spec, old, "paramKind") || is_changed(spec, old, "matchConditions") {
        matching::conditions(&spec.get("matchConditions"), &compiler, errors);
    }
    for variable in spec.get("variables").items() {
        let (name, expression) = (variable.get("name"), variable.get("expression"));
        if is_blank(&name) {
            errors.required(&name, "name is not specified");
        } else if !name::c_identifier(&name.text()).is_empty()
            || RESERVED_WORDS.split(' ').any(|word| name.is(word))
        {
            errors.invalid(&name, "must be a valid CEL identifier");
        }
        if is_blank(&expression) {
            errors.required(&expression, "expression is not specified");
        } else if let Err(why) = compiler.add_variable(&name.text(), &expression.text()) {
            errors.invalid(&expression, why);
        }
    }
    compiler
}

fn param_kind(params: &Field<'_>, errors: &mut Errors) {
    let (api_version, kind) = (params.get("apiVersion"), params.get("kind"));
    let text = api_version.text();
    let (group, version) = text.split_once('/').unwrap_or(("", &text));
    if version.contains('/') {
        errors.invalid(
            &api_version,
            format!("unexpected GroupVersion string: {text}"),
        );
    } else if errors.require(&api_version) {
        for (part, faults) in [
            (group, name::subdomain(group)),
            (version, name::label_1035(version)),
        ] {
            if !part.is_empty() && !faults.is_empty() {
                errors.invalid_as(&api_version, part, faults.join(","));
            }
        }
        if version.is_empty() {
            errors.invalid(&api_version, "version must be specified");
        }
    }
    if errors.require(&kind)
        && let Some(fault) = kind_fault(&kind.text())
    {
        errors.invalid(&kind, fault);
    }
}

fn audit_annotations(annotations: &Field<'_>, compiler: &Compiler, errors: &mut Errors) {
    if annotations.len() > MAX_AUDIT_ANNOTATIONS {
        errors.invalid(
            annotations,
            format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations"),
        );
    }
    let policy = Field::root(annotations.position().0)
        .peek("metadata.name")
        .text();
    let mut seen = BTreeSet::new();
    for annotation in annotations.items() {
        let (key, value) = (annotation.get("key"), annotation.get("valueExpression"));
        let qualified = format!("{policy}/{}", key.text());
        if policy.is_empty() {
            errors.invalid(&key, "requires metadata.name be non-empty");
        } else {
            errors.faults_of(&key, &qualified, name::qualified(&qualified));
        }
        if value.text().trim().len() > MAX_VALUE_EXPRESSION_BYTES {
            errors.required(
                &value,
                &format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length"),
            );
        } else {
            compiler.validate(&value, Role::Annotation, errors);
        }
        if !seen.insert(qualified) {
            errors.duplicate(&key);
        }
    }
}

fn is_blank(field: &Field<'_>) -> bool {
    field.text().trim().is_empty()
}

fn param_cell(row: Row<'_>) -> String {
    if row.has("spec.paramKind") {
        format!(
            "{}/{}",
            row.text("spec.paramKind.apiVersion"),
            row.text("spec.paramKind.kind")
        )
    } else {
        "<unset>".to_owned()
    }
}
