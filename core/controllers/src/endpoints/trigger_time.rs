//! The annotation from which proxies measure how long a change of endpoints takes to reach them.
//!
//! Source: `k8s.io/endpointslice/util/trigger_time_tracker.go`.

use crate::pod_status::condition;
use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube::ResourceExt;
use luthier_env::lock;
use luthier_kube::{ObjectKey, TrimmedPod, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

pub(super) const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The state that the last sync of each Service has seen.
#[derive(Debug, Default)]
pub(crate) struct TriggerTimes(Mutex<BTreeMap<ObjectKey, Seen>>);

#[derive(Debug)]
struct Seen {
    service_uid: Option<String>,
    /// The last transition of each pod's Ready condition, by name.
    transitions: BTreeMap<String, Time>,
}

impl TriggerTimes {
    /// Returns the Service's creation at its first sync, and afterwards the earliest transition
    /// that the last sync has not seen. Call it also in a sync that writes nothing.
    pub(super) fn advance(&self, service: &Service, pods: &[Arc<TrimmedPod>]) -> TriggerTime {
        let transitions = BTreeMap::from_iter(pods.iter().filter_map(|pod| {
            let time = condition(pod, "Ready")?.last_transition_time.clone()?;
            Some((pod.metadata.name.clone()?, time))
        }));

        let key = key_of(service);
        let service_uid = service.uid();
        let last = lock(&self.0).remove(&key);
        let time = match last.filter(|last| last.service_uid == service_uid) {
            Some(last) => last.earliest_unseen(&transitions),
            None => service.metadata.creation_timestamp.clone(),
        };

        lock(&self.0).insert(
            key,
            Seen {
                service_uid,
                transitions,
            },
        );
        TriggerTime(time)
    }

    /// Drops the state of a deleted Service.
    pub(super) fn forget(&self, service: &ObjectKey) {
        lock(&self.0).remove(service);
    }
}

impl Seen {
    fn earliest_unseen(&self, transitions: &BTreeMap<String, Time>) -> Option<Time> {
        let unseen = transitions.iter().filter(|(pod, time)| {
            self.transitions
                .get(*pod)
                .is_none_or(|seen| time.0 > seen.0)
        });
        unseen
            .map(|(_, time)| time)
            .min_by_key(|time| time.0)
            .cloned()
    }
}

/// The time of the earliest change that a write publishes. A deletion or a repair has none.
pub(super) struct TriggerTime(Option<Time>);

impl TriggerTime {
    /// Sets the annotation, or removes that of an earlier change.
    pub(super) fn annotate(&self, metadata: &mut ObjectMeta) {
        if let Some(time) = &self.0 {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(ANNOTATION.to_owned(), time.0.to_string());
        } else if let Some(annotations) = &mut metadata.annotations {
            annotations.remove(ANNOTATION);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};

    #[test]
    fn time_is_the_creation_once_and_then_the_earliest_unseen_transition() {
        let times = TriggerTimes::default();
        let mut service = Service::default();
        service.metadata.creation_timestamp = Some(Time(at(3)));
        let mut written = ObjectMeta::default();

        for (step, uid, pods, expected) in [
            ("first sync", "1", vec![("a", 1)], Some(3)),
            ("endpoints recreated", "1", vec![("a", 1)], None),
            (
                "pods added",
                "1",
                vec![("a", 1), ("b", 7), ("c", 5)],
                Some(5),
            ),
            ("pod deleted", "1", vec![("a", 1), ("b", 7)], None),
            ("pod changed", "1", vec![("a", 9), ("b", 7)], Some(9)),
            ("Service recreated", "2", vec![("a", 9)], Some(3)),
        ] {
            service.metadata.uid = Some(uid.to_owned());
            let pods = pods
                .into_iter()
                .map(|(name, since)| Arc::new(pod(name, "n", Some(since))));

            times
                .advance(&service, &Vec::from_iter(pods))
                .annotate(&mut written);

            let found = written
                .annotations
                .as_ref()
                .unwrap()
                .get(ANNOTATION)
                .cloned();
            assert_eq!(found, expected.map(|time| at(time).to_string()), "{step}");
        }
    }
}
