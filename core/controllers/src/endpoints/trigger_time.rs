//! The annotation from which proxies measure how long a change of endpoints takes to reach them.
//!
//! Source: `k8s.io/endpointslice/util/trigger_time_tracker.go`. That remembers each pod's last
//! transition. Here the published endpoints show which pods have changed, also after a restart.

use crate::pod_status::{condition, is_ready};
use k8s_openapi::{
    api::{
        core::v1::{Endpoints, ObjectReference, Service},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use luthier_kube::TrimmedPod;
use std::{collections::BTreeMap, sync::Arc};

pub(super) const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The time of the earliest change that a write publishes. A deletion has none.
pub(super) struct TriggerTime(Option<Time>);

impl TriggerTime {
    /// Returns the time for the first endpoints of a Service.
    pub(super) fn of_creation(service: &Service) -> Self {
        Self(service.metadata.creation_timestamp.clone())
    }

    pub(super) fn since_slices(old: &[Arc<EndpointSlice>], pods: &[Arc<TrimmedPod>]) -> Self {
        let mut published = BTreeMap::new();
        for endpoint in old
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten())
        {
            let serving = endpoint.conditions.as_ref().and_then(|all| all.serving);
            published.insert(uid(endpoint.target_ref.as_ref()), serving == Some(true));
        }
        Self::earliest(pods, |pod| {
            published.get(&pod.metadata.uid.as_deref()) != Some(&is_ready(pod))
        })
    }

    pub(super) fn between(old: &Endpoints, new: &Endpoints, pods: &[Arc<TrimmedPod>]) -> Self {
        let before = readiness_by_uid(old);
        let after = readiness_by_uid(new);
        Self::earliest(pods, |pod| {
            let uid = pod.metadata.uid.as_deref();
            after.contains_key(&uid) && after.get(&uid) != before.get(&uid)
        })
    }

    /// Sets the annotation, or removes that of an earlier change.
    pub(super) fn annotate(&self, metadata: &mut ObjectMeta) {
        if let Some(time) = &self.0 {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(ANNOTATION.to_owned(), time.0.to_string());
        } else if let Some(annotations) = &mut metadata.annotations {
            annotations.remove(ANNOTATION);
        }
    }

    fn earliest(pods: &[Arc<TrimmedPod>], has_changed: impl Fn(&TrimmedPod) -> bool) -> Self {
        let changed = pods.iter().filter(|pod| has_changed(pod));
        let times = changed.filter_map(|pod| condition(pod, "Ready")?.last_transition_time.clone());
        Self(times.min_by_key(|time| time.0))
    }
}

fn readiness_by_uid(endpoints: &Endpoints) -> BTreeMap<Option<&str>, bool> {
    let mut all = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        for (addresses, ready) in [
            (&subset.addresses, true),
            (&subset.not_ready_addresses, false),
        ] {
            for address in addresses.iter().flatten() {
                all.insert(uid(address.target_ref.as_ref()), ready);
            }
        }
    }
    all
}

fn uid(target: Option<&ObjectReference>) -> Option<&str> {
    target?.uid.as_deref()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};
    use serde_json::{from_value, json};

    #[test]
    fn time_is_the_earliest_unpublished_transition_and_is_removed_without_one() {
        let pods = [("a", 1), ("b", 7), ("c", 5)];
        let pods = pods.map(|(name, since)| Arc::new(pod(name, "n", Some(since))));
        let endpoint = json!({
            "addresses": [],
            "targetRef": { "uid": "uid-a" },
            "conditions": { "serving": true },
        });
        let slice = json!({ "addressType": "IPv4", "endpoints": [endpoint] });
        let old: [Arc<EndpointSlice>; 1] = [Arc::new(from_value(slice).unwrap())];
        let mut metadata = ObjectMeta::default();

        TriggerTime::since_slices(&old, &pods).annotate(&mut metadata);
        assert_eq!(
            metadata.annotations.as_ref().unwrap()[ANNOTATION],
            at(5).to_string()
        );

        TriggerTime::since_slices(&old, &pods[..1]).annotate(&mut metadata);
        assert!(metadata.annotations.unwrap().is_empty());
    }
}
