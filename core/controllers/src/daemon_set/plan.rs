//! Which pods of a DaemonSet come and go: no clock, no client.

use super::placement::{Wants, target, tolerate, wants};
use crate::{
    pod_facts::{available_at, is_available, is_over, is_ready, node},
    share::{Round, of},
    stateful_set::REVISION,
};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, DaemonSetStatus},
        core::v1::{Node, Pod},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use std::{collections::BTreeMap, sync::Arc};

/// What to do.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The nodes that get a pod.
    pub(crate) create: Vec<String>,
    pub(crate) delete: Vec<Arc<Pod>>,
    /// Pods that are over and are to be replaced, by node.
    pub(crate) over: Vec<(String, Arc<Pod>)>,
    pub(crate) status: DaemonSetStatus,
    /// When the next pod becomes available.
    pub(crate) again: Option<Timestamp>,
}

/// What a rolling update may do.
struct Limits {
    surge: usize,
    unavailable: usize,
}

fn limits(set: &DaemonSet, desired: usize) -> Option<Limits> {
    let strategy = set.spec.as_ref()?.update_strategy.as_ref();
    if strategy.and_then(|s| s.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let rules = strategy.and_then(|s| s.rolling_update.as_ref());
    let whole = i32::try_from(desired).unwrap_or(i32::MAX);
    let part = |p: Option<&IntOrString>, default| {
        let n = p.and_then(|p| of(p, whole, Round::Up)).unwrap_or(default);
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

/// The pods of one node, those that are being deleted apart.
struct Here<'a> {
    name: &'a str,
    wants: Wants,
    new: Vec<&'a Arc<Pod>>,
    old: Vec<&'a Arc<Pod>>,
    ending: usize,
    /// Those of `ending` that are over and not deleted yet.
    over: usize,
}

/// Decides for a set, all nodes and all pods it controls. `hash` is that of the present revision.
pub(crate) fn plan(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    pods: &[Arc<Pod>],
    hash: &str,
    at: Timestamp,
) -> Plan {
    let Some(spec) = &set.spec else {
        return Plan::default();
    };
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let mut template = spec.template.spec.clone().unwrap_or_default();
    tolerate(&mut template);
    let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
    for pod in pods {
        // A pod that is over and deleted runs nothing, even if a finalizer keeps it.
        let gone = is_over(pod) && pod.metadata.deletion_timestamp.is_some();
        if let Some(node) = target(pod).filter(|_| !gone) {
            by_node.entry(node).or_default().push(pod);
        }
    }
    let mut out = Plan {
        again: pods
            .iter()
            .filter_map(|p| available_at(p, min_ready))
            .filter(|t| *t > at)
            .min(),
        ..Default::default()
    };
    let works = |p: &Pod| is_available(p, min_ready, at);
    let is_new = |p: &Pod| p.labels().get(REVISION).is_some_and(|r| r == hash);
    let mut all = vec![];
    for n in nodes {
        let name = n.metadata.name.as_deref().unwrap_or("");
        let mut here = Here {
            name,
            wants: wants(&template, n),
            new: vec![],
            old: vec![],
            ending: 0,
            over: 0,
        };
        let mut own = by_node.remove(name).unwrap_or_default();
        own.sort_by_key(|p| seniority(p));
        for pod in &own {
            if pod.metadata.deletion_timestamp.is_some() {
                here.ending += 1;
            } else if here.wants == Wants::No {
                out.delete.push((*pod).clone());
            } else if is_over(pod) {
                out.over.push((name.to_owned(), (*pod).clone()));
                here.ending += 1;
                here.over += 1;
            } else if is_new(pod) {
                here.new.push(pod);
            } else {
                here.old.push(pod);
            }
        }
        count(
            &mut out.status,
            here.wants,
            own.first().copied(),
            is_new,
            works,
        );
        all.push(here);
    }
    // Pods tied to nodes that are gone, and never bound.
    let lost = by_node.into_values().flatten();
    out.delete.extend(
        lost.filter(|p| node(p).is_none() && p.metadata.deletion_timestamp.is_none())
            .cloned(),
    );

    let desired = usize::try_from(out.status.desired_number_scheduled).unwrap_or(0);
    let limits = limits(set, desired);
    let surges = limits.as_ref().is_some_and(|l| l.surge > 0);
    for here in &mut all {
        // One pod a node; a second one only while it takes over.
        for pods in [&mut here.new, &mut here.old] {
            out.delete.extend(pods.drain(pods.len().min(1)..).cloned());
        }
        let pairs = !here.new.is_empty() && !here.old.is_empty();
        if pairs && !surges {
            let junior = match seniority(here.new[0]) < seniority(here.old[0]) {
                true => &mut here.old,
                false => &mut here.new,
            };
            out.delete.extend(junior.pop().cloned());
        } else if pairs && (!is_ready(here.old[0]) || works(here.new[0])) {
            out.delete.push(here.old[0].clone());
        }
        let empty = here.new.is_empty() && here.old.is_empty();
        if here.wants == Wants::Yes && empty && (here.ending == 0 || surges) {
            out.create.push(here.name.to_owned());
        }
    }
    if out.create.is_empty()
        && out.delete.is_empty()
        && let Some(limits) = limits
    {
        roll(&all, &limits, desired, &mut out, works);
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
fn seniority(pod: &Pod) -> (bool, Option<Timestamp>, String) {
    let created = pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
    (node(pod).is_none(), created, pod.name_any())
}

fn count(
    s: &mut DaemonSetStatus,
    wants: Wants,
    pod: Option<&Arc<Pod>>,
    is_new: impl Fn(&Pod) -> bool,
    works: impl Fn(&Pod) -> bool,
) {
    let add = |n: &mut Option<i32>, one: bool| {
        if one {
            *n = Some(n.unwrap_or(0) + 1);
        }
    };
    if wants != Wants::Yes {
        s.number_misscheduled += i32::from(pod.is_some());
        return;
    }
    s.desired_number_scheduled += 1;
    if let Some(pod) = pod {
        s.current_number_scheduled += 1;
        s.number_ready += i32::from(is_ready(pod));
        add(&mut s.number_available, works(pod));
        add(&mut s.updated_number_scheduled, is_new(pod));
    }
}

/// Replaces old pods: those that do not work at once, others as far as the limits allow.
fn roll(
    all: &[Here<'_>],
    limits: &Limits,
    desired: usize,
    out: &mut Plan,
    works: impl Fn(&Pod) -> bool,
) {
    let wanted = || all.iter().filter(|h| h.wants != Wants::No);
    if limits.surge > 0 {
        let outdated = || wanted().filter(|h| !h.old.is_empty());
        let surging = |h: &&Here<'_>| !h.new.is_empty() || h.over > 0;
        let mut room = limits
            .surge
            .saturating_sub(outdated().filter(surging).count());
        let serving =
            wanted().filter(|h| h.old.first().or(h.new.first()).is_some_and(|p| works(p)));
        let mut spare = serving.count().saturating_sub(desired);
        for here in outdated().filter(|h| !surging(h)) {
            // A node that takes no new pod loses its old one when the others can do without it.
            let replaced = here.wants == Wants::Yes;
            let budget = if replaced { &mut room } else { &mut spare };
            if works(here.old[0]) {
                let Some(left) = budget.checked_sub(1) else {
                    continue;
                };
                *budget = left;
            }
            if replaced {
                out.create.push(here.name.to_owned());
            } else {
                out.delete.push(here.old[0].clone());
            }
        }
        return;
    }
    let broken = wanted().filter(|h| {
        let pod = h.new.first().or(h.old.first());
        pod.map_or(h.ending > 0 || h.wants == Wants::Yes, |p| !works(p))
    });
    let mut room = limits.unavailable.saturating_sub(broken.count());
    for pod in wanted().filter_map(|h| h.old.first()) {
        if !works(pod) {
            out.delete.push((*pod).clone());
        } else if room > 0 {
            room -= 1;
            out.delete.push((*pod).clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_facts::examples, time::at};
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

    fn pod(name: &str, node: usize, revision: &str, ready: bool) -> Arc<Pod> {
        let mut p = examples::pod(name, &format!("n{node}"), ready.then_some(0));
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

    fn does(set: &DaemonSet, n: usize, pods: &[Arc<Pod>]) -> (Vec<String>, Vec<String>) {
        let p = plan(set, &nodes(n), pods, "new", at(100));
        (p.create, p.delete.iter().map(|p| p.name_any()).collect())
    }

    fn names(n: &[&str]) -> Vec<String> {
        n.iter().map(|n| (*n).to_owned()).collect()
    }

    #[test]
    fn each_node_has_one_pod() {
        let pods = [pod("a", 0, "new", true), pod("b", 0, "new", true)];
        assert_eq!(
            does(&set(0, 1), 3, &pods),
            (names(&["n1", "n2"]), names(&["b"]))
        );
    }

    #[test]
    fn an_update_replaces_as_many_as_may_be_missing() {
        let old: Vec<_> = (0..3)
            .map(|n| pod(&n.to_string(), n, "old", true))
            .collect();
        assert_eq!(does(&set(0, 1), 3, &old), (vec![], names(&["0"])));
        assert_eq!(does(&set(0, 2), 3, &old), (vec![], names(&["0", "1"])));
        let waits = [pod("x", 0, "new", false), old[1].clone(), old[2].clone()];
        assert_eq!(does(&set(0, 1), 3, &waits), (vec![], vec![]));
        let broken = [
            pod("x", 0, "new", false),
            pod("y", 1, "old", false),
            old[2].clone(),
        ];
        assert_eq!(does(&set(0, 1), 3, &broken), (vec![], names(&["y"])));
    }

    #[test]
    fn with_a_surge_the_new_pod_comes_first() {
        let old: Vec<_> = (0..2)
            .map(|n| pod(&n.to_string(), n, "old", true))
            .collect();
        assert_eq!(does(&set(1, 0), 2, &old), (names(&["n0"]), vec![]));
        let both = [old[0].clone(), pod("x", 0, "new", false), old[1].clone()];
        assert_eq!(does(&set(1, 0), 2, &both), (vec![], vec![]));
        let ready = [old[0].clone(), pod("x", 0, "new", true), old[1].clone()];
        assert_eq!(does(&set(1, 0), 2, &ready), (vec![], names(&["0"])));
    }

    #[test]
    fn the_status_counts_nodes() {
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

    fn failed(name: &str, node: usize, revision: &str) -> Pod {
        let mut pod = Pod::clone(&pod(name, node, revision, false));
        pod.status.as_mut().unwrap().phase = Some("Failed".into());
        pod
    }

    #[test]
    fn failed_pod_held_by_a_finalizer_is_replaced() {
        let mut held = failed("a", 0, "new");
        held.metadata.deletion_timestamp = Some(crate::time::stamp(at(1)));
        assert_eq!(
            does(&set(0, 1), 1, &[Arc::new(held)]),
            (names(&["n0"]), vec![])
        );
    }

    #[test]
    fn failed_pod_uses_up_only_its_own_share_of_an_update() {
        let pods = [Arc::new(failed("x", 0, "new")), pod("b", 1, "old", true)];
        assert_eq!(does(&set(0, 1), 2, &pods), (vec![], vec![]));
        assert_eq!(does(&set(0, 2), 2, &pods), (vec![], names(&["b"])));
        let pods = [&pods[..], &[pod("a", 0, "old", true)]].concat();
        assert_eq!(does(&set(1, 0), 2, &pods), (vec![], vec![]));
        assert_eq!(does(&set(2, 0), 2, &pods), (names(&["n1"]), vec![]));
    }

    #[test]
    fn older_of_two_pods_stays_without_surge() {
        let pods = [pod("a", 0, "old", true), pod("b", 0, "new", false)];
        assert_eq!(does(&set(0, 1), 1, &pods), (vec![], names(&["b"])));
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
