//! Stops running pods to make room for a critical one (Kubernetes: pkg/kubelet/preemption).
//!
//! Victims are not critical, or have a lower priority. BestEffort pods go before Burstable ones,
//! and those before Guaranteed ones. Within a class, the fewest and then the smallest pods are
//! chosen. If no set of victims is enough, none is stopped.

use crate::{
    agent::{
        capacity::{self, AdmissionState, ResourceTracker, Shortfall, Units},
        events::Events,
        pod_manager::PodManager,
    },
    lifecycle::record::Termination,
    spec::{is_critical, rejection::Rejection, uid_of},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::lock;
use luthier_kube::rules::{QosClass, qos_class};
use std::sync::{Arc, Mutex};

const REASON: &str = "Preempting";
const MESSAGE: &str = "Preempted in order to admit critical pod";
const DISRUPTION: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";

/// Starts the termination of enough pods for `critical` to fit.
///
/// # Errors
/// It would not fit even without all the pods that it may preempt. None is stopped then.
pub(super) fn make_room(
    events: &Events,
    pods: &PodManager,
    tracker: &Mutex<ResourceTracker>,
    critical: &Pod,
    shortfall: &Shortfall,
) -> Result<(), Rejection> {
    let priority = |pod: &Pod| pod.spec.as_ref()?.priority;
    let mut candidates = pods.active();
    candidates.retain(|pod| {
        let is_lower = priority(pod).is_some() && priority(pod) < priority(critical);
        shortfall.holders.contains(uid_of(pod)) && (!is_critical(pod) || is_lower)
    });
    let victims = victims(&candidates, &shortfall.missing).ok_or_else(|| {
        let message = format!(
            "preemption: no set of running pods found to reclaim resources: {}",
            shortfall.rejection.message
        );
        Rejection::new("UnexpectedAdmissionError", message)
    })?;
    for pod in victims {
        events.about_pod(pod, true, REASON, MESSAGE);
        let termination = Termination {
            reason: REASON.to_owned(),
            message: MESSAGE.to_owned(),
            disruption: Some(DISRUPTION.to_owned()),
            grace: None,
        };
        pods.request_termination(uid_of(pod), termination);
        lock(tracker).set_state(uid_of(pod), AdmissionState::Terminating);
    }
    Ok(())
}

/// Chooses pods that free `missing`. A QoS class gives up only what all lower classes cannot.
fn victims<'a>(candidates: &'a [Arc<Pod>], missing: &Units) -> Option<Vec<&'a Pod>> {
    let mut lower: Vec<_> = candidates
        .iter()
        .map(|pod| (&**pod, capacity::requests(pod)))
        .collect();
    let mut chosen = Vec::new();
    for class in [
        QosClass::Guaranteed,
        QosClass::Burstable,
        QosClass::BestEffort,
    ] {
        let mut peers: Vec<_> = lower
            .extract_if(.., |(pod, _)| qos_class(pod) == class)
            .collect();
        loop {
            let mut left = missing.clone();
            left.retain(|name, units| {
                let freed = lower
                    .iter()
                    .chain(&chosen)
                    .filter_map(|(_, requests)| requests.get(name));
                *units -= freed.sum::<i128>();
                *units > 0
            });
            if left.is_empty() {
                break;
            }
            let best = (0..peers.len()).min_by_key(|index| cost(&peers[*index].1, &left))?;
            chosen.push(peers.remove(best));
        }
    }
    Some(chosen.into_iter().map(|(pod, _)| pod).collect())
}

/// Ranks a pod by the squared fractions of `missing` that it leaves, then by its own size.
fn cost(requests: &Units, missing: &Units) -> [i128; 3] {
    let request = |name: &str| requests.get(name).copied().unwrap_or(0);
    let billionths = missing
        .iter()
        .map(|(name, units)| (units - request(name)).max(0) * 1_000_000_000 / units);
    [
        billionths.map(|part| part * part).sum(),
        request("memory"),
        request("cpu"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn victims_are_few_small_and_of_the_lowest_classes() {
        let pod = |name: &str, resources: Value| {
            let spec = json!({"containers": [{"name": "c", "resources": resources}]});
            Arc::new(from_value(json!({"metadata": {"uid": name}, "spec": spec})).unwrap())
        };
        let both = json!({"cpu": "5", "memory": "1"});
        let pods = [
            pod("guaranteed", json!({"requests": both, "limits": both})),
            pod("three", json!({"requests": {"cpu": "3"}})),
            pod("one", json!({"requests": {"cpu": "1"}})),
            pod("none", json!({})),
        ];
        for (resource, units, expected) in [
            ("pods", 1, Some("none")),
            ("cpu", 500, Some("one")),
            ("cpu", 2000, Some("three")),
            ("cpu", 4000, Some("three one")),
            ("cpu", 5000, Some("guaranteed")),
            ("cpu", 6000, Some("guaranteed one")),
            ("cpu", 9001, None),
        ] {
            let chosen = victims(&pods, &[(resource.to_owned(), units)].into());
            let names = chosen.map(|all| Vec::from_iter(all.into_iter().map(uid_of)).join(" "));
            assert_eq!(names.as_deref(), expected, "{units} {resource}");
        }
    }
}
