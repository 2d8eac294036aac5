//! Validates updates of a pod with scheduling gates, whose choice of nodes may only get narrower.
//!
//! Admission adds node selectors when a pod is created, and an update must not undo that.

use super::field::{Errors, Field};

pub(super) fn placement(now: &Field<'_>, before: &Field<'_>, errors: &mut Errors) {
    let (selector, was) = (now.get("nodeSelector"), before.get("nodeSelector"));
    let is_kept = |(key, value): (&str, Field<'_>)| {
        let is = selector.get(key);
        is.exists() && is.same(&value)
    };
    if !was.entries().all(is_kept) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.invalid_as(&selector, selector.shown_or_null(), detail);
    }
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let (now, before) = (now.get("affinity"), before.get("affinity"));
    let (now, before) = (now.get("nodeAffinity"), before.get("nodeAffinity"));
    let (now, before) = (now.get(required), before.get(required));
    let (now, before) = (
        now.get("nodeSelectorTerms"),
        before.get("nodeSelectorTerms"),
    );
    if !before.is_empty() && now.len() != before.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return errors.invalid_as(&now, now.shown_or_null(), detail);
    }
    for (term, was) in now.items().zip(before.items()) {
        if !is_narrowed(&term, &was) {
            errors.invalid(
                &term,
                "only additions are allowed (no mutations or deletions)",
            );
        }
    }
}

fn is_narrowed(term: &Field<'_>, was: &Field<'_>) -> bool {
    let lists = ["matchExpressions", "matchFields"];
    let is_empty = |term: &Field<'_>| lists.iter().all(|list| term.get(list).is_empty());
    // An empty term selects no node, so any requirement would widen it.
    if is_empty(was) {
        return is_empty(term);
    }
    lists.iter().all(|list| {
        let (is, was) = (term.get(list), was.get(list));
        is.len() >= was.len() && is.items().zip(was.items()).all(|(a, b)| a.same(&b))
    })
}
