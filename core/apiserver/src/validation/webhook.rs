//! Validates admission webhook configurations, policies and policy bindings. CEL expressions are
//! not compiled.

use super::{
    field::{Errors, Field},
    name,
    selector::label_selector,
};
use crate::status::{BadValue, FieldError};
use std::collections::BTreeSet;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const CHANGES: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const FAILURES: [&str; 2] = ["Fail", "Ignore"];
const MATCHES: [&str; 2] = ["Equivalent", "Exact"];
const AGAIN: [&str; 2] = ["IfNeeded", "Never"];
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const MAX_MATCH_CONDITIONS: usize = 64;
const MAX_AUDIT_ANNOTATIONS: usize = 20;
const MAX_TIMEOUT_SECONDS: i64 = 30;

/// Rejects a value that is present and not in `values`.
fn known(target: &Field<'_>, values: &[&str], errors: &mut Errors) {
    if target.exists() && !values.contains(&&*target.text()) {
        errors.not_supported(target, values);
    }
}

pub(super) fn webhooks(configuration: &Field<'_>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for hook in configuration.get("webhooks").items() {
        webhook(&hook, errors);
        review_versions(&hook.get("admissionReviewVersions"), errors);
        let called = hook.get("name");
        if !called.is_empty() && !names.insert(called.text().into_owned()) {
            errors.duplicate(&called);
        }
    }
}

fn webhook(hook: &Field<'_>, errors: &mut Errors) {
    let called = hook.get("name");
    let text = called.text();
    let faults = name::subdomain(&text);
    if text.is_empty() {
        errors.required(&called, "");
    } else if !faults.is_empty() {
        errors.invalid(&called, faults.join(","));
    } else if text.split('.').count() < 3 {
        let detail = "should be a domain with at least three segments separated by dots";
        errors.invalid(&called, detail);
    }
    for rule in hook.get("rules").items() {
        operations(&rule, errors);
    }
    known(&hook.get("failurePolicy"), &FAILURES, errors);
    known(&hook.get("matchPolicy"), &MATCHES, errors);
    let effects = hook.get("sideEffects");
    match effects.exists() {
        true => known(&effects, &["None", "NoneOnDryRun"], errors),
        false => errors.required(&effects, "must specify one of None, NoneOnDryRun"),
    }
    let timeout = hook.get("timeoutSeconds");
    if timeout
        .number()
        .is_some_and(|t| !(1..=MAX_TIMEOUT_SECONDS).contains(&t))
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&timeout, detail);
    }
    label_selector(&hook.get("namespaceSelector"), errors);
    label_selector(&hook.get("objectSelector"), errors);
    known(&hook.get("reinvocationPolicy"), &AGAIN, errors);
    client(&hook.get("clientConfig"), errors);
    conditions(&hook.get("matchConditions"), errors);
}

fn review_versions(versions: &Field<'_>, errors: &mut Errors) {
    let all = VERSIONS.join(", ");
    if versions.is_empty() {
        return errors.required(versions, &format!("must specify one of {all}"));
    }
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        let text = version.text();
        match seen.insert(text.clone().into_owned()) {
            true => errors.faults(&version, name::label_1035(&text)),
            false => errors.invalid(&version, "duplicate version"),
        }
    }
    if !VERSIONS.iter().any(|version| seen.contains(*version)) {
        errors.invalid(versions, format!("must include at least one of {all}"));
    }
}

/// Validates a webhook's `clientConfig`.
pub(super) fn client(client: &Field<'_>, errors: &mut Errors) {
    let (url, service) = (client.get("url"), client.get("service"));
    if url.exists() == service.exists() {
        errors.required(client, "exactly one of url or service is required");
    } else if url.exists() {
        address(&url, errors);
    } else {
        self::service(&service, errors);
    }
}

fn address(url: &Field<'_>, errors: &mut Errors) {
    const FORM: &str = "desired format: https://host[/path]";
    let text = url.text();
    let (rest, fragment) = text.split_once('#').unwrap_or((&text, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or(("", rest));
    if scheme != "https" {
        let why = format!("'https' is the only allowed URL scheme; {FORM}");
        errors.invalid_as(url, scheme, why);
    }
    let authority = match scheme {
        "" => "",
        _ => rest.split('/').next().unwrap_or_default(),
    };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.is_empty() {
        errors.invalid_as(url, "", format!("host must be specified; {FORM}"));
    }
    for (part, what) in [
        (user, "user information is"),
        (fragment, "fragments are"),
        (query, "query parameters are"),
    ] {
        if !part.is_empty() {
            errors.invalid_as(url, part, format!("{what} not permitted in the URL"));
        }
    }
}

fn service(service: &Field<'_>, errors: &mut Errors) {
    // Kubernetes swaps these two fields in its messages.
    for (field, of) in [("name", "namespace"), ("namespace", "name")] {
        if service.get(of).is_empty() {
            errors.required(&service.get(field), "");
        }
    }
    let port = service.get("port");
    let faults = name::port(port.number().unwrap_or(443));
    if !faults.is_empty() {
        errors.invalid(&port, format!("port is not valid: {}", faults.join(", ")));
    }
    let path = service.get("path");
    let text = path.text();
    match &*text {
        "" | "/" => return,
        "//" => return errors.invalid(&path, "segment[0] may not be empty"),
        _ if !text.starts_with('/') => errors.invalid(&path, "must start with a '/'"),
        _ => {}
    }
    let steps = text.get(1..).unwrap_or_default();
    let steps = steps.strip_suffix('/').unwrap_or(steps);
    for (i, step) in steps.split('/').enumerate() {
        if step.is_empty() {
            errors.invalid(&path, format!("segment[{i}] may not be empty"));
        } else {
            for fault in name::subdomain(step) {
                errors.invalid(&path, format!("segment[{i}]: {fault}"));
            }
        }
    }
}

/// Validates the operations and resources of a rule.
fn operations(rule: &Field<'_>, errors: &mut Errors) {
    let operations = rule.get("operations");
    alone(&operations, "operations", errors);
    for operation in operations.items() {
        known(&operation, &OPERATIONS, errors);
    }
    alone(&rule.get("apiGroups"), "API groups", errors);
    let versions = rule.get("apiVersions");
    alone(&versions, "API versions", errors);
    for version in versions.items().filter(Field::is_empty) {
        errors.required(&version, "");
    }
    resources(&rule.get("resources"), errors);
    known(&rule.get("scope"), &["*", "Cluster", "Namespaced"], errors);
}

/// Rejects an empty list, and `*` together with other values.
fn alone(list: &Field<'_>, what: &str, errors: &mut Errors) {
    if list.is_empty() {
        errors.required(list, "");
    } else if list.len() > 1 && list.texts().iter().any(|text| text == "*") {
        let detail = format!("if '*' is present, must not specify other {what}");
        errors.invalid(list, detail);
    }
}

fn resources(resources: &Field<'_>, errors: &mut Errors) {
    if resources.is_empty() {
        errors.required(resources, "");
    }
    let (mut whole, mut parts) = (BTreeSet::new(), BTreeSet::new());
    let mut plain = false;
    for resource in resources.items() {
        let text = resource.text();
        if text.is_empty() {
            errors.required(&resource, "");
            continue;
        }
        let Some((of, part)) = text.split_once('/') else {
            plain = text != "*";
            continue;
        };
        if whole.contains(of) {
            let detail = format!("if '{of}/*' is present, must not specify {text}");
            errors.invalid(&resource, detail);
        }
        if parts.contains(part) {
            let detail = format!("if '*/{part}' is present, must not specify {text}");
            errors.invalid(&resource, detail);
        }
        if part == "*" {
            whole.insert(of.to_owned());
        }
        if of == "*" {
            parts.insert(part.to_owned());
        }
    }
    let texts = resources.texts();
    let has = |wanted: &str| texts.iter().any(|text| text == wanted);
    if texts.len() > 1 && has("*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.invalid(resources, detail);
    }
    if has("*") && plain {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.invalid(resources, detail);
    }
}

fn conditions(conditions: &Field<'_>, errors: &mut Errors) {
    if conditions.len() > MAX_MATCH_CONDITIONS {
        errors.too_many(conditions, MAX_MATCH_CONDITIONS);
    }
    let mut names = BTreeSet::new();
    for condition in conditions.items() {
        let called = condition.get("name");
        expression(&condition.get("expression"), "", errors);
        match called.is_empty() {
            true => errors.required(&called, ""),
            false => errors.faults(&called, name::qualified(&called.text())),
        }
        if !called.is_empty() && !names.insert(called.text().into_owned()) {
            errors.duplicate(&called);
        }
    }
}

fn expression(expression: &Field<'_>, missing: &str, errors: &mut Errors) {
    if expression.text().trim().is_empty() {
        errors.required(expression, missing);
    }
}

/// Validates the fields that validating and mutating policies share.
fn policy(spec: &Field<'_>, changes: bool, errors: &mut Errors) {
    errors.one_of(&spec.get("failurePolicy"), &FAILURES);
    let of = spec.get("paramKind");
    if of.exists() {
        param_kind(&of, errors);
    }
    let constraints = spec.get("matchConstraints");
    if constraints.exists() {
        match_resources(&constraints, errors);
        let rules = constraints.get("resourceRules");
        if rules.is_empty() {
            errors.required(&rules, "");
        }
        if changes {
            only_changes(&constraints, errors);
        }
    } else {
        errors.required(&constraints, "");
    }
    conditions(&spec.get("matchConditions"), errors);
    for variable in spec.get("variables").items() {
        let called = variable.get("name");
        if called.text().trim().is_empty() {
            errors.required(&called, "name is not specified");
        } else if !name::c_identifier(&called.text()).is_empty() {
            errors.invalid(&called, "must be a valid CEL identifier");
        }
        let missing = "expression is not specified";
        expression(&variable.get("expression"), missing, errors);
    }
}

pub(super) fn validating_policy(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    policy(&spec, false, errors);
    let (validations, notes) = (spec.get("validations"), spec.get("auditAnnotations"));
    if validations.is_empty() && notes.is_empty() {
        let detail = "validations or auditAnnotations must contain at least one item";
        errors.required(&validations, detail);
        errors.required(&notes, detail);
    }
    for validation in validations.items() {
        let missing = "expression is not specified";
        expression(&validation.get("expression"), missing, errors);
        for field in ["messageExpression", "message"] {
            let target = validation.get(field);
            let text = target.text();
            if !text.is_empty() && text.trim().is_empty() {
                errors.invalid(&target, "must be non-empty if specified");
            } else if field == "message" && text.trim().contains(['\n', '\r']) {
                errors.invalid(&target, "must not contain line breaks");
            }
        }
        let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
        known(&validation.get("reason"), &reasons, errors);
    }
    if notes.len() > MAX_AUDIT_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations");
        errors.invalid(&notes, detail);
    }
    let metadata = object.get("metadata");
    let own = metadata.get("name").text();
    let mut keys = BTreeSet::new();
    for note in notes.items() {
        let key = note.get("key");
        let whole = format!("{own}/{}", key.text());
        errors.faults_of(&key, &whole, name::qualified(&whole));
        let missing = "valueExpression is not specified";
        expression(&note.get("valueExpression"), missing, errors);
        if !keys.insert(key.text().into_owned()) {
            errors.duplicate(&key);
        }
    }
}

pub(super) fn mutating_policy(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    policy(&spec, true, errors);
    let mutations = spec.get("mutations");
    if mutations.is_empty() {
        errors.required(&mutations, "mutations must contain at least one item");
    }
    const FORMS: [(&str, &str); 2] = [
        ("ApplyConfiguration", "applyConfiguration"),
        ("JSONPatch", "jsonPatch"),
    ];
    for mutation in mutations.items() {
        let form = mutation.get("patchType");
        errors.one_of(&form, &FORMS.map(|(form, _)| form));
        let form = form.text();
        if !FORMS.iter().any(|(known, _)| *known == form) {
            continue;
        }
        // The variant's own field is checked first.
        let mut fields = FORMS;
        fields.sort_by_key(|(known, _)| *known != form);
        for (known, field) in fields {
            let target = mutation.get(field);
            if known != form && target.exists() {
                let detail = format!("must not be specified when patchType is {form}");
                errors.invalid_as(&target, &*format!("{{{field}}}"), detail);
            } else if known == form && target.exists() {
                expression(&target.get("expression"), "", errors);
            } else if known == form {
                let detail = format!("must be specified when patchType is {form}");
                errors.required(&target, &detail);
            }
        }
    }
    errors.one_of(&spec.get("reinvocationPolicy"), &AGAIN);
}

/// Validates a policy binding.
pub(super) fn binding(object: &Field<'_>, changes: bool, errors: &mut Errors) {
    let spec = object.get("spec");
    let of = spec.get("policyName");
    match of.is_empty() {
        true => errors.required(&of, ""),
        false => errors.faults(&of, name::subdomain(&of.text())),
    }
    let reference = spec.get("paramRef");
    if reference.exists() {
        param_reference(&reference, errors);
    }
    let resources = spec.get("matchResources");
    if resources.exists() {
        match_resources(&resources, errors);
    }
    if changes {
        return only_changes(&resources, errors);
    }
    let actions = spec.get("validationActions");
    let mut seen = BTreeSet::new();
    for action in actions.items() {
        known(&action, &["Audit", "Deny", "Warn"], errors);
        if !seen.insert(action.text().into_owned()) {
            errors.duplicate(&action);
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.invalid(&actions, detail);
    }
    if seen.is_empty() {
        errors.required(&actions, "at least one validation action is required");
    }
}

fn param_reference(reference: &Field<'_>, errors: &mut Errors) {
    let (called, selector) = (reference.get("name"), reference.get("selector"));
    let both = "name and selector are mutually exclusive";
    if !called.is_empty() {
        errors.faults(&called, name::path_segment(&called.text()));
        if selector.exists() {
            errors.forbidden(&called, both);
        }
    }
    if selector.exists() {
        label_selector(&selector, errors);
        if !called.is_empty() {
            errors.forbidden(&selector, both);
        }
    } else if called.is_empty() {
        errors.required(reference, "one of name or selector must be specified");
    }
    let missing = reference.get("parameterNotFoundAction");
    errors.one_of(&missing, &["Deny", "Allow"]);
}

fn param_kind(of: &Field<'_>, errors: &mut Errors) {
    let (version, kind) = (of.get("apiVersion"), of.get("kind"));
    let text = version.text();
    match text.split('/').collect::<Vec<_>>()[..] {
        [""] => errors.required(&version, ""),
        [.., _, _, _] => {
            let detail = format!("unexpected GroupVersion string: {text}");
            errors.invalid(&version, detail);
        }
        [ref group @ .., own] => {
            for group in group.iter().filter(|group| !group.is_empty()) {
                joined(&version, group, name::subdomain(group), "", errors);
            }
            match own {
                "" => errors.invalid(&version, "version must be specified"),
                own => joined(&version, own, name::label_1035(own), "", errors),
            }
        }
        [] => {}
    }
    let text = kind.text();
    if text.is_empty() {
        return errors.required(&kind, "");
    }
    let faults = name::label_1035(&text.to_lowercase());
    let start = "may have mixed case, but should otherwise match: ";
    joined(&kind, &text, faults, start, errors);
}

/// Records all `faults` as one error.
fn joined(target: &Field<'_>, text: &str, faults: name::Faults, start: &str, errors: &mut Errors) {
    if !faults.is_empty() {
        errors.invalid_as(target, text, format!("{start}{}", faults.join(",")));
    }
}

fn match_resources(resources: &Field<'_>, errors: &mut Errors) {
    errors.one_of(&resources.get("matchPolicy"), &MATCHES);
    for field in ["namespaceSelector", "objectSelector"] {
        let selector = resources.get(field);
        match selector.exists() {
            true => label_selector(&selector, errors),
            false => errors.required(&selector, ""),
        }
    }
    for field in ["resourceRules", "excludeResourceRules"] {
        for rule in resources.get(field).items() {
            let mut seen = BTreeSet::new();
            for called in rule.get("resourceNames").items() {
                errors.faults(&called, name::path_segment(&called.text()));
                if !seen.insert(called.text().into_owned()) {
                    errors.duplicate(&called);
                }
            }
            operations(&rule, errors);
        }
    }
}

/// Rejects the operation DELETE, which cannot be mutated.
fn only_changes(resources: &Field<'_>, errors: &mut Errors) {
    let rules = resources.get("resourceRules");
    for rule in rules.items() {
        for operation in rule.get("operations").texts() {
            if !CHANGES.contains(&&*operation) {
                let path = format!("{}.operations", rules.path());
                let shown = BadValue::from(operation);
                errors.push(FieldError::not_supported(path, shown, &CHANGES));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    fn errors_of(json: &str, check: fn(&Field<'_>, &mut Errors)) -> Vec<String> {
        let tree = Tree::parse(json.to_owned().into()).unwrap();
        let mut errors = Errors::default();
        check(&Field::root(&tree), &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn webhook_needs_exactly_one_valid_url_or_service() {
        let at = |config: &str| {
            let text = format!(r#"{{"clientConfig":{config}}}"#);
            errors_of(&text, |hook, errors| {
                client(&hook.get("clientConfig"), errors);
            })
        };
        assert!(at(r#"{"url":"https://a.example.com/x"}"#).is_empty());
        assert!(at(r#"{"service":{"name":"a","namespace":"b","path":"/x/y"}}"#).is_empty());
        let neither = "clientConfig: Required value: exactly one of url or service is required";
        assert_eq!(at("{}"), [neither]);
        assert_eq!(
            at(r#"{"url":"http://u@a/?q"}"#),
            [
                r#"clientConfig.url: Invalid value: "http": 'https' is the only allowed URL scheme; desired format: https://host[/path]"#,
                r#"clientConfig.url: Invalid value: "u": user information is not permitted in the URL"#,
                r#"clientConfig.url: Invalid value: "q": query parameters are not permitted in the URL"#,
            ]
        );
    }

    #[test]
    fn webhook_rule_rejects_redundant_entries() {
        let of = |list: &str| {
            let text = format!(r#"{{"resources":{list}}}"#);
            errors_of(&text, |rule, errors| {
                resources(&rule.get("resources"), errors);
            })
        };
        assert!(of(r#"["pods","pods/status"]"#).is_empty());
        assert_eq!(
            of(r#"["pods/*","pods/status"]"#),
            [
                r#"resources[1]: Invalid value: "pods/status": if 'pods/*' is present, must not specify pods/status"#
            ]
        );
    }
}
