//! The order in which pods are deleted on scale-down.
//!
//! Source: `ActivePodsWithRanks` in `pkg/controller/controller_utils.go`.

use crate::pod_status::{is_active, is_ready, node, phase, ready_since};
use jiff::Timestamp;
use luthier_kube::TrimmedPod;
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// Returns the `count` pods to delete first. `related` are all pods of the same rollout, which
/// determine how crowded each node is.
///
/// The order is that of Kubernetes: unassigned, pending, unknown, not ready, lower
/// `pod-deletion-cost`, more crowded node, ready for less time, more restarts, newer. Times are
/// compared by their logarithm, so the UID decides among pods of similar age.
pub(crate) fn pods_to_delete(
    pods: &[Arc<TrimmedPod>],
    related: &[Arc<TrimmedPod>],
    count: usize,
    now: Timestamp,
) -> Vec<Arc<TrimmedPod>> {
    if count >= pods.len() {
        return pods.to_vec();
    }
    let mut crowd: BTreeMap<&str, usize> = BTreeMap::new();
    for pod in related.iter().filter(|p| is_active(p)) {
        *crowd.entry(node(pod).unwrap_or("")).or_default() += 1;
    }
    let mut ranked: Vec<_> = pods.iter().map(|p| (rank(p, &crowd, now), p)).collect();
    ranked.sort_by(|a, b| a.0.cmp(&b.0));
    ranked
        .into_iter()
        .take(count)
        .map(|(_, p)| p.clone())
        .collect()
}

type Rank<'a> = (
    (bool, u8, bool, i32),
    Reverse<usize>,
    i64,
    Reverse<(i32, i32)>,
    i64,
    &'a str,
);

fn rank<'a>(pod: &'a TrimmedPod, crowd: &BTreeMap<&str, usize>, now: Timestamp) -> Rank<'a> {
    let phase = match phase(pod) {
        "Pending" | "" => 0,
        "Unknown" => 1,
        _ => 2,
    };
    let cost = pod
        .metadata
        .annotations
        .as_ref()
        .and_then(|a| {
            a.get("controller.kubernetes.io/pod-deletion-cost")?
                .parse()
                .ok()
        })
        .unwrap_or(0);
    let crowded = crowd.get(node(pod).unwrap_or("")).copied().unwrap_or(0);
    let created = pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
    (
        (node(pod).is_some(), phase, is_ready(pod), cost),
        Reverse(crowded),
        if is_ready(pod) {
            age(ready_since(pod), now)
        } else {
            0
        },
        Reverse(restarts(pod)),
        age(created, now),
        pod.metadata.uid.as_deref().unwrap_or(""),
    )
}

/// Returns the binary logarithm of the nanoseconds since `at`, or -1 if `at` is unknown or not in
/// the past.
fn age(at: Option<Timestamp>, now: Timestamp) -> i64 {
    at.and_then(|t| u128::try_from(now.as_nanosecond() - t.as_nanosecond()).ok())
        .and_then(u128::checked_ilog2)
        .map_or(-1, i64::from)
}

/// Returns the highest restart count among the regular containers, and among the sidecars.
pub(crate) fn restarts(pod: &TrimmedPod) -> (i32, i32) {
    let Some(status) = &pod.status else {
        return (0, 0);
    };
    let sidecar = |name: &str| {
        let all = pod.spec.as_ref().and_then(|s| s.init_containers.as_ref());
        all.is_some_and(|c| c.iter().any(|c| c.name == name && c.is_sidecar()))
    };
    let max_or_zero = |of: Option<i32>| of.unwrap_or(0);
    (
        max_or_zero(
            status
                .container_statuses
                .iter()
                .flatten()
                .map(|c| c.restart_count)
                .max(),
        ),
        max_or_zero(
            status
                .init_container_statuses
                .iter()
                .flatten()
                .filter(|c| sidecar(&c.name))
                .map(|c| c.restart_count)
                .max(),
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};

    fn first(pods: &[TrimmedPod]) -> String {
        let pods: Vec<_> = pods.iter().cloned().map(Arc::new).collect();
        pods_to_delete(&pods, &pods, 1, at(100_000))[0]
            .metadata
            .name
            .clone()
            .unwrap()
    }

    #[test]
    fn unscheduled_and_unready_pods_are_deleted_first() {
        assert_eq!(
            first(&[pod("ready", "n", Some(5)), pod("unbound", "", None)]),
            "unbound"
        );
        assert_eq!(
            first(&[pod("ready", "n", Some(5)), pod("unready", "n", None)]),
            "unready"
        );
    }

    #[test]
    fn deletion_order_is_cost_then_crowded_node_then_ready_time() {
        let mut cheap = pod("cheap", "a", Some(5));
        cheap.metadata.annotations = Some(
            [(
                "controller.kubernetes.io/pod-deletion-cost".to_owned(),
                "-1".to_owned(),
            )]
            .into(),
        );
        let crowd = [
            pod("b1", "b", Some(5)),
            pod("b2", "b", Some(5)),
            pod("a1", "a", Some(99_000)),
        ];
        assert_eq!(first(&[crowd[0].clone(), crowd[1].clone(), cheap]), "cheap");
        assert!(first(&crowd).starts_with('b'));
        assert_eq!(
            first(&[pod("old", "a", Some(5)), pod("young", "b", Some(99_999))]),
            "young"
        );
    }

    #[test]
    fn count_above_the_number_of_pods_selects_all() {
        let pods = [Arc::new(pod("a", "n", None))];
        assert_eq!(pods_to_delete(&pods, &[], 5, at(0)).len(), 1);
    }
}
