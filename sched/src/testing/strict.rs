//! The tests that the strict level adds. Each says why a scheduling loop relies on it.

use super::{
    Fixture, Level, TestCase,
    cases::{case, cluster, ensure, node, pod, test_cases},
};
use crate::{Decision, Event, NodeInfo, PodInfo, Rejection, Resources, Scheduler, Snapshot};
use std::{
    slice,
    sync::{Arc, LazyLock},
};

/// Returns the tests that [`verify_strict`](super::verify_strict) runs, which begin with
/// [`test_cases`].
pub fn strict_test_cases() -> &'static [TestCase] {
    static ALL: LazyLock<Vec<TestCase>> = LazyLock::new(|| [test_cases(), STRICT].concat());
    &ALL
}

const STRICT: &[TestCase] = &[
    case(
        "memory and the number of pods limit a node",
        Level::Basic,
        memory_and_pod_count,
    ),
    case(
        "decisions follow changes of the snapshot",
        Level::Basic,
        follows_snapshot,
    ),
    case(
        "a pod can be reserved before its node is known",
        Level::Basic,
        reserves_on_unknown_node,
    ),
    case(
        "a rejection names its plugin and has a message",
        Level::Basic,
        rejection_has_reason,
    ),
    case(
        "a smaller request requeues the pod",
        Level::Basic,
        smaller_request_requeues,
    ),
    case(
        "victims have a lower priority and make room",
        Level::Basic,
        victims_make_room,
    ),
    case(
        "a gang's nodes are in the order of its pods",
        Level::Groups,
        gang_keeps_order,
    ),
];

/// No loop checks that a pod fits the node that was chosen.
fn memory_and_pod_count(fixture: Fixture<'_>) -> Result<(), String> {
    for room in [
        Resources::new(8_000, 1 << 20),
        Resources::new(8_000, 8 << 30).with_pods(1),
    ] {
        let mut scheduler = fixture();
        let mut cluster = Snapshot::default();
        let n0 = cluster.set_node(NodeInfo::new("n0").with_allocatable(room));
        scheduler.reserve(&pod("a", 1), n0, &mut cluster);
        expect_wait(&mut *scheduler, &pod("b", 1), &cluster)?;
    }
    Ok(())
}

/// Nodes change, and other schedulers bind pods, without a call of this one.
fn follows_snapshot(fixture: Fixture<'_>) -> Result<(), String> {
    let mut scheduler = fixture();
    let mut cluster = cluster(&[1]);
    let pending = pod("pending", 2);
    expect_wait(&mut *scheduler, &pending, &cluster)?;

    for name in ["n0", "n1"] {
        let id = cluster.set_node(node(name, 2));
        let got = scheduler.schedule(slice::from_ref(&pending), &cluster);
        ensure(got == Decision::Bind(id), || {
            format!("expected Bind to {name}, which has room now, got {got:?}")
        })?;
        cluster.place(&pod(name, 2), id);
        expect_wait(&mut *scheduler, &pending, &cluster)?;
    }
    Ok(())
}

/// A new leader can see a bound pod before its node, and releases it after the node has gone.
fn reserves_on_unknown_node(fixture: Fixture<'_>) -> Result<(), String> {
    let mut scheduler = fixture();
    let mut cluster = Snapshot::default();
    let bound = pod("bound", 2);
    let n0 = cluster.slot("n0");
    scheduler.reserve(&bound, n0, &mut cluster);
    expect_wait(&mut *scheduler, &PodInfo::new("empty").into(), &cluster)?;

    cluster.set_node(node("n0", 2));
    expect_wait(&mut *scheduler, &pod("p", 1), &cluster)?;

    cluster.remove_node("n0");
    scheduler.release(&bound.uid, n0, &mut cluster);
    let n0 = cluster.set_node(node("n0", 2));
    ensure(cluster.pods(n0).is_empty(), || {
        "the released pod is still on its node".into()
    })
}

/// The queue takes a rejection without a plugin for an error, and the message goes into a status.
fn rejection_has_reason(fixture: Fixture<'_>) -> Result<(), String> {
    let mut scheduler = fixture();
    let cluster = cluster(&[1, 1]);
    let pending = pod("pending", 2);
    let why = expect_wait(&mut *scheduler, &pending, &cluster)?;
    ensure(why.plugins().next().is_some() && why.nodes() == 2, || {
        format!("expected a plugin's reason for two nodes, got {why:?}")
    })?;

    let message = scheduler.describe(&pending, &why, &cluster);
    ensure(!message.is_empty(), || "the description is empty".into())
}

/// Without the hint, the pod waits for five minutes.
fn smaller_request_requeues(fixture: Fixture<'_>) -> Result<(), String> {
    let mut scheduler = fixture();
    let mut cluster = Snapshot::default();
    let n0 = cluster.set_node(node("n0", 3));
    scheduler.reserve(&pod("bound", 2), n0, &mut cluster);
    let pending = pod("pending", 2);
    let why = expect_wait(&mut *scheduler, &pending, &cluster)?;

    let resized = Event::PodResized {
        old: pod("bound", 2),
        new: pod("bound", 1),
    };
    let changed = Event::Changed {
        old: pending.clone(),
    };
    for (pod, event) in [(pending, resized), (pod("pending", 1), changed)] {
        ensure(scheduler.may_help(&pod, &why, &event), || {
            format!("may_help returned false, but the pod fits after {event:?}")
        })?;
    }
    Ok(())
}

/// The loops stop the victims, and the orchestrator binds the pod in the same transaction. A
/// scheduler need not preempt.
fn victims_make_room(fixture: Fixture<'_>) -> Result<(), String> {
    let ranked = |name, cores, priority| PodInfo::clone(&pod(name, cores)).with_priority(priority);
    let mut scheduler = fixture();
    let mut cluster = Snapshot::default();
    let n0 = cluster.set_node(node("n0", 1));
    let n1 = cluster.set_node(node("n1", 3));
    for (name, priority, node) in [("a", 0, n0), ("b", 5, n1), ("c", 0, n1), ("d", 0, n1)] {
        scheduler.reserve(&ranked(name, 1, priority).into(), node, &mut cluster);
    }

    let urgent = ranked("urgent", 2, 5);
    let patient = urgent.clone().with_never_preempt(true);
    expect_wait(&mut *scheduler, &patient.into(), &cluster)?;

    let got = scheduler.schedule(&[urgent.into()], &cluster);
    let is_valid = match &got {
        Decision::Preempt { node, victims, .. } => {
            let is_victim = |name| victims.contains(&pod(name, 1).uid);
            *node == n1 && victims.len() == 2 && is_victim("c") && is_victim("d")
        }
        other => matches!(other, Decision::Wait(_)),
    };
    ensure(is_valid, || {
        format!("expected Wait, or Preempt of c and d on n1, got {got:?}")
    })
}

/// Each pod is bound to the node at its index.
fn gang_keeps_order(fixture: Fixture<'_>) -> Result<(), String> {
    let mut cluster = Snapshot::default();
    let small = cluster.set_node(node("n0", 1));
    let large = cluster.set_node(node("n1", 4));
    let got = fixture().schedule(&[pod("large", 4), pod("small", 1)], &cluster);
    ensure(got == Decision::Group(vec![large, small]), || {
        format!("expected Group of n1 and n0, got {got:?}")
    })
}

fn expect_wait(
    scheduler: &mut dyn Scheduler,
    pod: &Arc<PodInfo>,
    cluster: &Snapshot,
) -> Result<Rejection, String> {
    match scheduler.schedule(slice::from_ref(pod), cluster) {
        Decision::Wait(why) => Ok(why),
        other => Err(format!(
            "expected Wait because no node has room for {}, got {other:?}",
            pod.name
        )),
    }
}
