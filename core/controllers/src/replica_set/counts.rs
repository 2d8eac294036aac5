//! The pod counts in the status of a ReplicaSet or ReplicationController.
//!
//! Source: `calculateStatus` in `pkg/controller/replicaset/replica_set_utils.go`.

use crate::pod_status::{available_at, is_ready};
use jiff::Timestamp;
use luthier_kube::TrimmedPod;
use std::{collections::BTreeMap, sync::Arc};

/// The numbers of a set's pods in each state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) replicas: i32,
    pub(crate) fully_labeled: i32,
    pub(crate) ready: i32,
    pub(crate) available: i32,
    pub(crate) terminating: i32,
    /// The time at which the next ready pod becomes available.
    pub(crate) next: Option<Timestamp>,
}

/// Counts the `active` pods. `labels` are the labels of the pod template.
pub(crate) fn count(
    active: &[Arc<TrimmedPod>],
    terminating: usize,
    labels: Option<&BTreeMap<String, String>>,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Counts {
    let number = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    let mut c = Counts {
        replicas: number(active.len()),
        terminating: number(terminating),
        ..Default::default()
    };
    for pod in active {
        let has = |(k, v): (&String, &String)| {
            pod.metadata.labels.as_ref().and_then(|l| l.get(k)) == Some(v)
        };
        c.fully_labeled += i32::from(labels.is_none_or(|l| l.iter().all(has)));
        c.ready += i32::from(is_ready(pod));
        match available_at(pod, min_ready_seconds) {
            Some(t) if t <= now => c.available += 1,
            Some(t) => c.next = Some(c.next.map_or(t, |n| n.min(t))),
            None => {}
        }
    }
    c
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};

    #[test]
    fn ready_pods_count_as_available_after_min_ready_seconds() {
        let pods = [
            pod("a", "n", Some(0)),
            pod("b", "n", Some(7)),
            pod("c", "n", Some(9)),
            pod("d", "n", None),
        ];
        let pods: Vec<_> = pods.into_iter().map(Arc::new).collect();
        let c = count(&pods, 2, None, 5, at(10));
        assert_eq!(
            (c.replicas, c.ready, c.available, c.terminating),
            (4, 3, 1, 2)
        );
        assert_eq!(c.next, Some(at(12)));
    }
}
