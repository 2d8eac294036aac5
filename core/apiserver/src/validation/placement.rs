//! Validates a pod's affinity, tolerations and topology spread constraints.

use super::{
    field::{Errors, Field},
    name,
    selector::{label_selector, node_selector, node_selector_term},
};
use crate::status::BadValue;
use std::collections::BTreeSet;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn weight(term: &Field<'_>, errors: &mut Errors) {
    let weight = term.get("weight");
    if !(1..=100).contains(&weight.number().unwrap_or(0)) {
        errors.invalid(&weight, "must be in the range 1-100");
    }
}

pub(super) fn affinity(affinity: &Field<'_>, errors: &mut Errors) {
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED);
    if required.exists() {
        node_selector(&required, errors);
    }
    for term in node.get(PREFERRED).items() {
        weight(&term, errors);
        node_selector_term(&term.get("preference"), false, errors);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let pods = affinity.get(kind);
        for term in pods.get(REQUIRED).items() {
            pod_affinity_term(&term, errors);
        }
        for term in pods.get(PREFERRED).items() {
            weight(&term, errors);
            pod_affinity_term(&term.get("podAffinityTerm"), errors);
        }
    }
}

fn pod_affinity_term(term: &Field<'_>, errors: &mut Errors) {
    let selector = term.get("labelSelector");
    label_selector(&selector, errors);
    label_selector(&term.get("namespaceSelector"), errors);
    for namespace in term.get("namespaces").texts() {
        let faults = name::label(&namespace);
        errors.faults_of(&term.get("namespace"), &namespace, faults);
    }
    label_keys(term, &selector, errors);
    let key = term.get("topologyKey");
    if key.is_empty() {
        errors.required(&key, "can not be empty");
    }
    errors.faults(&key, name::qualified(&key.text()));
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`, which extend a label selector.
fn label_keys(holder: &Field<'_>, selector: &Field<'_>, errors: &mut Errors) {
    let (same, other) = (
        holder.get("matchLabelKeys"),
        holder.get("mismatchLabelKeys"),
    );
    for keys in [&same, &other] {
        if keys.is_empty() {
            continue;
        }
        if !selector.exists() {
            errors.forbidden(keys, "must not be specified when labelSelector is not set");
            continue;
        }
        for key in keys.items() {
            errors.faults(&key, name::qualified(&key.text()));
        }
    }
    let labels = selector.get("matchLabels");
    let mut selected: BTreeSet<String> = labels.entries().map(|(k, _)| k.to_owned()).collect();
    let places = same.texts().into_iter().enumerate().rev();
    let first: std::collections::BTreeMap<_, _> = places.map(|(i, key)| (key, i)).collect();
    for term in selector.get("matchExpressions").items() {
        let key = term.get("key").text().into_owned();
        if let (Some(i), true) = (first.get(&*key), selected.contains(&key)) {
            let path = format!("{}[{i}]", holder.path());
            let detail = "exists in both matchLabelKeys and labelSelector";
            errors.invalid_as(&holder.called(&path), &key, detail);
        }
        selected.insert(key);
    }
    let others = BTreeSet::from_iter(other.texts());
    for key in same.items().filter(|k| others.contains(&k.text())) {
        errors.invalid(&key, "exists in both matchLabelKeys and mismatchLabelKeys");
    }
}

pub(super) fn tolerations(tolerations: &Field<'_>, errors: &mut Errors) {
    for toleration in tolerations.items() {
        let (key, operator) = (toleration.get("key"), toleration.get("operator"));
        let (value, effect) = (toleration.get("value"), toleration.get("effect"));
        if !key.is_empty() {
            errors.faults(&key, name::qualified(&key.text()));
        } else if operator.text() != "Exists" {
            let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.invalid(&operator, detail);
        }
        if toleration.get("tolerationSeconds").exists() && effect.text() != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.invalid(&effect, detail);
        }
        match &*operator.text() {
            "" | "Equal" => {
                let faults = name::label_value(&value.text());
                if !faults.is_empty() {
                    errors.invalid_as(&operator, value.shown(), faults.join(";"));
                }
            }
            "Exists" if !value.is_empty() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                errors.invalid_as(&operator, value.shown(), detail);
            }
            "Exists" => {}
            "Lt" | "Gt" => {
                errors.not_supported(&operator, &["Equal", "Exists", "Lt", "Gt"]);
            }
            _ => errors.not_supported(&operator, &["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            errors.one_of(&effect, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
        }
    }
}

pub(super) fn spreading(constraints: &Field<'_>, errors: &mut Errors) {
    let all: Vec<_> = constraints.items().collect();
    let pair_of = |one: &Field<'_>| {
        ["topologyKey", "whenUnsatisfiable"].map(|field| one.get(field).text().into_owned())
    };
    let mut last = std::collections::BTreeMap::new();
    last.extend(all.iter().map(pair_of).zip(0usize..));
    for (i, constraint) in all.iter().enumerate() {
        let (key, action) = (
            constraint.get("topologyKey"),
            constraint.get("whenUnsatisfiable"),
        );
        let skew = constraint.get("maxSkew");
        if skew.number().unwrap_or(0) <= 0 {
            errors.invalid(&skew, "must be greater than zero");
        }
        if key.is_empty() {
            errors.required(&key, "can not be empty");
        }
        if !["DoNotSchedule", "ScheduleAnyway"].contains(&&*action.text()) {
            errors.not_supported(&action, &["DoNotSchedule", "ScheduleAnyway"]);
        }
        if last.get(&pair_of(constraint)) != Some(&i) {
            let pair = format!("{{{}, {}}}", key.text(), action.text());
            let path = format!("{}.{{topologyKey, whenUnsatisfiable}}", constraint.path());
            errors.push(crate::status::FieldError::duplicate(path, &pair));
        }
        let domains = constraint.get("minDomains");
        errors.positive(&domains);
        if domains.exists() && action.text() != "DoNotSchedule" {
            let detail = format!(
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}",
                action.text()
            );
            errors.invalid(&domains, detail);
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            let policy = constraint.get(policy);
            if policy.exists() && !["Honor", "Ignore"].contains(&&*policy.text()) {
                errors.not_supported(&policy, &["Honor", "Ignore"]);
            }
        }
        let selector = constraint.get("labelSelector");
        label_keys(constraint, &selector, errors);
        label_selector(&selector, errors);
    }
}

/// Validates the taints of a node.
pub(super) fn taints(taints: &Field<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        let (key, value, effect) = (taint.get("key"), taint.get("value"), taint.get("effect"));
        errors.faults(&key, name::qualified(&key.text()));
        let faults = name::label_value(&value.text());
        if !faults.is_empty() {
            errors.invalid(&value, faults.join(";"));
        }
        errors.one_of(&effect, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
        if !seen.insert((effect.text().into_owned(), key.text().into_owned())) {
            let text = |target: &Field<'_>| crate::status::go_quote(&target.text());
            let shown = format!(
                "{{\"Key\":{},\"Value\":{},\"Effect\":{},\"TimeAdded\":null}}",
                text(&key),
                text(&value),
                text(&effect)
            );
            let error = crate::status::FieldError::new(
                crate::status::FieldErrorKind::Duplicate,
                taint.path(),
                Some(BadValue::plain(shown)),
                "taints must be unique by key and effect pair",
            );
            errors.push(error);
        }
    }
}
