//! The pods that a StatefulSet reconcile creates, deletes or waits for, computed by pure functions.
//!
//! Source: `pkg/controller/statefulset/stateful_set_control.go`.

use crate::{
    int_or_percent::{Round, scaled_value},
    pod_control::{BURST_REPLICAS, condemn},
    pod_status::{available_at, is_available, is_ready, is_terminal, phase},
    progress::Progress,
};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use kube::ResourceExt;
use luthier_kube::{TrimmedPod, VersionedField};
use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// The label that names a pod's revision.
pub(crate) const REVISION: &str = "controller-revision-hash";

const OUT_OF_RANGE: &str = "its ordinal is out of range";
const OUTDATED: &str = "it has an old revision";

/// Returns the ordinal in a pod's name, if the name belongs to `set`.
pub(crate) fn ordinal(pod: &TrimmedPod, set: &str) -> Option<i32> {
    ordinal_after(pod.metadata.name.as_deref()?, set)
}

/// Parses `name` as `PREFIX-ORDINAL`.
pub(crate) fn ordinal_after(name: &str, prefix: &str) -> Option<i32> {
    let number = name.strip_prefix(prefix)?.strip_prefix('-')?;
    number
        .parse()
        .ok()
        .filter(|n: &i32| *n >= 0 && n.to_string() == number)
}

/// Returns the ordinals of the pods that the set should have.
pub(crate) fn ordinals(set: &StatefulSet) -> Range<i32> {
    let spec = set.spec.optional();
    let start = spec.and_then(|s| s.ordinals.as_ref()?.start).unwrap_or(0);
    start..start.saturating_add(spec.and_then(|s| s.replicas).unwrap_or(1))
}

/// A pod to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewPod {
    pub(crate) ordinal: i32,
    /// Whether the pod gets the update revision rather than the current one.
    pub(crate) updated: bool,
}

/// The actions of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) create: Vec<NewPod>,
    pub(crate) delete: Vec<Arc<TrimmedPod>>,
    pub(crate) status: StatefulSetStatus,
    /// The time at which the next pod becomes available.
    pub(crate) requeue_at: Option<Timestamp>,
}

impl Plan {
    /// Returns whether the plan changes neither a pod nor the status.
    pub(crate) fn is_idle(&self, set: &StatefulSet) -> bool {
        self.create.is_empty()
            && self.delete.is_empty()
            && set.status.as_ref() == Some(&self.status)
    }
}

/// Returns whether `new` must replace the stored status at once.
pub(crate) fn is_urgent(set: &StatefulSet, new: &StatefulSetStatus) -> bool {
    let Some(old) = &set.status else {
        return true;
    };

    // Later plans read these fields to choose the revision of a new pod.
    let strategy = set.spec.optional().and_then(|s| s.update_strategy.as_ref());
    let partition = strategy.and_then(|s| s.rolling_update.as_ref()?.partition);
    let is_updating = new.current_revision != new.update_revision;
    if old.current_revision != new.current_revision
        || old.update_revision != new.update_revision
        || (is_updating && partition.is_none() && old.current_replicas != new.current_replicas)
    {
        return true;
    }

    let progress = |status: &StatefulSetStatus| Progress {
        observed_generation: status.observed_generation,
        desired: set.spec.optional().and_then(|s| s.replicas).unwrap_or(1),
        replicas: status.replicas,
        // The pods below a partition are as up to date as they are meant to be.
        updated: status
            .updated_replicas
            .unwrap_or(0)
            .saturating_add(partition.unwrap_or(0))
            .min(status.replicas),
        ready: status.ready_replicas.unwrap_or(0),
        available: status.available_replicas.unwrap_or(0),
        leaving: 0,
    };
    progress(new).is_urgent_after(&progress(old))
}

/// The names of the current revision (the one being replaced) and of the update revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RevisionNames<'a> {
    pub(crate) current: &'a str,
    pub(crate) update: &'a str,
}

/// Computes the plan for a set and the pods that it controls.
pub(crate) fn plan(
    set: &StatefulSet,
    pods: &[Arc<TrimmedPod>],
    names: RevisionNames<'_>,
    at: Timestamp,
) -> Plan {
    let Some(spec) = set.spec.optional() else {
        return Plan::default();
    };
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let Range { start, end } = ordinals(set);
    let name = set.name_any();
    let by_ordinal: BTreeMap<i32, &Arc<TrimmedPod>> = pods
        .iter()
        .filter_map(|p| Some((ordinal(p, &name)?, p)))
        .collect();
    let mut out = Plan {
        status: status(set, by_ordinal.values().copied(), names, min_ready, at),
        requeue_at: pods
            .iter()
            .filter_map(|p| available_at(p, min_ready))
            .filter(|t| *t > at)
            .min(),
        ..Default::default()
    };
    if set.metadata.deletion_timestamp.is_some() {
        return out;
    }
    let ordered = spec.pod_management_policy.as_deref() != Some("Parallel");
    let terminating = |p: &TrimmedPod| p.metadata.deletion_timestamp.is_some();
    let healthy = |p: &TrimmedPod| {
        phase(p) == "Running" && is_ready(p) && is_available(p, min_ready, at) && !terminating(p)
    };

    let rolling = spec
        .update_strategy
        .as_ref()
        .is_none_or(|s| s.type_.as_deref() != Some("OnDelete"));
    let rules = spec
        .update_strategy
        .as_ref()
        .and_then(|s| s.rolling_update.as_ref());
    let partition = rules.and_then(|r| r.partition);
    let old_until = match partition {
        _ if !rolling => start,
        Some(n) => start.saturating_add(n),
        None => {
            let current = set.status.as_ref().and_then(|s| s.current_replicas);
            start.saturating_add(current.unwrap_or(0))
        }
    };
    for ordinal in start..end {
        match by_ordinal.get(&ordinal) {
            None => out.create.push(NewPod {
                ordinal,
                updated: ordinal >= old_until,
            }),
            Some(p) if is_terminal(p) && !terminating(p) => {
                out.delete.push(condemn(p, "it has ended"));
            }
            Some(p) if ordered && !healthy(p) => return out,
            Some(_) => continue,
        }
        if ordered {
            return out;
        }
        if out.create.len() == BURST_REPLICAS {
            break;
        }
    }

    // Delete the pods outside the range, highest ordinal first. With `OrderedReady`, delete one at
    // a time, and an unhealthy one only if no lower pod is unhealthy.
    let beyond: Vec<_> = by_ordinal
        .iter()
        .filter(|(n, _)| !(start..end).contains(n))
        .collect();
    if ordered {
        let first_unhealthy = by_ordinal.values().find(|p| !healthy(p));
        if let Some((_, last)) = beyond.last() {
            let can_delete = healthy(last) || first_unhealthy.is_some_and(|p| Arc::ptr_eq(p, last));
            if !terminating(last) && can_delete {
                out.delete.push(condemn(last, OUT_OF_RANGE));
            }
            return out;
        }
    } else {
        let condemned = beyond
            .iter()
            .rev()
            .map(|(_, p)| **p)
            .filter(|p| !terminating(p));
        out.delete
            .extend(condemned.map(|p| condemn(p, OUT_OF_RANGE)));
    }
    if !rolling {
        return out;
    }

    let max_unavailable =
        rules.and_then(|r| scaled_value(r.max_unavailable.as_ref()?, end - start, Round::Down));
    let outdated =
        |p: &TrimmedPod| revision(p) != names.update && !terminating(p) && !is_terminal(p);
    let updatable = start.saturating_add(partition.unwrap_or(0)).min(end)..end;
    match max_unavailable.filter(|n| *n > 1) {
        // Update from the highest ordinal down: each pod waits for those above it. Its own health
        // does not matter, or a broken template could never be replaced.
        None => {
            let mut pods = updatable.rev().map(|n| by_ordinal.get(&n));
            let next = pods.find(|p| p.is_none_or(|p| outdated(p) || !healthy(p)));
            out.delete.extend(
                next.flatten()
                    .filter(|p| outdated(p))
                    .map(|p| condemn(p, OUTDATED)),
            );
        }
        Some(max_unavailable) => {
            let healthy_count = by_ordinal
                .range(start..end)
                .filter(|(_, p)| healthy(p))
                .count();
            let mut allowance =
                i32::try_from(healthy_count).unwrap_or(i32::MAX) - (end - start - max_unavailable);
            for (_, pod) in by_ordinal
                .range(updatable)
                .rev()
                .filter(|(_, p)| outdated(p))
            {
                if !healthy(pod) || allowance > 0 {
                    allowance -= i32::from(healthy(pod));
                    out.delete.push(condemn(pod, OUTDATED));
                }
            }
        }
    }
    out
}

fn revision(pod: &TrimmedPod) -> &str {
    pod.labels().get(REVISION).map_or("", String::as_str)
}

fn status<'a>(
    set: &StatefulSet,
    pods: impl Iterator<Item = &'a Arc<TrimmedPod>>,
    names: RevisionNames<'_>,
    min_ready: i32,
    at: Timestamp,
) -> StatefulSetStatus {
    let (mut all, mut ready, mut available, mut current, mut updated) = (0, 0, 0, 0, 0);
    for pod in pods {
        all += 1;
        let healthy = phase(pod) == "Running" && is_ready(pod);
        ready += i32::from(healthy);
        available += i32::from(healthy && is_available(pod, min_ready, at));
        if pod.metadata.deletion_timestamp.is_none() {
            current += i32::from(revision(pod) == names.current);
            updated += i32::from(revision(pod) == names.update);
        }
    }
    let spec = set.spec.optional();
    let wanted = spec.and_then(|s| s.replicas).unwrap_or(1);
    let on_delete =
        spec.and_then(|s| s.update_strategy.as_ref()?.type_.as_deref()) == Some("OnDelete");
    let done = !on_delete && [all, ready, updated] == [wanted; 3];
    let old = set.status.as_ref();
    let some = |n: i32| (n != 0).then_some(n);
    StatefulSetStatus {
        replicas: all,
        ready_replicas: some(ready),
        available_replicas: Some(available),
        current_replicas: some(if done { updated } else { current }),
        updated_replicas: some(updated),
        current_revision: Some(if done { names.update } else { names.current }.to_owned()),
        update_revision: Some(names.update.to_owned()),
        observed_generation: set.metadata.generation,
        collision_count: Some(old.and_then(|s| s.collision_count).unwrap_or(0)),
        conditions: old.and_then(|s| s.conditions.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods, time::at};
    use k8s_openapi::{
        api::apps::v1::{
            RollingUpdateStatefulSetStrategy, StatefulSetSpec, StatefulSetUpdateStrategy,
        },
        apimachinery::pkg::{
            apis::meta::v1::{ObjectMeta, Time},
            util::intstr::IntOrString,
        },
    };

    fn set(replicas: i32, policy: &str, partition: i32) -> StatefulSet {
        StatefulSet {
            metadata: ObjectMeta {
                name: Some("db".into()),
                ..Default::default()
            },
            spec: Some(StatefulSetSpec {
                replicas: Some(replicas),
                pod_management_policy: Some(policy.into()),
                update_strategy: Some(StatefulSetUpdateStrategy {
                    type_: Some("RollingUpdate".into()),
                    rolling_update: Some(RollingUpdateStatefulSetStrategy {
                        partition: Some(partition),
                        max_unavailable: None,
                    }),
                }),
                ..Default::default()
            }),
            status: None,
        }
    }

    fn pod(n: i32, revision: &str, ready: bool) -> Arc<TrimmedPod> {
        let mut p = test_pods::pod(&format!("db-{n}"), "node", ready.then_some(0));
        p.labels_mut().insert(REVISION.into(), revision.into());
        Arc::new(p)
    }

    const NAMES: RevisionNames<'_> = RevisionNames {
        current: "old",
        update: "new",
    };

    fn creates_and_deletes(set: &StatefulSet, pods: &[Arc<TrimmedPod>]) -> (Vec<i32>, Vec<i32>) {
        let p = plan(set, pods, NAMES, at(100));
        let gone = p.delete.iter().map(|p| ordinal(p, "db").unwrap()).collect();
        (p.create.iter().map(|n| n.ordinal).collect(), gone)
    }

    #[test]
    fn pods_are_created_in_order_unless_the_policy_is_parallel() {
        let ordered = set(3, "OrderedReady", 0);
        assert_eq!(creates_and_deletes(&ordered, &[]), (vec![0], vec![]));
        assert_eq!(
            creates_and_deletes(&ordered, &[pod(0, "new", false)]),
            (vec![], vec![])
        );
        assert_eq!(
            creates_and_deletes(&ordered, &[pod(0, "new", true)]),
            (vec![1], vec![])
        );
        assert_eq!(
            creates_and_deletes(&set(3, "Parallel", 0), &[pod(1, "new", false)]),
            (vec![0, 2], vec![])
        );
    }

    #[test]
    fn scale_down_deletes_the_highest_ordinal_first() {
        let all: Vec<_> = (0..4).map(|n| pod(n, "new", true)).collect();
        assert_eq!(
            creates_and_deletes(&set(2, "OrderedReady", 0), &all),
            (vec![], vec![3])
        );
        assert_eq!(
            creates_and_deletes(&set(2, "Parallel", 0), &all),
            (vec![], vec![3, 2])
        );
        let mut ends = (*all[3]).clone();
        ends.metadata.deletion_timestamp = Some(Time(at(1)));
        let waiting = [
            all[0].clone(),
            all[1].clone(),
            all[2].clone(),
            Arc::new(ends),
        ];
        assert_eq!(
            creates_and_deletes(&set(2, "OrderedReady", 0), &waiting),
            (vec![], vec![])
        );
    }

    #[test]
    fn rolling_update_waits_for_each_pod_and_stops_at_the_partition() {
        let old: Vec<_> = (0..3).map(|n| pod(n, "old", true)).collect();
        assert_eq!(
            creates_and_deletes(&set(3, "OrderedReady", 0), &old),
            (vec![], vec![2])
        );
        let one = [old[0].clone(), old[1].clone(), pod(2, "new", true)];
        assert_eq!(
            creates_and_deletes(&set(3, "OrderedReady", 0), &one),
            (vec![], vec![1])
        );
        assert_eq!(
            creates_and_deletes(&set(3, "OrderedReady", 2), &one),
            (vec![], vec![])
        );
        let unready = [old[0].clone(), old[1].clone(), pod(2, "new", false)];
        assert_eq!(
            creates_and_deletes(&set(3, "OrderedReady", 0), &unready),
            (vec![], vec![])
        );
        let missing = plan(&set(3, "OrderedReady", 2), &old[1..], NAMES, at(100));
        assert_eq!(
            missing.create,
            [NewPod {
                ordinal: 0,
                updated: false
            }]
        );
    }

    #[test]
    fn update_revision_becomes_current_when_all_pods_have_it() {
        let all: Vec<_> = (0..2).map(|n| pod(n, "new", true)).collect();
        let s = plan(&set(2, "OrderedReady", 0), &all, NAMES, at(100)).status;
        assert_eq!(
            (s.current_revision.as_deref(), s.current_replicas),
            (Some("new"), Some(2))
        );
    }

    #[test]
    fn parallel_update_replaces_a_broken_outdated_pod_and_waits_for_an_updated_one() {
        let set = set(2, "Parallel", 0);
        let bad_image = [pod(0, "old", true), pod(1, "bad", false)];
        assert_eq!(creates_and_deletes(&set, &bad_image), (vec![], vec![1]));
        let all_broken = [pod(0, "old", false), pod(1, "old", false)];
        assert_eq!(creates_and_deletes(&set, &all_broken), (vec![], vec![1]));
        let starting = [pod(0, "old", true), pod(1, "new", false)];
        assert_eq!(creates_and_deletes(&set, &starting), (vec![], vec![]));
        assert_eq!(creates_and_deletes(&set, &starting[..1]), (vec![1], vec![]));
    }

    #[test]
    fn max_unavailable_limits_only_healthy_pods() {
        let mut set = set(4, "Parallel", 0);
        let strategy = set.spec.as_mut().unwrap().update_strategy.as_mut().unwrap();
        strategy.rolling_update.as_mut().unwrap().max_unavailable = Some(IntOrString::Int(2));
        let pods: Vec<_> = (0..4).map(|n| pod(n, "old", n > 0)).collect();
        assert_eq!(creates_and_deletes(&set, &pods), (vec![], vec![3, 0]));
    }

    #[test]
    fn largest_replica_count_creates_one_burst() {
        assert_eq!(
            creates_and_deletes(&set(i32::MAX, "Parallel", 0), &[])
                .0
                .len(),
            BURST_REPLICAS
        );
    }
}
