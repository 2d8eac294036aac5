//! The pods that a DaemonSet reconcile creates and deletes, computed by pure functions.
//!
//! Sources: `pkg/controller/daemon/daemon_controller.go` and `pkg/controller/daemon/update.go`.

use super::placement::{Eligibility, add_daemon_tolerations, eligibility, target_node};
use crate::{
    int_or_percent::{Round, scaled_value},
    pod_control::condemn,
    pod_status::{available_at, is_available, is_ready, is_terminal, node},
    progress::Progress,
    stateful_set::REVISION,
};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, DaemonSetStatus},
        core::v1::Node,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use luthier_kube::{TrimmedPod, VersionedField};
use std::{collections::BTreeMap, sync::Arc};

const OUTDATED: &str = "it has an old template";

/// The actions of one reconcile.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The nodes on which to create a pod.
    pub(crate) create: Vec<String>,
    pub(crate) delete: Vec<Arc<TrimmedPod>>,
    /// Succeeded or failed pods to replace, each with its node's name.
    pub(crate) terminal: Vec<(String, Arc<TrimmedPod>)>,
    pub(crate) status: DaemonSetStatus,
    /// The time at which the next pod becomes available.
    pub(crate) requeue_at: Option<Timestamp>,
}

impl Plan {
    /// Returns whether the plan changes neither a pod nor the status.
    pub(crate) fn is_idle(&self, set: &DaemonSet) -> bool {
        self.create.is_empty()
            && self.delete.is_empty()
            && self.terminal.is_empty()
            && set.status.as_ref() == Some(&self.status)
    }
}

/// Returns whether `new` must replace the stored status at once.
pub(crate) fn is_urgent(set: &DaemonSet, new: &DaemonSetStatus) -> bool {
    let progress = |status: &DaemonSetStatus| Progress {
        observed_generation: status.observed_generation,
        desired: status.desired_number_scheduled,
        replicas: status.current_number_scheduled,
        updated: status.updated_number_scheduled.unwrap_or(0),
        ready: status.number_ready,
        available: status.number_available.unwrap_or(0),
        leaving: status.number_misscheduled,
    };
    let old = set.status.as_ref();
    old.is_none_or(|old| progress(new).is_urgent_after(&progress(old)))
}

/// The `maxSurge` and `maxUnavailable` of a rolling update, in pods.
struct Limits {
    surge: usize,
    unavailable: usize,
}

fn limits(set: &DaemonSet, desired: usize) -> Option<Limits> {
    let strategy = set.spec.optional()?.update_strategy.as_ref();
    if strategy.and_then(|s| s.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let rules = strategy.and_then(|s| s.rolling_update.as_ref());
    let whole = i32::try_from(desired).unwrap_or(i32::MAX);
    let part = |p: Option<&IntOrString>, default| {
        let n = p
            .and_then(|p| scaled_value(p, whole, Round::Up))
            .unwrap_or(default);
        usize::try_from(n).unwrap_or(0)
    };
    let surge = part(rules.and_then(|r| r.max_surge.as_ref()), 0);
    let unavailable = part(
        rules.and_then(|r| r.max_unavailable.as_ref()),
        i32::from(surge == 0),
    );
    let unavailable = unavailable.max(usize::from(surge == 0));
    Some(Limits { surge, unavailable })
}

/// The pods of one node. Terminating and terminal pods are only counted, in `terminating`.
struct NodePods<'a> {
    name: &'a str,
    eligibility: Eligibility,
    new: Vec<&'a Arc<TrimmedPod>>,
    old: Vec<&'a Arc<TrimmedPod>>,
    terminating: usize,
    /// The number of pods in `terminating` that are terminal and not yet deleted.
    terminal: usize,
}

/// Computes the plan for a set from the pods that it controls, and at least the nodes that are
/// eligible or have one of them. `hash` identifies the revision of the current template.
pub(crate) fn plan(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    pods: &[Arc<TrimmedPod>],
    hash: &str,
    at: Timestamp,
) -> Plan {
    let Some(spec) = set.spec.optional() else {
        return Plan::default();
    };
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let mut template = spec.template.spec.clone().unwrap_or_default();
    add_daemon_tolerations(&mut template);
    let mut by_node: BTreeMap<&str, Vec<&Arc<TrimmedPod>>> = BTreeMap::new();
    for pod in pods {
        // A terminal pod that is being deleted runs nothing, even if a finalizer keeps it.
        let gone = is_terminal(pod) && pod.metadata.deletion_timestamp.is_some();
        if let Some(node) = target_node(pod).filter(|_| !gone) {
            by_node.entry(node).or_default().push(pod);
        }
    }
    let mut out = Plan {
        requeue_at: pods
            .iter()
            .filter_map(|p| available_at(p, min_ready))
            .filter(|t| *t > at)
            .min(),
        ..Default::default()
    };
    let available = |p: &TrimmedPod| is_available(p, min_ready, at);
    let is_new = |p: &TrimmedPod| p.labels().get(REVISION).is_some_and(|r| r == hash);
    let mut all = vec![];
    for n in nodes {
        let name = n.metadata.name.as_deref().unwrap_or("");
        let mut on_node = NodePods {
            name,
            eligibility: eligibility(&template, n),
            new: vec![],
            old: vec![],
            terminating: 0,
            terminal: 0,
        };
        let mut node_pods = by_node.remove(name).unwrap_or_default();
        node_pods.sort_by_key(|p| keep_order(p));
        for pod in &node_pods {
            if pod.metadata.deletion_timestamp.is_some() {
                on_node.terminating += 1;
            } else if on_node.eligibility == Eligibility::Ineligible {
                out.delete.push(condemn(pod, "its node is not eligible"));
            } else if is_terminal(pod) {
                out.terminal.push((name.to_owned(), (*pod).clone()));
                on_node.terminating += 1;
                on_node.terminal += 1;
            } else if is_new(pod) {
                on_node.new.push(pod);
            } else {
                on_node.old.push(pod);
            }
        }
        count(
            &mut out.status,
            on_node.eligibility,
            node_pods.first().copied(),
            is_new,
            available,
        );
        all.push(on_node);
    }
    // Delete unbound pods that are pinned to nodes that no longer exist.
    let unplaced = by_node.into_values().flatten();
    out.delete.extend(
        unplaced
            .filter(|p| node(p).is_none() && p.metadata.deletion_timestamp.is_none())
            .map(|p| condemn(p, "its node is gone")),
    );

    let desired = usize::try_from(out.status.desired_number_scheduled).unwrap_or(0);
    let limits = limits(set, desired);
    let surges = limits.as_ref().is_some_and(|l| l.surge > 0);
    for on_node in &mut all {
        // Keep one pod per node, or two during a surge.
        for pods in [&mut on_node.new, &mut on_node.old] {
            out.delete.extend(
                pods.drain(pods.len().min(1)..)
                    .map(|p| condemn(p, "its node has another")),
            );
        }
        let has_both = !on_node.new.is_empty() && !on_node.old.is_empty();
        if has_both && !surges {
            let redundant = if keep_order(on_node.new[0]) < keep_order(on_node.old[0]) {
                &mut on_node.old
            } else {
                &mut on_node.new
            };
            out.delete
                .extend(redundant.pop().map(|p| condemn(p, "its node has another")));
        } else if has_both && (!is_ready(on_node.old[0]) || available(on_node.new[0])) {
            out.delete
                .push(condemn(on_node.old[0], "a surge pod replaces it"));
        }
        let empty = on_node.new.is_empty() && on_node.old.is_empty();
        if on_node.eligibility == Eligibility::Eligible
            && empty
            && (on_node.terminating == 0 || surges)
        {
            out.create.push(on_node.name.to_owned());
        }
    }
    if out.create.is_empty()
        && out.delete.is_empty()
        && let Some(limits) = limits
    {
        rolling_update(&all, &limits, desired, &mut out, available);
    }
    let old = set.status.as_ref();
    let s = &mut out.status;
    s.number_unavailable =
        Some(s.desired_number_scheduled - s.number_available.unwrap_or(0)).filter(|n| *n != 0);
    s.observed_generation = set.metadata.generation;
    s.collision_count = old.and_then(|o| o.collision_count);
    s.conditions = old.and_then(|o| o.conditions.clone());
    out
}

/// Orders the pods of one node: bound before unbound, then the older first.
fn keep_order(pod: &TrimmedPod) -> (bool, Option<Timestamp>, String) {
    let created = pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
    (node(pod).is_none(), created, pod.name_any())
}

fn count(
    s: &mut DaemonSetStatus,
    eligibility: Eligibility,
    pod: Option<&Arc<TrimmedPod>>,
    is_new: impl Fn(&TrimmedPod) -> bool,
    available: impl Fn(&TrimmedPod) -> bool,
) {
    let add = |n: &mut Option<i32>, one: bool| {
        if one {
            *n = Some(n.unwrap_or(0) + 1);
        }
    };
    if eligibility != Eligibility::Eligible {
        s.number_misscheduled += i32::from(pod.is_some());
        return;
    }
    s.desired_number_scheduled += 1;
    if let Some(pod) = pod {
        s.current_number_scheduled += 1;
        s.number_ready += i32::from(is_ready(pod));
        add(&mut s.number_available, available(pod));
        add(&mut s.updated_number_scheduled, is_new(pod));
    }
}

/// Replaces old pods: unavailable ones at once, the others as far as the limits allow.
fn rolling_update(
    all: &[NodePods<'_>],
    limits: &Limits,
    desired: usize,
    out: &mut Plan,
    available: impl Fn(&TrimmedPod) -> bool,
) {
    let wanted = || {
        all.iter()
            .filter(|h| h.eligibility != Eligibility::Ineligible)
    };
    if limits.surge > 0 {
        let outdated = || wanted().filter(|h| !h.old.is_empty());
        let surging = |h: &&NodePods<'_>| !h.new.is_empty() || h.terminal > 0;
        let mut allowance = limits
            .surge
            .saturating_sub(outdated().filter(surging).count());
        let serving = wanted().filter(|h| {
            h.old
                .first()
                .or(h.new.first())
                .is_some_and(|p| available(p))
        });
        let mut spare = serving.count().saturating_sub(desired);
        for on_node in outdated().filter(|h| !surging(h)) {
            // On a node that accepts no new pod, delete the old one once enough other pods are
            // available.
            let replaced = on_node.eligibility == Eligibility::Eligible;
            let budget = if replaced { &mut allowance } else { &mut spare };
            if available(on_node.old[0]) {
                let Some(left) = budget.checked_sub(1) else {
                    continue;
                };
                *budget = left;
            }
            if replaced {
                out.create.push(on_node.name.to_owned());
            } else {
                out.delete.push(condemn(on_node.old[0], OUTDATED));
            }
        }
        return;
    }
    let unavailable_nodes = wanted().filter(|h| {
        let pod = h.new.first().or(h.old.first());
        pod.map_or(
            h.terminating > 0 || h.eligibility == Eligibility::Eligible,
            |p| !available(p),
        )
    });
    let mut allowance = limits.unavailable.saturating_sub(unavailable_nodes.count());
    for pod in wanted().filter_map(|h| h.old.first()) {
        if !available(pod) {
            out.delete.push(condemn(pod, OUTDATED));
        } else if allowance > 0 {
            allowance -= 1;
            out.delete.push(condemn(pod, OUTDATED));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods, time::at};
    use k8s_openapi::api::apps::v1::{
        DaemonSetSpec, DaemonSetUpdateStrategy, RollingUpdateDaemonSet,
    };

    fn nodes(n: usize) -> Vec<Arc<Node>> {
        let node = |i: usize| {
            let mut n = Node::default();
            n.metadata.name = Some(format!("n{i}"));
            Arc::new(n)
        };
        (0..n).map(node).collect()
    }

    fn pod(name: &str, node: usize, revision: &str, ready: bool) -> Arc<TrimmedPod> {
        let mut p = test_pods::pod(name, &format!("n{node}"), ready.then_some(0));
        p.labels_mut().insert(REVISION.into(), revision.into());
        Arc::new(p)
    }

    fn set(surge: i32, unavailable: i32) -> DaemonSet {
        DaemonSet {
            spec: Some(DaemonSetSpec {
                update_strategy: Some(DaemonSetUpdateStrategy {
                    type_: Some("RollingUpdate".into()),
                    rolling_update: Some(RollingUpdateDaemonSet {
                        max_surge: Some(IntOrString::Int(surge)),
                        max_unavailable: Some(IntOrString::Int(unavailable)),
                    }),
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn creates_and_deletes(
        set: &DaemonSet,
        n: usize,
        pods: &[Arc<TrimmedPod>],
    ) -> (Vec<String>, Vec<String>) {
        let p = plan(set, &nodes(n), pods, "new", at(100));
        (p.create, p.delete.iter().map(|p| p.name_any()).collect())
    }

    fn names(n: &[&str]) -> Vec<String> {
        n.iter().map(|n| (*n).to_owned()).collect()
    }

    #[test]
    fn missing_pods_are_created_and_duplicates_deleted() {
        let pods = [pod("a", 0, "new", true), pod("b", 0, "new", true)];
        assert_eq!(
            creates_and_deletes(&set(0, 1), 3, &pods),
            (names(&["n1", "n2"]), names(&["b"]))
        );
    }

    #[test]
    fn rolling_update_respects_max_unavailable() {
        let old: Vec<_> = (0..3)
            .map(|n| pod(&n.to_string(), n, "old", true))
            .collect();
        assert_eq!(
            creates_and_deletes(&set(0, 1), 3, &old),
            (vec![], names(&["0"]))
        );
        assert_eq!(
            creates_and_deletes(&set(0, 2), 3, &old),
            (vec![], names(&["0", "1"]))
        );
        let waiting = [pod("x", 0, "new", false), old[1].clone(), old[2].clone()];
        assert_eq!(
            creates_and_deletes(&set(0, 1), 3, &waiting),
            (vec![], vec![])
        );
        let unavailable_nodes = [
            pod("x", 0, "new", false),
            pod("y", 1, "old", false),
            old[2].clone(),
        ];
        assert_eq!(
            creates_and_deletes(&set(0, 1), 3, &unavailable_nodes),
            (vec![], names(&["y"]))
        );
    }

    #[test]
    fn surge_deletes_the_old_pod_after_the_new_one_is_ready() {
        let old: Vec<_> = (0..2)
            .map(|n| pod(&n.to_string(), n, "old", true))
            .collect();
        assert_eq!(
            creates_and_deletes(&set(1, 0), 2, &old),
            (names(&["n0"]), vec![])
        );
        let both = [old[0].clone(), pod("x", 0, "new", false), old[1].clone()];
        assert_eq!(creates_and_deletes(&set(1, 0), 2, &both), (vec![], vec![]));
        let ready = [old[0].clone(), pod("x", 0, "new", true), old[1].clone()];
        assert_eq!(
            creates_and_deletes(&set(1, 0), 2, &ready),
            (vec![], names(&["0"]))
        );
    }

    #[test]
    fn status_counts_scheduled_ready_and_updated_nodes() {
        let pods = [pod("a", 0, "new", true), pod("b", 1, "old", false)];
        let s = plan(&set(0, 1), &nodes(3), &pods, "new", at(100)).status;
        assert_eq!(
            (
                s.desired_number_scheduled,
                s.current_number_scheduled,
                s.number_ready
            ),
            (3, 2, 1)
        );
        assert_eq!(
            (
                s.updated_number_scheduled,
                s.number_available,
                s.number_unavailable
            ),
            (Some(1), Some(1), Some(2))
        );
    }

    fn failed(name: &str, node: usize, revision: &str) -> TrimmedPod {
        let mut pod = TrimmedPod::clone(&pod(name, node, revision, false));
        pod.status.as_mut().unwrap().phase = Some("Failed".into());
        pod
    }

    #[test]
    fn failed_pod_held_by_a_finalizer_is_replaced() {
        let mut held = failed("a", 0, "new");
        held.metadata.deletion_timestamp = Some(crate::time::api_time(at(1)));
        assert_eq!(
            creates_and_deletes(&set(0, 1), 1, &[Arc::new(held)]),
            (names(&["n0"]), vec![])
        );
    }

    #[test]
    fn failed_pod_uses_up_only_its_own_share_of_an_update() {
        let pods = [Arc::new(failed("x", 0, "new")), pod("b", 1, "old", true)];
        assert_eq!(creates_and_deletes(&set(0, 1), 2, &pods), (vec![], vec![]));
        assert_eq!(
            creates_and_deletes(&set(0, 2), 2, &pods),
            (vec![], names(&["b"]))
        );
        let pods = [&pods[..], &[pod("a", 0, "old", true)]].concat();
        assert_eq!(creates_and_deletes(&set(1, 0), 2, &pods), (vec![], vec![]));
        assert_eq!(
            creates_and_deletes(&set(2, 0), 2, &pods),
            (names(&["n1"]), vec![])
        );
    }

    #[test]
    fn older_of_two_pods_stays_without_surge() {
        let pods = [pod("a", 0, "old", true), pod("b", 0, "new", false)];
        assert_eq!(
            creates_and_deletes(&set(0, 1), 1, &pods),
            (vec![], names(&["b"]))
        );
    }

    #[test]
    fn surge_removes_the_old_pod_of_a_node_that_takes_no_new_one() {
        let mut nodes = nodes(2);
        let taint = serde_json::json!({ "taints": [{ "key": "a", "effect": "NoSchedule" }] });
        Arc::make_mut(&mut nodes[1]).spec = serde_json::from_value(taint).unwrap();
        let pods = [pod("a", 0, "new", true), pod("b", 1, "old", true)];
        let plan = plan(&set(1, 0), &nodes, &pods, "new", at(100));
        assert_eq!((plan.create, plan.delete), (vec![], vec![pods[1].clone()]));
    }
}
