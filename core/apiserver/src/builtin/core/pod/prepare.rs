//! The fields that the server sets in a new pod.
//!
//! Source: `PrepareForCreate` in `pkg/registry/core/pod/strategy.go`.

use super::{placement::each_pod_term, profile, requirements::qos_class};
use crate::{extend::Context, request::Request, validation::Field};
use luthier_object::tree::{NodeId, Tree, Value};

/// Labels are copied before they are validated. A value of this length is invalid in any case.
const MAX_COPIED_BYTES: usize = 128;

pub(super) fn new_pod(cx: &Context, request: &Request, new: &mut Tree) {
    let spec = Field::root(new).peek("spec");
    let class = qos_class(&spec);
    let is_gated = !spec.get("schedulingGates").is_empty();
    let status = new.object_at(new.root(), "status");
    new.set(status, "phase", "Pending");
    if is_gated {
        let conditions = new.array_at(status, "conditions");
        let condition = new.push(conditions, Value::Object);
        for (name, value) in [
            ("type", "PodScheduled"),
            ("status", "False"),
            ("lastTransitionTime", &cx.time()),
            ("reason", "SchedulingGated"),
            (
                "message",
                "Scheduling is blocked due to non-empty scheduling gates",
            ),
        ] {
            new.set(condition, name, value);
        }
    }
    new.set(status, "qosClass", class);
    merge_label_keys(new);
    profile::adopt_app_armor(request, new);
}

/// Adds an expression with the pod's own label to a selector for each of its label keys.
fn merge_label_keys(new: &mut Tree) {
    for (selector, operator, key, value) in label_expressions(&Field::root(new)) {
        let expressions = new.array_at(selector, "matchExpressions");
        let expression = new.push(expressions, Value::Object);
        new.set(expression, "key", &key);
        new.set(expression, "operator", operator);
        let values = new.array_at(expression, "values");
        new.push(values, &value);
    }
}

fn label_expressions(pod: &Field<'_>) -> Vec<(NodeId, &'static str, String, String)> {
    let label = pod.peek("metadata.labels").indexed();
    let mut found = Vec::new();
    let mut collect = |term: &Field<'_>| {
        let (_, Some(selector)) = term.get("labelSelector").position() else {
            return;
        };
        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            for key in term.get(list).each() {
                let Some(value) = label(&key.text()).present() else {
                    continue;
                };
                let value = value.text();
                let value = &value[..value.floor_char_boundary(MAX_COPIED_BYTES)];
                found.push((selector, operator, key.string(), value.to_owned()));
            }
        }
    };
    each_pod_term(&pod.peek("spec.affinity"), &mut collect);
    pod.peek("spec.topologySpreadConstraints")
        .each()
        .for_each(|constraint| collect(&constraint));
    found
}
