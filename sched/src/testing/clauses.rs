use super::{Fixture, Level, TestCase};
use crate::{Decision, Event, NodeInfo, PodInfo, Resources, Snapshot, Verdict};
use std::sync::Arc;

/// Everything that must hold.
pub fn test_cases() -> &'static [TestCase] {
    const fn clause(
        name: &'static str,
        level: Level,
        check: fn(Fixture<'_>) -> Result<(), String>,
    ) -> TestCase {
        TestCase { name, level, check }
    }
    const {
        &[
            clause("a pod goes where there is room", Level::Basic, room),
            clause("a pod that fits nowhere waits", Level::Basic, waits),
            clause("a node that is gone gets no pod", Level::Basic, gone),
            clause("reserved room is not given twice", Level::Basic, reserved),
            clause("released room is given again", Level::Basic, released),
            clause("equal calls get equal answers", Level::Basic, repeats),
            clause("a trial on a fork changes no answer", Level::Basic, forks),
            clause("an event that makes room may help", Level::Basic, events),
            clause("explanations agree with decisions", Level::Basic, explains),
            clause(
                "a group is placed whole or not at all",
                Level::Groups,
                groups,
            ),
        ]
    }
}

const CORE: i64 = 1_000;

fn node(name: &str, cores: i64) -> NodeInfo {
    NodeInfo::new(name).with_allocatable(Resources::new(cores * CORE, cores << 30))
}

fn cluster(cores: &[i64]) -> Snapshot {
    let mut cluster = Snapshot::default();
    for (i, c) in cores.iter().enumerate() {
        cluster.set_node(node(&format!("n{i}"), *c));
    }
    cluster
}

fn pod(name: &str, cores: i64) -> Arc<PodInfo> {
    Arc::new(PodInfo::new(name).with_requests(Resources::new(cores * CORE, 1 << 20)))
}

fn must(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}

fn room(make: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[1, 1, 8, 1]);
    let got = make().schedule(&[pod("p", 4)], &cluster);
    let want = cluster.node("n2").map(Decision::Bind);
    must(Some(&got) == want.as_ref(), || {
        format!("only n2 has room, got {got:?}")
    })
}

fn waits(make: Fixture<'_>) -> Result<(), String> {
    for cluster in [cluster(&[1, 2]), Snapshot::default()] {
        let got = make().schedule(&[pod("p", 4)], &cluster);
        must(matches!(got, Decision::Wait(_)), || format!("got {got:?}"))?;
    }
    Ok(())
}

fn gone(make: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[8, 1]);
    let mut scheduler = make();
    scheduler.schedule(&[pod("a", 1)], &cluster);
    cluster.remove_node("n0");
    let got = scheduler.schedule(&[pod("b", 4)], &cluster);
    must(matches!(got, Decision::Wait(_)), || {
        format!("n0 is gone, got {got:?}")
    })
}

fn reserved(make: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[2, 2]);
    let mut scheduler = make();
    for i in 0..4 {
        let pod = pod(&format!("p{i}"), 1);
        match scheduler.schedule(std::slice::from_ref(&pod), &cluster) {
            Decision::Bind(node) => scheduler.reserve(&pod, node, &mut cluster),
            other => return Err(format!("there is room for four, pod {i} got {other:?}")),
        }
    }
    let used = &cluster.cpu().requested;
    must(used[..] == [2 * CORE; 2], || {
        format!("nodes of two cores were given {used:?}")
    })?;
    let got = scheduler.schedule(&[pod("p4", 1)], &cluster);
    must(matches!(got, Decision::Wait(_)), || {
        format!("all is taken, got {got:?}")
    })
}

fn released(make: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[1]);
    let mut scheduler = make();
    let (a, b) = (pod("a", 1), pod("b", 1));
    let n0 = cluster.node("n0").ok_or("no n0")?;
    scheduler.reserve(&a, n0, &mut cluster);
    scheduler.release(&a.uid, n0, &mut cluster);
    let got = scheduler.schedule(&[b], &cluster);
    must(got == Decision::Bind(n0), || {
        format!("n0 is empty again, got {got:?}")
    })
}

fn repeats(make: Fixture<'_>) -> Result<(), String> {
    let history = || {
        let mut cluster = cluster(&[4, 4, 4, 4]);
        let mut scheduler = make();
        let mut answers = vec![];
        for i in 0..12 {
            let pod = pod(&format!("p{i}"), 1);
            let answer = scheduler.schedule(std::slice::from_ref(&pod), &cluster);
            if let Decision::Bind(node) = answer {
                scheduler.reserve(&pod, node, &mut cluster);
            }
            answers.push(answer);
        }
        answers
    };
    let (first, second) = (history(), history());
    must(first == second, || format!("{first:?}, then {second:?}"))
}

fn forks(make: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[4, 4]);
    let mut plain = make();
    let mut curious = make();
    let full = pod("full", 4);
    let mut trial = cluster.fork();
    for node in cluster.nodes().iter() {
        curious.reserve(&full, node, &mut trial);
    }
    let got = curious.schedule(&[pod("x", 1)], &trial);
    must(matches!(got, Decision::Wait(_)), || {
        format!("the fork is full, got {got:?}")
    })?;
    let (want, got) = (
        plain.schedule(&[pod("p", 1)], &cluster),
        curious.schedule(&[pod("p", 1)], &cluster),
    );
    must(want == got, || {
        format!("{want:?} without the trial, {got:?} after it")
    })
}

fn events(make: Fixture<'_>) -> Result<(), String> {
    let mut cluster = cluster(&[2]);
    let mut scheduler = make();
    let (tenant, guest) = (pod("tenant", 2), pod("guest", 2));
    let n0 = cluster.node("n0").ok_or("no n0")?;
    scheduler.reserve(&tenant, n0, &mut cluster);
    let Decision::Wait(why) = scheduler.schedule(std::slice::from_ref(&guest), &cluster) else {
        return Err("n0 is full".into());
    };
    for event in [
        Event::PodRemoved(tenant),
        Event::NodeAdded(Arc::new(node("n1", 8))),
        Event::NodeChanged {
            old: Arc::new(node("n0", 2)),
            new: Arc::new(node("n0", 8)),
        },
    ] {
        let helps = scheduler.may_help(&guest, &why, &event);
        must(helps, || format!("the pod would fit after {event:?}"))?;
    }
    Ok(())
}

fn explains(make: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[1, 8, 2]);
    let mut scheduler = make();
    let pod = pod("p", 4);
    let said = scheduler.explain(&pod, &cluster);
    let fits: Vec<_> = said
        .nodes
        .iter()
        .filter(|(_, v)| matches!(v, Verdict::Fits(_)))
        .map(|(n, _)| Decision::Bind(*n))
        .collect();
    let got = scheduler.schedule(&[pod], &cluster);
    must(said.nodes.len() == 3, || format!("three nodes, {said:?}"))?;
    must(fits == [got.clone()], || {
        format!("{got:?}, explained as {said:?}")
    })
}

fn groups(make: Fixture<'_>) -> Result<(), String> {
    let cluster = cluster(&[2, 2]);
    let group = |n: i32| (0..n).map(|i| pod(&format!("g{i}"), 1)).collect::<Vec<_>>();
    match make().schedule(&group(4), &cluster) {
        Decision::Group(places) => {
            for node in cluster.nodes().iter() {
                let here = places.iter().filter(|n| **n == node).count();
                must(here == 2, || {
                    format!("{places:?} on nodes with room for two")
                })?;
            }
        }
        other => return Err(format!("four fit, got {other:?}")),
    }
    let got = make().schedule(&group(5), &cluster);
    must(matches!(got, Decision::Wait(_)), || {
        format!("five do not fit, got {got:?}")
    })
}
