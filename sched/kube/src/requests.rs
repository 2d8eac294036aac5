//! A pod's requests, as the scheduler counts them.
//!
//! Source: `CalculateResource` in `pkg/scheduler/framework/types.go`, and the plugin `noderesources`.

use luthier_apimachinery::{
    pod::{Resizes, Side, Totals, is_pod_level_resource},
    quantity::Quantity,
};
use luthier_kube::{ParsedQuantity, TrimmedPod};
use luthier_sched::Resources;

/// The defaults that scoring uses for a container without requests.
const DEFAULT_REQUESTS: [(&str, Quantity); 2] = [
    ("cpu", Quantity::decimal(100, -3)),
    ("memory", Quantity::decimal(200 << 20, 0)),
];

/// Returns the pod's requests, and the non-zero requests that scoring uses. For an unbound pod, the
/// latter ignore pod-level requests.
pub(crate) fn requests(pod: &TrimmedPod) -> (Resources, Resources) {
    let is_bound = pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    let mut totals = Totals::SPEC;
    if is_bound {
        totals.resizes = Resizes::OfContainersAndPod;
    }
    let requested = pod.totals(totals, Side::Requests);
    if needs_no_defaults(pod) {
        let requested = resources(requested);
        return (requested.clone(), requested);
    }

    let mut defaults = DEFAULT_REQUESTS.to_vec();
    if is_bound && has_pod_level_requests(pod) {
        defaults.retain(|(name, _)| !requested.contains_key(name));
    }
    let for_scores = Totals {
        with_pod_level: is_bound,
        defaults: &defaults,
        ..totals
    };
    let floor = pod.totals(for_scores, Side::Requests);

    (resources(requested), resources(floor))
}

/// Collects quantities, keyed by Kubernetes resource name, into [`Resources`].
pub(crate) fn resources<'a>(
    amounts: impl IntoIterator<Item = (&'a str, ParsedQuantity)>,
) -> Resources {
    let mut all = Resources::default();
    for (name, amount) in amounts {
        match name {
            "cpu" => all.cpu = amount.to_milli(),
            "memory" => all.memory = amount.to_whole(),
            "ephemeral-storage" => all.ephemeral_storage = amount.to_whole(),
            "pods" => all.pods = amount.to_whole(),
            // The rest are extended resources and huge pages. `requests.*` is only a quota name.
            _ if name.starts_with("requests.") => {}
            _ if name.contains('/') || name.starts_with("hugepages-") => {
                all.others.insert(name.into(), amount.to_whole());
            }
            _ => {}
        }
    }
    all
}

/// Returns whether scoring uses the pod's requests as they are.
fn needs_no_defaults(pod: &TrimmedPod) -> bool {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.resources.is_none()) else {
        return false;
    };

    let init_containers = spec.init_containers.iter().flatten();
    let are_declared = init_containers.chain(&spec.containers).all(|container| {
        let requests = container
            .resources
            .as_ref()
            .and_then(|r| r.requests.as_ref());
        requests.is_some_and(|r| {
            DEFAULT_REQUESTS
                .iter()
                .all(|(name, _)| r.contains_key(*name))
        })
    });
    // The requests of an infeasible resize do not count.
    let mut conditions = pod.status.iter().flat_map(|s| &s.conditions).flatten();
    are_declared && conditions.all(|c| c.type_ != "PodResizePending")
}

fn has_pod_level_requests(pod: &TrimmedPod) -> bool {
    let requests = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    requests.is_some_and(|requests| requests.keys().any(|name| is_pod_level_resource(name)))
}
