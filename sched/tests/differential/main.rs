//! What a scheduler keeps from one pod to the next must change no answer.
//!
//! Random clusters live through random events. After each, the [`Snapshot`] that lived through them all must be the same as one built from nothing, and a
//! scheduler that remembers must decide as one that works everything out anew. `LUTHIER_SEQUENCES` says how many such lives are tried, and
//! `LUTHIER_SEED` with which one it begins.

mod world;

use luthier_env::Rng;
use luthier_sched::{
    Decision, Framework, PodInfo, PreemptionCandidate, Scheduler, Snapshot, TieBreak, plugins,
};
use std::sync::Arc;
use world::World;

fn number(name: &str, or: u64) -> u64 {
    let said = std::env::var(name).ok();
    said.map_or(or, |n| n.parse().expect("a number"))
}

/// Nodes have other numbers in another snapshot, so their names decide between equals.
fn scheduler() -> Framework {
    plugins::kubernetes().with_ties(TieBreak::Name)
}

/// A decision in words that do not depend on how nodes are numbered.
fn decide(scheduler: &mut Framework, pod: &Arc<PodInfo>, cluster: &Snapshot) -> (Decision, String) {
    let decision = scheduler.schedule(std::slice::from_ref(pod), cluster);
    let name = |node| cluster.name(node).to_owned();
    let text = match &decision {
        Decision::Bind(node) => format!("on {}", name(*node)),
        Decision::Wait(why) | Decision::Preempt { why, .. } => {
            let mut blamed: Vec<_> = why.plugins().collect();
            blamed.sort_unstable();
            let mut curable: Vec<_> = why.resolvable_nodes().iter().map(name).collect();
            curable.sort();
            let rooms = scheduler.preemption_candidates(pod, cluster, why);
            if let Decision::Preempt { node, victims, .. } = &decision {
                let ours = |room: &&PreemptionCandidate| {
                    let mut ended = room.victims.iter().map(|v| &v.uid);
                    room.node == *node && ended.by_ref().eq(victims)
                };
                let best = Framework::best_candidates(&rooms).any(|room| ours(&room));
                assert!(best, "{decision:?} is not among the best of {rooms:?}");
            }
            let mut rooms: Vec<_> = rooms
                .into_iter()
                .map(|room| {
                    let victims: Vec<_> = room.victims.iter().map(|v| v.uid.0.clone()).collect();
                    (name(room.node), victims, room.violations)
                })
                .collect();
            rooms.sort();
            format!("{why} {blamed:?} {curable:?} {rooms:?}")
        }
        other => format!("{other:?}"),
    };
    (decision, text)
}

/// The names of the nodes of a gang, or why it waits.
fn decide_gang(
    scheduler: &mut Framework,
    pods: &[Arc<PodInfo>],
    cluster: &Snapshot,
) -> Vec<String> {
    match scheduler.schedule(pods, cluster) {
        Decision::Group(nodes) => nodes.iter().map(|n| cluster.name(*n).into()).collect(),
        Decision::Wait(why) => vec![why.to_string()],
        other => panic!("{other:?} for a gang"),
    }
}

/// What speaks for and against each node.
fn explain(scheduler: &mut Framework, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Vec<String> {
    let said = scheduler.explain(pod, cluster).nodes.into_iter();
    let mut said: Vec<_> = said
        .map(|(node, verdict)| format!("{}: {verdict:?}", cluster.name(node)))
        .collect();
    said.sort();
    said
}

fn live(seed: u64) {
    let mut chance = Rng::new(seed);
    let mut world = World::new(&mut chance);
    let mut remembers = scheduler();
    let steps = 10 + chance.below(30);
    for step in 0..steps {
        let pod = world.pod(&mut chance);
        // On a fork first: that must leave no trace
        if chance.below(4) == 0 {
            let mut trial = world.cluster.fork();
            for _ in 0..3 {
                let other = world.pod(&mut chance);
                if let Decision::Bind(node) = decide(&mut remembers, &other, &trial).0 {
                    remembers.reserve(&other, node, &mut trial);
                }
            }
        }
        let anew = world.built_anew();
        assert_eq!(
            world::said(&world.cluster),
            world::said(&anew),
            "seed {seed}, step {step}: not the same cluster"
        );
        let (decision, ours) = decide(&mut remembers, &pod, &world.cluster);
        let mut plain = scheduler().without_caches();
        let (_, theirs) = decide(&mut plain, &pod, &anew);
        if ours != theirs {
            let ours = (ours, explain(&mut remembers, &pod, &world.cluster));
            let theirs = (theirs, explain(&mut plain, &pod, &anew));
            panic!("seed {seed}, step {step}: {ours:#?}\nanew: {theirs:#?}\nfor {pod:?}");
        }
        if chance.below(8) == 0 {
            let gang = [(); 3].map(|()| world.pod(&mut chance));
            assert_eq!(
                decide_gang(&mut remembers, &gang, &world.cluster),
                decide_gang(&mut plain, &gang, &anew),
                "seed {seed}, step {step}: {gang:?}"
            );
        }
        world.carry_out(&mut remembers, &pod, decision);
        world.event(&mut remembers, &mut chance);
    }
}

#[test]
fn memory_changes_no_answer() {
    let first = number("LUTHIER_SEED", 1);
    for seed in first..first + number("LUTHIER_SEQUENCES", 2_000) {
        live(seed);
    }
}
