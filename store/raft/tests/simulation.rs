//! Clusters under faults keep every promise, and the checkers notice those that do not. The example `sweep` runs more seeds.

use luthier_store_raft::testing::{Planted, Simulation, check};
use std::collections::BTreeSet;

fn keeps(simulation: &Simulation, seed: u64) {
    let history = simulation.run();
    if let Err(e) = check(&history) {
        panic!("{history}\nseed {seed}: {e}");
    }
}

/// Seeds that once showed a fault: a crash that kept an old segment of the log, and not the removal of the next; a checker that
/// took one write of unknown outcome for another; a state sent by one that had just ceased to lead; a member that
/// answered its own question to join; progress from before the beginning of a watch.
const SHOWED: &[u64] = &[100_246, 100_596, 101_191, 1043, 1092];

#[test]
fn three_members_keep_their_promises_under_faults() {
    for seed in (0..100).chain(SHOWED.iter().copied()) {
        keeps(&Simulation::new(seed), seed);
    }
}

#[test]
fn five_members_keep_their_promises_under_faults() {
    // 14 once showed entries written to a segment that a state had superseded
    for seed in (0..12).chain([14]) {
        keeps(&Simulation::new(seed).with_members(5), seed);
    }
}

#[test]
fn a_seed_gives_one_history_and_others_give_others() {
    let run = |seed| Simulation::new(seed).with_operations(300).run().to_string();
    assert_eq!(run(1), run(1));
    let distinct: BTreeSet<_> = (0..5).map(run).collect();
    assert_eq!(distinct.len(), 5);
}

#[test]
fn faults_in_the_store_are_noticed() {
    for fault in Planted::ALL {
        let noticed = (0..200).find(|seed| {
            let simulation = Simulation::new(*seed).with_planted(fault);
            let judged = check(&simulation.run());
            judged
                .inspect_err(|e| eprintln!("{fault:?}, seed {seed}: {e}"))
                .is_err()
        });
        assert!(noticed.is_some(), "{fault:?} was not noticed");
    }
}
