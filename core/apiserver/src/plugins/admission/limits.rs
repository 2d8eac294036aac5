//! LimitRanger admission: applies a namespace's default resources and enforces its bounds.
//!
//! Source: `plugin/pkg/admission/limitranger/admission.go`.

use super::{Plugin, forbidden, is_core, is_create, is_pod_part, totals};
use crate::{extend::Context, request::Write};
use luthier_apimachinery::pod::{Side, Totals};
use luthier_object::{
    schema::quantity,
    status::{Result, aggregate},
    tree::{NodeId, Tree},
};
use std::collections::BTreeMap;

pub(super) const RANGER: Plugin = Plugin::new("LimitRanger", applies)
    .with_mutation(fill)
    .with_check(check);

fn applies(write: &Write<'_>) -> bool {
    // A range that was tightened later must not keep finalizers from being removed.
    let is_deleted = |old: &Tree| old.path(&["metadata", "deletionTimestamp"]).is_some();
    (sizes_pod(write) || is_core(write, "persistentvolumeclaims"))
        && !write.old.is_some_and(is_deleted)
}

/// Quantities by resource name, as text.
type Amounts = BTreeMap<String, String>;

fn amounts(tree: &Tree, at: NodeId, path: &[&str]) -> Amounts {
    let list = tree.path_from(at, path).into_iter();
    let fields = list.flat_map(|l| tree.fields(l));
    fields
        .map(|(k, v)| (k.to_owned(), tree.str(v).unwrap_or_default().into_owned()))
        .collect()
}

/// Returns the LimitRanges in the namespace of a write.
fn ranges(cx: &Context, write: &Write<'_>) -> Vec<Tree> {
    let view = cx.view();
    let all = view.collection("/limitranges");
    if all.is_empty() {
        return Vec::new();
    }
    all.namespace(write.namespace).map(|r| r.tree()).collect()
}

fn limits(range: &Tree) -> Vec<NodeId> {
    let limits = range.path(&["spec", "limits"]).into_iter();
    limits.flat_map(|l| range.items(l)).collect()
}

fn sizes_pod(write: &Write<'_>) -> bool {
    is_core(write, "pods") && is_create(write) || is_pod_part(write, "resize")
}

fn fill(cx: &Context, write: &Write<'_>, pod: &mut Tree) {
    if !sizes_pod(write) {
        return;
    }
    let root = pod.root();
    let spec = pod.object_at(root, "spec");
    for range in ranges(cx, write) {
        let mut defaulted = Vec::new();
        let (mut most, mut usual) = (Amounts::new(), Amounts::new());
        for limit in limits(&range) {
            if range.text(limit, &["type"]) == "Container" {
                most.extend(amounts(&range, limit, &["default"]));
                usual.extend(amounts(&range, limit, &["defaultRequest"]));
            }
        }
        for (list, what) in [
            ("containers", "container"),
            ("initContainers", "init container"),
        ] {
            let containers = pod.get(spec, list).into_iter();
            let containers: Vec<NodeId> = containers.flat_map(|c| pod.items(c)).collect();
            for container in containers {
                let name = pod.text(container, &["name"]).into_owned();
                let resources = pod.object_at(container, "resources");
                for (field, defaults, kind) in
                    [("requests", &usual, "request"), ("limits", &most, "limit")]
                {
                    let specified = amounts(pod, resources, &[field]);
                    let missing: Vec<_> = defaults
                        .iter()
                        .filter(|(k, _)| !specified.contains_key(*k))
                        .collect();
                    if missing.is_empty() {
                        continue;
                    }
                    let own = pod.object_at(resources, field);
                    for (resource, amount) in &missing {
                        pod.set(own, resource, amount.as_str());
                    }
                    let names: Vec<&str> = missing.iter().map(|(k, _)| k.as_str()).collect();
                    defaulted.push(format!("{} {kind} for {what} {name}", names.join(", ")));
                }
            }
        }
        if !defaulted.is_empty() {
            let metadata = pod.object_at(root, "metadata");
            let annotations = pod.object_at(metadata, "annotations");
            let text = format!("LimitRanger plugin set: {}", defaulted.join("; "));
            pod.set(annotations, "kubernetes.io/limit-ranger", text.as_str());
        }
    }
}

fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let of_pod = sizes_pod(write);
    let mut wrong = Vec::new();
    for range in ranges(cx, write) {
        for limit in limits(&range) {
            let kind = range.text(limit, &["type"]).into_owned();
            let bounds =
                ["min", "max", "maxLimitRequestRatio"].map(|b| amounts(&range, limit, &[b]));
            match &*kind {
                "Container" if of_pod => {
                    for container in containers(new) {
                        let own = |field| amounts(new, container, &["resources", field]);
                        judge(&kind, &bounds, &own("requests"), &own("limits"), &mut wrong);
                    }
                }
                "Pod" if of_pod => {
                    let requests = total(new, Side::Requests);
                    let limits = total(new, Side::Limits);
                    judge(&kind, &bounds, &requests, &limits, &mut wrong);
                }
                "PersistentVolumeClaim" if !of_pod => {
                    let asked = amounts(new, new.root(), &["spec", "resources", "requests"]);
                    let [min, max, _] = &bounds;
                    for (resource, bound) in min {
                        wrong.extend(too_small(&kind, resource, bound, &asked, &Amounts::new()));
                    }
                    for (resource, bound) in max {
                        wrong.extend(too_large(
                            &kind,
                            resource,
                            bound,
                            ("request", asked.get(resource)),
                        ));
                    }
                }
                _ => {}
            }
        }
    }
    if wrong.is_empty() {
        Ok(())
    } else {
        Err(forbidden(write, Some(new), aggregate(wrong)))
    }
}

fn containers(pod: &Tree) -> Vec<NodeId> {
    let lists = ["containers", "initContainers"].into_iter();
    let lists = lists.filter_map(|list| pod.path(&["spec", list]));
    lists.flat_map(|list| pod.items(list)).collect()
}

fn nano(amount: &str) -> i128 {
    quantity::parse(amount).map_or(0, |q| q.nano())
}

fn judge(
    kind: &str,
    bounds: &[Amounts; 3],
    requests: &Amounts,
    limits: &Amounts,
    wrong: &mut Vec<String>,
) {
    let [min, max, ratio] = bounds;
    for (resource, bound) in min {
        wrong.extend(too_small(kind, resource, bound, requests, limits));
    }
    for (resource, bound) in max {
        let limit = too_large(kind, resource, bound, ("limit", limits.get(resource)));
        wrong.extend(limit.or_else(|| {
            let request = requests.get(resource)?;
            too_large(kind, resource, bound, ("request", Some(request)))
        }));
    }
    for (resource, bound) in ratio {
        let start = format!("{resource} max limit to request ratio per {kind} is {bound}, but");
        let amount = |list: &Amounts| list.get(resource).map(|a| nano(a)).filter(|n| *n != 0);
        match (amount(requests), amount(limits)) {
            (None, _) => wrong.push(format!("{start} no request is specified or request is 0")),
            (_, None) => wrong.push(format!("{start} no limit is specified or limit is 0")),
            (Some(request), Some(limit)) => {
                let provided = limit as f64 / request as f64;
                if provided > nano(bound) as f64 / 1e9 {
                    wrong.push(format!("{start} provided ratio is {provided:.6}"));
                }
            }
        }
    }
}

fn too_small(
    kind: &str,
    resource: &str,
    bound: &str,
    requests: &Amounts,
    limits: &Amounts,
) -> Option<String> {
    let start = format!("minimum {resource} usage per {kind} is {bound}");
    let Some(request) = requests.get(resource) else {
        return Some(format!("{start}.  No request is specified"));
    };
    let below = |amount: &String| nano(amount) < nano(bound);
    if below(request) {
        return Some(format!("{start}, but request is {request}"));
    }
    let limit = limits.get(resource).filter(|l| below(l))?;
    Some(format!("{start}, but limit is {limit}"))
}

fn too_large(
    kind: &str,
    resource: &str,
    bound: &str,
    specified: (&str, Option<&String>),
) -> Option<String> {
    let start = format!("maximum {resource} usage per {kind} is {bound}");
    let (what, specified) = specified;
    match specified {
        None => Some(format!("{start}.  No {what} is specified")),
        Some(specified) if nano(specified) > nano(bound) => {
            Some(format!("{start}, but {what} is {specified}"))
        }
        Some(_) => None,
    }
}

fn total(pod: &Tree, side: Side) -> Amounts {
    let without_overhead = Totals {
        with_overhead: false,
        ..Totals::SPEC
    };
    totals::of_pod(pod, without_overhead, side)
        .into_iter()
        .map(|(name, amount)| (name, amount.to_string()))
        .collect()
}
