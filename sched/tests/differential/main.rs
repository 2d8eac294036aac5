//! A differential test: caches and incremental updates must not change any decision.
//!
//! Random events are applied to random clusters. After each event, the incrementally updated
//! [`Snapshot`] must equal a rebuilt one, and a scheduler with caches must decide like one without.
//! `LUTHIER_SEQUENCES` sets the number of event sequences, and `LUTHIER_SEED` the first seed.

mod annotations;
mod test_cluster;

use luthier_env::Rng;
use luthier_sched::{
    Decision, Framework, PodInfo, PreemptionCandidate, Scheduler, Snapshot, TieBreak, plugins,
};
use std::sync::Arc;
use test_cluster::TestCluster;

fn env_number(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |n| {
        n.parse()
            .expect("the environment variable must be an integer")
    })
}

/// Returns a scheduler that breaks ties by name, because node IDs differ between snapshots.
fn scheduler() -> Framework {
    plugins::kubernetes().with_ties(TieBreak::Name)
}

/// Returns the decision, and a description of it that does not depend on node IDs.
fn decide(scheduler: &mut Framework, pod: &Arc<PodInfo>, cluster: &Snapshot) -> (Decision, String) {
    let decision = scheduler.schedule(std::slice::from_ref(pod), cluster);
    let name = |node| cluster.name(node).to_owned();
    let text = match &decision {
        Decision::Bind(node) => format!("on {}", name(*node)),
        Decision::Wait(why) | Decision::Preempt { why, .. } => {
            let mut rejecting_plugins: Vec<_> = why.plugins().collect();
            rejecting_plugins.sort_unstable();
            let mut resolvable: Vec<_> = why.resolvable_nodes().iter().map(name).collect();
            resolvable.sort();
            let candidates = scheduler.preemption_candidates(pod, cluster, why);
            if let Decision::Preempt { node, victims, .. } = &decision {
                let actual = |candidate: &&PreemptionCandidate| {
                    let mut victim_uids = candidate.victims.iter().map(|v| &v.uid);
                    candidate.node == *node && victim_uids.by_ref().eq(victims)
                };
                let best =
                    Framework::best_candidates(&candidates).any(|candidate| actual(&candidate));
                assert!(best, "{decision:?} is not among the best of {candidates:?}");
            }
            let mut candidates: Vec<_> = candidates
                .into_iter()
                .map(|candidate| {
                    let victims: Vec<_> =
                        candidate.victims.iter().map(|v| v.uid.0.clone()).collect();
                    (name(candidate.node), victims, candidate.violations)
                })
                .collect();
            candidates.sort();
            format!("{why} {rejecting_plugins:?} {resolvable:?} {candidates:?}")
        }
        other => format!("{other:?}"),
    };
    (decision, text)
}

/// Returns the names of the nodes chosen for a gang, or its rejection message.
fn decide_gang(
    scheduler: &mut Framework,
    pods: &[Arc<PodInfo>],
    cluster: &Snapshot,
) -> Vec<String> {
    match scheduler.schedule(pods, cluster) {
        Decision::Group(nodes) => nodes.iter().map(|n| cluster.name(*n).into()).collect(),
        Decision::Wait(why) => vec![why.to_string()],
        other => panic!("expected Group or Wait for a gang, got {other:?}"),
    }
}

/// Returns the verdict of each node, sorted by node name.
fn explain(scheduler: &mut Framework, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Vec<String> {
    let verdicts = scheduler.explain(pod, cluster).nodes.into_iter();
    let mut verdicts: Vec<_> = verdicts
        .map(|(node, verdict)| format!("{}: {verdict:?}", cluster.name(node)))
        .collect();
    verdicts.sort();
    verdicts
}

fn run_sequence(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut test_cluster = TestCluster::new(&mut rng);
    let mut cached = scheduler();
    let steps = 10 + rng.below(30);
    for step in 0..steps {
        let pod = test_cluster.pod(&mut rng);
        // Schedule on a fork first, which must not affect later decisions.
        if rng.below(4) == 0 {
            let mut fork = test_cluster.cluster.fork();
            for _ in 0..3 {
                let other = test_cluster.pod(&mut rng);
                if let Decision::Bind(node) = decide(&mut cached, &other, &fork).0 {
                    cached.reserve(&other, node, &mut fork);
                }
            }
        }
        let rebuilt = test_cluster.rebuild();
        assert_eq!(
            test_cluster::dump(&test_cluster.cluster),
            test_cluster::dump(&rebuilt),
            "seed {seed}, step {step}: the updated and rebuilt snapshots differ"
        );
        let (decision, actual) = decide(&mut cached, &pod, &test_cluster.cluster);
        let mut uncached = scheduler().without_caches();
        let (_, expected) = decide(&mut uncached, &pod, &rebuilt);
        if actual != expected {
            let actual = (actual, explain(&mut cached, &pod, &test_cluster.cluster));
            let expected = (expected, explain(&mut uncached, &pod, &rebuilt));
            panic!(
                "seed {seed}, step {step}: {actual:#?}\nwithout caches: {expected:#?}\nfor {pod:?}"
            );
        }
        if rng.below(8) == 0 {
            let gang = [(); 3].map(|()| test_cluster.pod(&mut rng));
            assert_eq!(
                decide_gang(&mut cached, &gang, &test_cluster.cluster),
                decide_gang(&mut uncached, &gang, &rebuilt),
                "seed {seed}, step {step}: {gang:?}"
            );
        }
        test_cluster.apply_decision(&mut cached, &pod, decision);
        test_cluster.event(&mut cached, &mut rng);
    }
}

#[test]
fn cached_and_uncached_schedulers_make_the_same_decisions() {
    let first = env_number("LUTHIER_SEED", 1);
    let sequences = env_number("LUTHIER_SEQUENCES", luthier_lab::few_or_all(100, 2_000));
    for seed in first..first + sequences {
        run_sequence(seed);
    }
}
