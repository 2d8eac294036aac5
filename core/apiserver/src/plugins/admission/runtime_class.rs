//! RuntimeClass admission: gives a pod the overhead and the scheduling constraints of its class.
//!
//! Source: `plugin/pkg/admission/runtimeclass/admission.go`.

use super::{creates_pod, forbidden, items, totals::quantities};
use crate::extend::{Admission, Context, Reinvocation, Review};
use luthier_macros::async_impl;
use luthier_object::{
    status::{Result, go_quote},
    tree::{NodeId, Tree},
};

const MISMATCH: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
const UNDEFINED: &str =
    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";

pub(super) struct RuntimeClass;

#[async_impl]
impl Admission for RuntimeClass {
    fn name(&self) -> &str {
        "RuntimeClass"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        creates_pod(review)
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        let Some(pod) = new else { return Ok(()) };
        let Some(class) = class_of(cx, review, pod).await? else {
            return Ok(());
        };
        apply(&class, pod).map_err(|why| forbidden(review, Some(pod), why))
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let Some(pod) = new else { return Ok(()) };
        let class = class_of(cx, review, pod).await?;
        match class.filter(|class| class.path(&["overhead"]).is_some()) {
            Some(class) if !has_overhead_of(&class, pod) => Err(forbidden(review, new, MISMATCH)),
            None if pod.path(&["spec", "overhead"]).is_some() => {
                Err(forbidden(review, new, UNDEFINED))
            }
            _ => Ok(()),
        }
    }
}

async fn class_of(cx: &Context, review: &Review<'_>, pod: &Tree) -> Result<Option<Tree>> {
    let name = pod.text(pod.root(), &["spec", "runtimeClassName"]);
    if name.is_empty() {
        return Ok(None);
    }
    let class = Box::pin(cx.find("node.k8s.io", "runtimeclasses", "", &name)).await?;
    let why = || format!("pod rejected: RuntimeClass {} not found", go_quote(&name));
    class
        .map(Some)
        .ok_or_else(|| forbidden(review, Some(pod), why()))
}

/// Compares in thousandths, to which only the amounts of the pod are rounded up.
fn has_overhead_of(class: &Tree, pod: &Tree) -> bool {
    let amounts = |tree: &Tree, path: &[&str]| {
        quantities(tree, tree.root(), path)
            .into_iter()
            .map(|(name, amount)| {
                (
                    name,
                    amount.nano().saturating_add(999_999).div_euclid(1_000_000),
                )
            })
    };
    amounts(class, &["overhead", "podFixed"]).eq(amounts(pod, &["spec", "overhead"]))
}

fn apply(class: &Tree, pod: &mut Tree) -> std::result::Result<(), String> {
    let spec = pod.object_at(pod.root(), "spec");
    if let Some(overhead) = class.path(&["overhead", "podFixed"]) {
        if pod
            .get(spec, "overhead")
            .is_some_and(|at| !pod.is_empty(at))
            && !has_overhead_of(class, pod)
        {
            return Err(MISMATCH.into());
        }
        pod.graft(spec, "overhead", class, overhead);
    }
    let Some(scheduling) = class.path(&["scheduling"]) else {
        return Ok(());
    };
    for (key, value) in class
        .get(scheduling, "nodeSelector")
        .into_iter()
        .flat_map(|at| class.fields(at))
    {
        let (value, selector) = (
            class.str(value).unwrap_or_default(),
            pod.object_at(spec, "nodeSelector"),
        );
        if let Some(own) = pod.field_str(selector, key)
            && own != value
        {
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {own}"
            ));
        }
        pod.set(selector, key, &*value);
    }
    let list = pod.array_at(spec, "tolerations");
    for toleration in items(class, scheduling, &["tolerations"]) {
        pod.push_copy(list, class, toleration);
    }
    remove_redundant(pod, list);
    Ok(())
}

/// Removes each toleration that another one covers. Of equal ones, the first stays.
fn remove_redundant(pod: &mut Tree, list: NodeId) {
    let all = Vec::from_iter(pod.items(list));
    let mut kept = Vec::new();
    for (index, &one) in all.iter().enumerate() {
        let is_equal = |other| pod.equal(one, pod, other);
        let by_earlier = kept
            .iter()
            .any(|&other| is_equal(other) || covers(pod, other, one));
        if !by_earlier
            && !all[index + 1..]
                .iter()
                .any(|&other| covers(pod, other, one) && !is_equal(other))
        {
            kept.push(one);
        }
    }
    pod.retain(list, |_, at| kept.contains(&at));
}

fn covers(pod: &Tree, wide: NodeId, narrow: NodeId) -> bool {
    let text = |at, field| pod.text(at, &[field]);
    let same = |field| text(wide, field) == text(narrow, field);
    let seconds = |at| {
        pod.get(at, "tolerationSeconds")
            .and_then(|at| pod.i64(at))
            .unwrap_or(i64::MAX)
    };
    let taint = match &*text(wide, "operator") {
        "Exists" => same("key") || text(wide, "key").is_empty(),
        "Equal" | "" => same("key") && same("value") && text(narrow, "operator") == "Equal",
        _ => false,
    };
    taint
        && match &*text(wide, "effect") {
            "" => true,
            "NoExecute" => same("effect") && seconds(narrow) <= seconds(wide),
            _ => same("effect"),
        }
}
