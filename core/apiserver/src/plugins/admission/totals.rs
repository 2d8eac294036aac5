//! The resources of a whole pod.

use super::items;
use luthier_object::{
    schema::quantity::{self, Quantity},
    tree::{NodeId, Tree},
};
use std::collections::BTreeMap;

/// Quantities by resource name.
pub(super) type Quantities = BTreeMap<String, Quantity>;

pub(super) fn quantities(tree: &Tree, at: NodeId, path: &[&str]) -> Quantities {
    let fields = tree
        .path_from(at, path)
        .into_iter()
        .flat_map(|at| tree.fields(at));
    fields
        .filter_map(|(name, at)| Some((name.to_owned(), quantity::parse(&tree.str(at)?)?)))
        .collect()
}

/// Returns a sum, in the notation of its first term that is not zero.
pub(super) fn sum(a: &Quantity, b: &Quantity) -> Quantity {
    let style = if a.nano() == 0 { b } else { a };
    style.with_nano(a.nano().saturating_add(b.nano()))
}

pub(super) fn add(sums: &mut Quantities, more: Quantities) {
    for (name, amount) in more {
        sums.entry(name)
            .and_modify(|own| *own = sum(own, &amount))
            .or_insert(amount);
    }
}

/// Raises each quantity to that in `other`.
pub(super) fn raise(peaks: &mut Quantities, other: Quantities) {
    for (name, amount) in other {
        if peaks
            .get(&name)
            .is_none_or(|own| own.nano() < amount.nano())
        {
            peaks.insert(name, amount);
        }
    }
}

/// Returns the `requests` or `limits` in a pod's spec, without its overhead.
pub(super) fn specified(pod: &Tree, field: &str) -> Quantities {
    total(pod, field, &|container| {
        quantities(pod, container, &["resources", field])
    })
}

/// Returns the `requests` or `limits` that a pod occupies: with its overhead, and with what its
/// containers still hold during a resize.
pub(super) fn occupied(pod: &Tree, field: &str) -> Quantities {
    let status = |list| items(pod, pod.root(), &["status", list]);
    let is_infeasible = status("conditions").any(|at| {
        pod.text(at, &["type"]) == "PodResizePending" && pod.text(at, &["reason"]) == "Infeasible"
    });
    let mut all = total(pod, field, &|container| {
        let mut own = quantities(pod, container, &["resources", field]);
        let mut statuses = status("containerStatuses").chain(status("initContainerStatuses"));
        let found = statuses.find(|at| pod.text(*at, &["name"]) == pod.text(container, &["name"]));
        if let Some(at) = found.filter(|at| pod.get(*at, "resources").is_some()) {
            if is_infeasible {
                own.clear();
            }
            raise(&mut own, quantities(pod, at, &["resources", field]));
            if field == "requests" {
                raise(&mut own, quantities(pod, at, &["allocatedResources"]));
            }
        }
        own
    });
    let mut overhead = quantities(pod, pod.root(), &["spec", "overhead"]);
    overhead.retain(|name, _| {
        field == "requests" || all.get(name).is_some_and(|limit| limit.nano() != 0)
    });
    add(&mut all, overhead);
    all
}

/// Returns the pod's own amounts, or else the sum of its containers and sidecars, or the peak
/// during initialization if that is higher.
fn total(pod: &Tree, field: &str, of: &dyn Fn(NodeId) -> Quantities) -> Quantities {
    let [mut all, mut sidecars, mut peak]: [Quantities; 3] = Default::default();
    for container in items(pod, pod.root(), &["spec", "containers"]) {
        add(&mut all, of(container));
    }
    for container in items(pod, pod.root(), &["spec", "initContainers"]) {
        let mut running = of(container);
        add(&mut running, sidecars.clone());
        if pod.text(container, &["restartPolicy"]) == "Always" {
            sidecars.clone_from(&running);
        }
        raise(&mut peak, running);
    }
    add(&mut all, sidecars);
    raise(&mut all, peak);
    all.extend(quantities(pod, pod.root(), &["spec", "resources", field]));
    all
}
