//! Validates small cluster configuration kinds: disruption budgets, leases, classes and
//! APIServices.

use super::{
    field::{Errors, Field},
    internal, name,
    placement::tolerations,
    resources,
    selector::label_selector,
    workload::{at_most_all, share},
};
use crate::status::{BadValue, FieldError};
use std::collections::BTreeSet;

const MAX_USER_PRIORITY: i64 = 1_000_000_000;
/// The built-in priority classes and their values.
const SYSTEM_CLASSES: [(&str, i64); 2] = [
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

pub(super) fn budget(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let (min, max) = (spec.get("minAvailable"), spec.get("maxUnavailable"));
    if min.exists() && max.exists() {
        let shown = internal::show(&spec, "policy.PodDisruptionBudgetSpec");
        let detail = "minAvailable and maxUnavailable cannot be both set";
        errors.invalid_as(&spec, shown, detail);
    }
    for target in [&min, &max] {
        if target.exists() {
            share(target, errors);
            at_most_all(target, errors);
        }
    }
    label_selector(&spec.get("selector"), errors);
    let policy = spec.get("unhealthyPodEvictionPolicy");
    let policies = ["AlwaysAllow", "IfHealthyBudget"];
    if policy.exists() && !policies.contains(&&*policy.text()) {
        errors.not_supported(&policy, &policies);
    }
}

pub(super) fn budget_status(object: &Field<'_>, errors: &mut Errors) {
    let status = object.get("status");
    for count in [
        "disruptionsAllowed",
        "currentHealthy",
        "desiredHealthy",
        "expectedPods",
    ] {
        errors.not_negative(&status.get(count));
    }
}

pub(super) fn lease(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let (duration, holder) = (
        spec.get("leaseDurationSeconds"),
        spec.get("preferredHolder"),
    );
    if duration.number().is_some_and(|d| d <= 0) {
        errors.invalid(&duration, "must be greater than 0");
    }
    errors.not_negative(&spec.get("leaseTransitions"));
    if !holder.is_empty() && spec.get("strategy").is_empty() {
        let detail = "may only be specified if `strategy` is defined";
        errors.forbidden(&holder, detail);
    }
}

pub(super) fn priority_class(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, value) = (new.get("metadata"), new.get("value"));
    let policy = new.get("preemptionPolicy");
    if let Some(old) = old {
        if !value.same(&old.get("value")) {
            errors.forbidden(&value, "may not be changed in an update.");
        }
        return errors.unchanged(&policy, &old.get("preemptionPolicy"));
    }
    let called = metadata.get("name");
    let text = called.text();
    let worth = value.number().unwrap_or(0);
    if text.starts_with("system-") {
        let found = SYSTEM_CLASSES.iter().find(|(name, _)| *name == text);
        let fault = match found {
            None => format!("{text} is not a known system priority class"),
            Some((_, right)) if *right != worth => {
                format!("value of {text} PriorityClass must be {right}")
            }
            Some(_) if new.get("globalDefault").flag() => {
                format!("globalDefault of {text} PriorityClass must be false")
            }
            Some(_) => String::new(),
        };
        if !fault.is_empty() {
            let detail = format!(
                "priority class names with 'system-' prefix are reserved for system use only. error: {fault}"
            );
            errors.forbidden(&called, detail);
        }
    } else if worth > MAX_USER_PRIORITY {
        let detail =
            format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        errors.forbidden(&value, detail);
    }
    if policy.exists() {
        errors.one_of(&policy, &["PreemptLowerPriority", "Never"]);
    }
}

pub(super) fn runtime_class(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let handler = new.get("handler");
    if let Some(old) = old {
        return errors.unchanged(&handler, &old.get("handler"));
    }
    match handler.is_empty() {
        true => errors.required(&handler, ""),
        false => errors.faults(&handler, name::label(&handler.text())),
    }
    let overhead = new.get("overhead");
    for (resource, value) in overhead.get("podFixed").entries() {
        let path = format!("overhead.limits[{resource}]");
        let value = value.called(&path);
        resources::container_resource_name(&value, resource, errors);
        resources::amount_of(&value, resource, errors);
    }
    let scheduling = new.get("scheduling");
    super::metadata::labels(&scheduling.get("nodeSelector"), errors);
    let tolerated = scheduling.get("tolerations");
    tolerations(&tolerated, errors);
    let mut seen = BTreeSet::new();
    for one in tolerated.items() {
        let key = ["key", "operator", "value", "effect"].map(|f| one.get(f).text().into_owned());
        if !seen.insert(key) {
            let shown = internal::show(&one, "core.Toleration");
            errors.push(FieldError::duplicate(one.path(), shown));
        }
    }
}

pub(super) fn api_service(object: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let (group, version) = (spec.get("group"), spec.get("version"));
    let (called, right) = (
        metadata.get("name"),
        format!("{}.{}", version.text(), group.text()),
    );
    if name::path_segment(&called.text()).is_empty() && called.text() != right {
        let right = crate::status::go_quote(&right);
        let detail = format!(r#"must be `spec.version+"."+spec.group`: {right}"#);
        errors.invalid(&called, detail);
    }
    if !group.is_empty() {
        errors.faults(&group, name::subdomain(&group.text()));
    } else if version.text() != "v1" {
        let detail = "only v1 may have an empty group and it better be legacy kube";
        errors.required(&group, detail);
    }
    errors.faults(&version, name::label_1035(&version.text()));
    for (field, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let target = spec.get(field);
        let value = target.number().unwrap_or(0);
        if !(1..=most).contains(&value) {
            let detail = format!("must be positive and less than {most}");
            errors.invalid_as(&target, value, detail);
        }
    }
    let (service, bundle) = (spec.get("service"), spec.get("caBundle"));
    let careless = spec.get("insecureSkipTLSVerify");
    if !service.exists() {
        if !bundle.is_empty() {
            let size = bundle.text().trim_end_matches('=').len() * 3 / 4;
            let shown = format!("{size} bytes");
            errors.invalid_as(&bundle, &shown, "local APIServices may not have a caBundle");
        }
        if careless.flag() {
            let detail = "local APIServices may not have insecureSkipTLSVerify";
            errors.invalid(&careless, detail);
        }
        return;
    }
    for field in ["namespace", "name"] {
        if service.get(field).is_empty() {
            errors.required(&service.get(field), "");
        }
    }
    let port = service.get("port");
    let faults = name::port(port.number().unwrap_or(0));
    if !faults.is_empty() {
        errors.invalid(&port, format!("port is not valid: {}", faults.join(", ")));
    }
    if careless.flag() && !bundle.is_empty() {
        errors.invalid(&careless, "may not be true if caBundle is present");
    }
}

/// Validates a PriorityLevelConfiguration.
pub(super) fn priority_level(object: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let kind = spec.get("type");
    let (limited, exempt) = (spec.get("limited"), spec.get("exempt"));
    if (metadata.get("name").text() == "exempt") != (kind.text() == "Exempt") {
        let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.invalid(&kind, detail);
    }
    match &*kind.text() {
        "Exempt" if limited.exists() => {
            errors.forbidden(&limited, "must be nil if the type is not Limited");
        }
        "Limited" if exempt.exists() => {
            errors.forbidden(&exempt, "must be nil if the type is Limited");
        }
        "Limited" if !limited.exists() => {
            errors.required(&limited, "must not be empty when type is Limited");
        }
        "Exempt" | "Limited" => {}
        _ => errors.not_supported(&kind, &["Exempt", "Limited"]),
    }
    for part in [&limited, &exempt] {
        let (shares, lent) = (
            part.get("nominalConcurrencyShares"),
            part.get("lendablePercent"),
        );
        if shares.number().is_some_and(|s| s < 0) {
            errors.invalid(&shares, "must be a non-negative integer");
        }
        if lent.number().is_some_and(|l| !(0..=100).contains(&l)) {
            errors.invalid(&lent, "must be between 0 and 100, inclusive");
        }
    }
    let response = limited.get("limitResponse");
    let (kind, queuing) = (response.get("type"), response.get("queuing"));
    match &*kind.text() {
        _ if !limited.exists() => {}
        "Reject" if queuing.exists() => errors.forbidden(
            &queuing,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        "Queue" if !queuing.exists() => errors.required(
            &queuing,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        "Queue" => {
            for field in ["queueLengthLimit", "queues", "handSize"] {
                let target = queuing.get(field);
                let value = target.number().unwrap_or(0);
                if value <= 0 {
                    errors.invalid_as(&target, value, "must be positive");
                }
            }
        }
        "Reject" => {}
        _ => errors.not_supported(&kind, &["Queue", "Reject"]),
    }
}

const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

pub(super) fn flow_schema(object: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let precedence = spec.get("matchingPrecedence");
    match precedence.number().unwrap_or(0) {
        n @ ..=0 => errors.invalid_as(&precedence, n, "must be a positive value"),
        1 if metadata.get("name").text() != "exempt" => errors.invalid(
            &precedence,
            "only the schema named 'exempt' may have matchingPrecedence 1",
        ),
        1..=10_000 => {}
        _ => errors.invalid(&precedence, "must not be greater than 10000"),
    }
    let method = spec.get("distinguisherMethod");
    let kind = method.get("type");
    if method.exists() && !matches!(&*kind.text(), "ByNamespace" | "ByUser") {
        let shown = BadValue::plain(format!("{{\"Type\":{}}}", kind.json()));
        let known = ["ByNamespace", "ByUser"];
        errors.push(FieldError::not_supported(kind.path(), shown, &known));
    }
    let level = spec.get("priorityLevelConfiguration");
    let level = level.get("name");
    match level.is_empty() {
        true => errors.required(&level, "must reference a priority level"),
        false => errors.faults(&level, name::subdomain(&level.text())),
    }
    for rule in spec.get("rules").items() {
        flow_rule(&rule, errors);
    }
}

fn flow_rule(rule: &Field<'_>, errors: &mut Errors) {
    let subjects = rule.get("subjects");
    if subjects.is_empty() {
        errors.required(&subjects, "subjects must contain at least one value");
    }
    for subject in subjects.items() {
        flow_subject(&subject, errors);
    }
    let (resources, paths) = (rule.get("resourceRules"), rule.get("nonResourceRules"));
    if resources.is_empty() && paths.is_empty() {
        errors.required(
            rule,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }
    for rule in resources.items() {
        flow_verbs(&rule.get("verbs"), errors);
        for (field, one) in [("apiGroups", "api group"), ("resources", "resource")] {
            let list = rule.get(field);
            if list.is_empty() {
                let detail = format!("resource rules must supply at least one {one}");
                errors.required(&list, &detail);
            } else {
                only_wildcard(&list, &format!("{one}s"), errors);
            }
        }
        let namespaces = rule.get("namespaces");
        if namespaces.is_empty() && !rule.get("clusterScope").flag() {
            errors.required(
                &namespaces,
                "resource rules that are not cluster scoped must supply at least one namespace",
            );
        } else if !only_wildcard(&namespaces, "namespaces", errors) {
            for item in namespaces.items() {
                for fault in name::label(&item.text()) {
                    let start = "each member of this list must be '*' or a DNS-1123 label; ";
                    errors.invalid(&item, format!("{start}{fault}"));
                }
            }
        }
    }
    for rule in paths.items() {
        flow_verbs(&rule.get("verbs"), errors);
        let urls = rule.get("nonResourceURLs");
        if urls.is_empty() {
            errors.required(&urls, "nonResourceURLs must contain at least one value");
        } else if !only_wildcard(&urls, "non-resource URLs", errors) {
            for url in urls.items().filter(|u| !u.text().starts_with('/')) {
                errors.invalid(&url, "must start with slash");
            }
        }
    }
}

/// Returns whether the list has `*`, which makes others pointless.
fn only_wildcard(list: &Field<'_>, of: &str, errors: &mut Errors) -> bool {
    let found = list.texts().iter().any(|t| t == "*");
    if found && list.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {of}");
        errors.invalid(list, detail);
    }
    found
}

fn flow_verbs(verbs: &Field<'_>, errors: &mut Errors) {
    if verbs.is_empty() {
        errors.required(verbs, "verbs must contain at least one value");
    } else if !only_wildcard(verbs, "verbs", errors)
        && !verbs.texts().iter().all(|v| VERBS.contains(&&**v))
    {
        errors.not_supported(verbs, &VERBS);
    }
}

fn flow_subject(subject: &Field<'_>, errors: &mut Errors) {
    let kinds = [
        ("ServiceAccount", "serviceAccount"),
        ("User", "user"),
        ("Group", "group"),
    ];
    let kind = subject.get("kind");
    let Some((kind, field)) = kinds.iter().find(|(k, _)| *k == kind.text()) else {
        return errors.not_supported(&kind, &["Group", "ServiceAccount", "User"]);
    };
    let own = subject.get(field);
    if !own.exists() {
        let detail = format!("{field} is required when subject kind is '{kind}'");
        errors.required(&own, &detail);
    } else {
        let (called, namespace) = (own.get("name"), own.get("namespace"));
        if called.is_empty() {
            errors.required(&called, "");
        } else if *kind == "ServiceAccount" && called.text() != "*" {
            errors.faults(&called, name::subdomain(&called.text()));
        }
        if *kind == "ServiceAccount" {
            match namespace.is_empty() {
                true => errors.required(&namespace, "must specify namespace for service account"),
                false => errors.faults(&namespace, name::label(&namespace.text())),
            }
        }
    }
    for (other, field) in kinds.iter().filter(|(k, _)| k != kind) {
        if subject.get(field).exists() {
            let detail = format!("{field} is forbidden when subject kind is not '{other}'");
            errors.forbidden(&subject.get(field), detail);
        }
    }
}

pub(super) fn pod_group(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    if let Some(old) = old {
        for field in ["podGroupTemplateRef", "schedulingPolicy"] {
            errors.unchanged(&spec.get(field), &old.get("spec").get(field));
        }
        return;
    }
    let policy = spec.get("schedulingPolicy");
    let gang = policy.get("gang");
    if gang.exists() == policy.get("basic").exists() {
        errors.invalid(&policy, "must specify exactly one of: `basic`, `gang`");
    } else if gang.exists() {
        errors.positive(&gang.get("minCount"));
    }
}
