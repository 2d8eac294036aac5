//! The test cases of the contract.

use super::{Fixture, Level, TestCase};
use crate::{Decision, Event, NodeInfo, PodInfo, Resources, Snapshot, Verdict};
use std::sync::Arc;

pub(super) const fn case(
    name: &'static str,
    level: Level,
    check: fn(Fixture<'_>) -> Result<(), String>,
) -> TestCase {
    TestCase { name, level, check }
}

/// Returns the tests that [`verify`](super::verify) runs.
pub fn test_cases() -> &'static [TestCase] {
    const {
        &[
            case(
                "a pod is bound to a node with enough capacity",
                Level::Basic,
                pod_is_bound_to_node_with_capacity,
            ),
            case(
                "a pod that fits nowhere waits",
                Level::Basic,
                pod_that_fits_nowhere_waits,
            ),
            case(
                "a removed node gets no pod",
                Level::Basic,
                removed_node_gets_no_pod,
            ),
            case(
                "reserved capacity is not assigned twice",
                Level::Basic,
                reserved_capacity_is_not_reused,
            ),
            case(
                "released capacity is assigned again",
                Level::Basic,
                released_capacity_is_reused,
            ),
            case(
                "equal calls return equal decisions",
                Level::Basic,
                decisions_are_deterministic,
            ),
            case(
                "a dry run on a fork changes no decision",
                Level::Basic,
                dry_run_on_fork_changes_no_decision,
            ),
            case(
                "an event that frees capacity requeues the pod",
                Level::Basic,
                helpful_event_requeues_pod,
            ),
            case(
                "explanations agree with decisions",
                Level::Basic,
                explanation_matches_decision,
            ),
            case(
                "a gang is scheduled entirely or not at all",
                Level::Groups,
                gang_is_all_or_nothing,
            ),
        ]
    }
}

const MILLICORES_PER_CORE: i64 = 1_000;

pub(super) fn node(name: &str, cores: i64) -> NodeInfo {
    NodeInfo::new(name).with_allocatable(Resources::new(cores * MILLICORES_PER_CORE, cores << 30))
}

pub(super) fn cluster(cores: &[i64]) -> Snapshot {
    let mut cluster = Snapshot::default();
    for (i, c) in cores.iter().enumerate() {
        cluster.set_node(node(&format!("n{i}"), *c));
    }
    cluster
}

pub(super) fn pod(name: &str, cores: i64) -> Arc<PodInfo> {
    Arc::new(PodInfo::new(name).with_requests(Resources::new(cores * MILLICORES_PER_CORE, 1 << 20)))
}

pub(super) fn ensure(holds: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message()) }
}

fn pod_is_bound_to_node_with_capacity(fixture: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[1, 1, 8, 1]);
    let got = fixture().schedule(&[pod("p", 4)], &cluster);
    let want = cluster.node("n2").map(Decision::Bind);
    ensure(Some(&got) == want.as_ref(), || {
        format!("expected Bind to n2, the only node with enough capacity, got {got:?}")
    })
}

fn pod_that_fits_nowhere_waits(fixture: Fixture<'_>) -> Result<(), String> {
    for cluster in [cluster(&[1, 2]), Snapshot::default()] {
        let got = fixture().schedule(&[pod("p", 4)], &cluster);
        ensure(matches!(got, Decision::Wait(_)), || {
            format!("expected Wait because no node has 4 cores, got {got:?}")
        })?;
    }
    Ok(())
}

fn removed_node_gets_no_pod(fixture: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[8, 1]);
    let mut scheduler = fixture();
    scheduler.schedule(&[pod("a", 1)], &cluster);
    cluster.remove_node("n0");
    let got = scheduler.schedule(&[pod("b", 4)], &cluster);
    ensure(matches!(got, Decision::Wait(_)), || {
        format!("expected Wait because n0 was removed, got {got:?}")
    })
}

fn reserved_capacity_is_not_reused(fixture: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[2, 2]);
    let mut scheduler = fixture();
    for i in 0..4 {
        let pod = pod(&format!("p{i}"), 1);
        match scheduler.schedule(std::slice::from_ref(&pod), &cluster) {
            Decision::Bind(node) => scheduler.reserve(&pod, node, &mut cluster),
            other => return Err(format!("four pods fit, but pod {i} got {other:?}")),
        }
    }
    let used = &cluster.cpu().requested;
    ensure(used[..] == [2 * MILLICORES_PER_CORE; 2], || {
        format!("nodes of two cores were given {used:?}")
    })?;
    let got = scheduler.schedule(&[pod("p4", 1)], &cluster);
    ensure(matches!(got, Decision::Wait(_)), || {
        format!("expected Wait because all capacity is reserved, got {got:?}")
    })
}

fn released_capacity_is_reused(fixture: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[1]);
    let mut scheduler = fixture();
    let (a, b) = (pod("a", 1), pod("b", 1));
    let n0 = cluster
        .node("n0")
        .ok_or("node n0 is missing from the snapshot")?;
    scheduler.reserve(&a, n0, &mut cluster);
    scheduler.release(&a.uid, n0, &mut cluster);
    let got = scheduler.schedule(&[b], &cluster);
    ensure(got == Decision::Bind(n0), || {
        format!("expected Bind to n0 after the release, got {got:?}")
    })
}

fn decisions_are_deterministic(fixture: Fixture<'_>) -> Result<(), String> {
    let history = || {
        let mut cluster = cluster(&[4, 4, 4, 4]);
        let mut scheduler = fixture();
        let mut decisions = vec![];
        for i in 0..12 {
            let pod = pod(&format!("p{i}"), 1);
            let decision = scheduler.schedule(std::slice::from_ref(&pod), &cluster);
            if let Decision::Bind(node) = decision {
                scheduler.reserve(&pod, node, &mut cluster);
            }
            decisions.push(decision);
        }
        decisions
    };
    let (first, second) = (history(), history());
    ensure(first == second, || {
        format!("decisions differ between two runs: {first:?}, then {second:?}")
    })
}

fn dry_run_on_fork_changes_no_decision(fixture: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[4, 4]);
    let mut without_dry_run = fixture();
    let mut with_dry_run = fixture();
    let full = pod("full", 4);
    let mut fork = cluster.fork();
    for node in cluster.nodes().iter() {
        with_dry_run.reserve(&full, node, &mut fork);
    }
    let got = with_dry_run.schedule(&[pod("x", 1)], &fork);
    ensure(matches!(got, Decision::Wait(_)), || {
        format!("expected Wait because the fork is full, got {got:?}")
    })?;
    let (want, got) = (
        without_dry_run.schedule(&[pod("p", 1)], &cluster),
        with_dry_run.schedule(&[pod("p", 1)], &cluster),
    );
    ensure(want == got, || {
        format!("{want:?} without the dry run, {got:?} after it")
    })
}

fn helpful_event_requeues_pod(fixture: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[2]);
    let mut scheduler = fixture();
    let (running, pending) = (pod("tenant", 2), pod("guest", 2));
    let n0 = cluster
        .node("n0")
        .ok_or("node n0 is missing from the snapshot")?;
    scheduler.reserve(&running, n0, &mut cluster);
    let Decision::Wait(why) = scheduler.schedule(std::slice::from_ref(&pending), &cluster) else {
        return Err("expected Wait because n0 is full".into());
    };
    for event in [
        Event::PodRemoved(running),
        Event::NodeAdded(Arc::new(node("n1", 8))),
        Event::NodeChanged {
            old: Arc::new(node("n0", 2)),
            new: Arc::new(node("n0", 8)),
        },
    ] {
        let helps = scheduler.may_help(&pending, &why, &event);
        ensure(helps, || {
            format!("may_help returned false, but the pod fits after {event:?}")
        })?;
    }
    Ok(())
}

fn explanation_matches_decision(fixture: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[1, 8, 2]);
    let mut scheduler = fixture();
    let pod = pod("p", 4);
    let explanation = scheduler.explain(&pod, &cluster);
    let fits: Vec<_> = explanation
        .nodes
        .iter()
        .filter(|(_, v)| matches!(v, Verdict::Fits(_)))
        .map(|(n, _)| Decision::Bind(*n))
        .collect();
    let got = scheduler.schedule(&[pod], &cluster);
    ensure(explanation.nodes.len() == 3, || {
        format!("expected verdicts for three nodes, got {explanation:?}")
    })?;
    ensure(fits == [got.clone()], || {
        format!("the decision {got:?} does not match {explanation:?}")
    })
}

fn gang_is_all_or_nothing(fixture: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[2, 2]);
    let group = |n: i32| (0..n).map(|i| pod(&format!("g{i}"), 1)).collect::<Vec<_>>();
    match fixture().schedule(&group(4), &cluster) {
        Decision::Group(placements) => {
            for node in cluster.nodes().iter() {
                let count = placements.iter().filter(|n| **n == node).count();
                ensure(count == 2, || {
                    format!("expected two pods on each node, got {placements:?}")
                })?;
            }
        }
        other => {
            return Err(format!(
                "expected Group because four pods fit, got {other:?}"
            ));
        }
    }
    let got = fixture().schedule(&group(5), &cluster);
    ensure(matches!(got, Decision::Wait(_)), || {
        format!("expected Wait because five pods do not fit, got {got:?}")
    })
}
