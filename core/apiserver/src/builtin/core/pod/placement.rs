//! Validates the fields that constrain scheduling.
//!
//! Source: `validateAffinity` in `pkg/apis/core/validation/validation.go`.

use crate::validation::{Errors, Field, Seen, name, selector};
use std::collections::BTreeMap;

pub(crate) const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub(super) fn affinity(affinity: &Field<'_>, errors: &mut Errors) {
    let nodes = affinity.get("nodeAffinity");
    if let Some(required) = nodes.get(REQUIRED).present() {
        selector::node_selector(&required, errors);
    }
    for term in nodes.get(PREFERRED).items() {
        selector::node_selector_term(&term.get("preference"), false, errors);
    }
    for kind in ["nodeAffinity", "podAffinity", "podAntiAffinity"] {
        for term in affinity.get(kind).get(PREFERRED).items() {
            errors.faults(
                &term.get("weight"),
                name::between(term.get("weight").int(), 1, 100),
            );
        }
    }
    each_pod_term(affinity, &mut |term| {
        selector::label_selector(&term.get("labelSelector"), errors);
        selector::label_selector(&term.get("namespaceSelector"), errors);
        for namespace in term.get_as("namespaces", "namespace").each() {
            errors.format(&namespace, name::label);
        }
        label_keys(term, errors);
        errors.require(&term.get("topologyKey"));
        errors.format(&term.get("topologyKey"), name::qualified);
    });
}

/// Calls `visit` with each `PodAffinityTerm` of an affinity.
pub(super) fn each_pod_term(affinity: &Field<'_>, visit: &mut dyn FnMut(&Field<'_>)) {
    for kind in [affinity.get("podAffinity"), affinity.get("podAntiAffinity")] {
        for term in kind.get(REQUIRED).items() {
            visit(&term);
        }
        for weighted in kind.get(PREFERRED).items() {
            visit(&weighted.get("podAffinityTerm"));
        }
    }
}

/// Validates the keys whose values a selector takes from the pod's own labels.
fn label_keys(term: &Field<'_>, errors: &mut Errors) {
    let [selector, matching, others] =
        ["labelSelector", "matchLabelKeys", "mismatchLabelKeys"].map(|field| term.get(field));
    for keys in [matching, others] {
        if selector.exists() {
            keys.items()
                .for_each(|key| errors.format(&key, name::qualified));
        } else {
            errors.forbid(&keys, "requires a labelSelector");
        }
    }
    if matching.is_empty() {
        return;
    }
    // A pod already has one expression for each key, so only a second use is a conflict.
    let keys = matching.reported_at(term);
    let label = selector.get("matchLabels").indexed();
    let (keys, mut used) = (
        BTreeMap::from_iter(keys.items().map(|key| (key.text(), key))),
        Seen::new(),
    );
    for key in selector
        .get("matchExpressions")
        .each()
        .map(|expression| expression.peek("key").text())
    {
        if let Some(field) = keys.get(&*key)
            && (label(&key).exists() || !used.insert(key))
        {
            errors.invalid(
                field,
                "a key of matchLabelKeys cannot also be in the labelSelector",
            );
        }
    }
    let others = Seen::of(others, "");
    for key in matching.items().filter(|key| others.contains(&key.text())) {
        errors.invalid(&key, "cannot also be in mismatchLabelKeys");
    }
}

pub(super) fn spread(constraints: &Field<'_>, errors: &mut Errors) {
    let mut earlier = BTreeMap::new();
    for constraint in constraints.items() {
        let (action, domains) = (
            constraint.get("whenUnsatisfiable"),
            constraint.get("minDomains"),
        );
        errors.positive(&constraint.get("maxSkew"));
        errors.require(&constraint.get("topologyKey"));
        errors.supported(&action, &["DoNotSchedule", "ScheduleAnyway"]);
        let identity =
            ["topologyKey", "whenUnsatisfiable"].map(|field| constraint.peek(field).text());
        if let Some(first) = earlier.insert(identity, constraint) {
            errors.duplicate(&first.get_as("topologyKey", "{topologyKey, whenUnsatisfiable}"));
        }
        errors.positive(&domains);
        if domains.exists() && !action.is("DoNotSchedule") {
            errors.invalid(&domains, "requires `whenUnsatisfiable: DoNotSchedule`");
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            errors.optional_one_of(&constraint.get(policy), &["Honor", "Ignore"]);
        }
        label_keys(&constraint, errors);
        selector::label_selector(&constraint.get("labelSelector"), errors);
    }
}

pub(super) fn gates(gates: &Field<'_>, errors: &mut Errors) {
    let mut names = Seen::new();
    for name in gates
        .items()
        .map(|gate| gate.peek("name").reported_at(&gate))
    {
        errors.format(&name, name::qualified);
        if !names.insert(name.text()) {
            errors.duplicate(&name);
        }
    }
}

pub(crate) fn tolerations(tolerations: &Field<'_>, errors: &mut Errors) {
    for toleration in tolerations.items() {
        let [key, operator, value, effect] =
            ["key", "operator", "value", "effect"].map(|field| toleration.get(field));
        if !key.is_empty() {
            errors.format(&key, name::qualified);
        } else if !operator.is("Exists") {
            errors.invalid(
                &operator,
                "must be Exists without a key, which tolerates every taint",
            );
        }
        if toleration.get("tolerationSeconds").exists() && !effect.is("NoExecute") {
            errors.invalid(&effect, "must be NoExecute with tolerationSeconds");
        }
        match &*operator.text() {
            "Equal" | "" => {
                let faults = name::label_value(&value.text());
                if !faults.is_empty() {
                    errors.invalid_as(&operator, value.text(), faults.join("; "));
                }
            }
            "Exists" if value.is_empty() => {}
            "Exists" => errors.invalid_as(&operator, value.text(), "Exists takes no value"),
            _ => errors.not_supported(&operator, &["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            errors.supported(&effect, &TAINT_EFFECTS);
        }
    }
}
