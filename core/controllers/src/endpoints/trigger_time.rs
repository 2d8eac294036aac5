//! The annotation from which proxies measure how long a change of endpoints takes to reach them.
//!
//! Source: `k8s.io/endpointslice/util/trigger_time_tracker.go`. That remembers each pod's last
//! transition. Here the published endpoints show which pods have changed, also after a restart.

use crate::pod_status::condition;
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

/// The published readiness of pods, by UID.
type Readiness<'a> = BTreeMap<Option<&'a str>, bool>;

/// The time of the earliest change that a write publishes. A deletion has none.
pub(super) struct TriggerTime(Option<Time>);

impl TriggerTime {
    /// Returns the time for the first endpoints of a Service.
    pub(super) fn of_creation(service: &Service) -> Self {
        Self(service.metadata.creation_timestamp.clone())
    }

    /// Returns the time for the slices that are `written` in place of, or beside, the `old` ones.
    pub(super) fn of_slices<'a>(
        old: &[Arc<EndpointSlice>],
        written: impl Iterator<Item = &'a EndpointSlice>,
        pods: &[Arc<TrimmedPod>],
    ) -> Self {
        let before = serving_by_uid(old.iter().map(|slice| &**slice));
        Self::earliest(&before, &serving_by_uid(written), pods)
    }

    pub(super) fn between(old: &Endpoints, new: &Endpoints, pods: &[Arc<TrimmedPod>]) -> Self {
        Self::earliest(&readiness_by_uid(old), &readiness_by_uid(new), pods)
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

    fn earliest(before: &Readiness<'_>, after: &Readiness<'_>, pods: &[Arc<TrimmedPod>]) -> Self {
        let changed = pods.iter().filter(|pod| {
            let uid = pod.metadata.uid.as_deref();
            after.contains_key(&uid) && after.get(&uid) != before.get(&uid)
        });
        let times = changed.filter_map(|pod| condition(pod, "Ready")?.last_transition_time.clone());
        Self(times.min_by_key(|time| time.0))
    }
}

fn serving_by_uid<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> Readiness<'a> {
    let mut all = BTreeMap::new();
    for endpoint in slices.flat_map(|slice| slice.endpoints.iter().flatten()) {
        let serving = endpoint.conditions.as_ref().and_then(|state| state.serving);
        all.insert(uid(endpoint.target_ref.as_ref()), serving == Some(true));
    }
    all
}

fn readiness_by_uid(endpoints: &Endpoints) -> Readiness<'_> {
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

    fn slice(uids: &[&str]) -> EndpointSlice {
        let endpoints = uids
            .iter()
            .map(|uid| json!({ "addresses": [], "targetRef": { "uid": uid } }));
        let endpoints = Vec::from_iter(endpoints);
        from_value(json!({ "addressType": "IPv4", "endpoints": endpoints })).unwrap()
    }

    #[test]
    fn time_is_the_earliest_unpublished_transition_and_is_removed_without_one() {
        let pods = [("a", 1), ("b", 7), ("c", 5), ("never-published", 2)];
        let pods = pods.map(|(name, since)| Arc::new(pod(name, "n", Some(since))));
        let old = [Arc::new(slice(&["uid-a"]))];
        let mut metadata = ObjectMeta::default();

        let grown = [slice(&["uid-a", "uid-b", "uid-c"])];
        TriggerTime::of_slices(&old, grown.iter(), &pods).annotate(&mut metadata);
        assert_eq!(
            metadata.annotations.as_ref().unwrap()[ANNOTATION],
            at(5).to_string()
        );

        TriggerTime::of_slices(&old, [slice(&[])].iter(), &pods).annotate(&mut metadata);
        assert!(metadata.annotations.unwrap().is_empty());
    }
}
