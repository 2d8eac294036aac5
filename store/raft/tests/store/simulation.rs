//! Tests that simulated clusters keep their guarantees under faults, and that the checkers detect
//! injected bugs. `cargo xtask sweep` runs more seeds.

use luthier_lab::few_or_all;
use luthier_store_raft::testing::{Fault, History, InjectedBug, Observation, Simulation, check};
use std::collections::BTreeSet;

fn check_seeds(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let history = Simulation::mixed(seed).run();
        if let Err(e) = check(&history) {
            panic!("{history}\nseed {seed}: {e}");
        }
        assert!(
            history.operations.len() >= 1000 && history.faults.len() >= 20,
            "seed {seed}"
        );
    }
}

#[test]
fn simulation_passes_for_seeds_below_300() {
    check_seeds(0..few_or_all(5, 300));
}

#[test]
fn simulation_passes_for_seeds_from_300() {
    check_seeds(300..few_or_all(305, 600));
}

/// Regression seeds outside the ranges above.
#[test]
fn simulation_passes_for_regression_seeds() {
    check_seeds([
        5959, 20_616, 22_856, 26_132, 97_002, 100_246, 100_596, 101_191,
    ]);
}

#[test]
fn same_seed_gives_the_same_history_and_different_seeds_differ() {
    let mut distinct = BTreeSet::new();
    for seed in 0..few_or_all(3, 20) {
        let [first, again] = [seed; 2].map(|seed| Simulation::mixed(seed).run());
        assert!(first.to_string() == again.to_string(), "seed {seed}");
        assert!(distinct.insert(first.fingerprint()), "seed {seed}");
    }
}

/// Guards against a simulation that passes trivially, because nothing fails or nothing succeeds.
#[test]
fn histories_cover_every_fault_and_every_outcome() {
    let all: Vec<History> = (0..20).map(|seed| Simulation::mixed(seed).run()).collect();
    let faults: BTreeSet<_> = all.iter().flat_map(|h| h.faults.clone()).collect();
    assert_eq!(faults, Fault::ALL.into());
    let operations = || all.iter().flat_map(|h| &h.operations);
    assert!(operations().filter_map(|o| o.revision()).count() > 15_000);
    let unknown = operations().filter(|o| o.ended.is_none()).count();
    let happened: usize = all.iter().map(|h| check(h).unwrap().found()).sum();
    assert!((20..unknown).contains(&happened), "{happened} of {unknown}");
    let seen = || all.iter().flat_map(|h| &h.watched).flat_map(|w| &w.seen);
    assert!(seen().any(|(_, s)| matches!(s, Observation::Compacted(..))));
    assert!(seen().any(|(_, s)| matches!(s, Observation::Changes(c) if c.events.is_empty())));
}

#[test]
fn injected_bugs_are_detected_within_200_seeds() {
    for fault in InjectedBug::ALL {
        let caught = (0..200).find(|seed| {
            let history = Simulation::mixed(*seed).with_injected_bug(fault).run();
            check(&history)
                .inspect_err(|e| eprintln!("{fault:?}, seed {seed}: {e}"))
                .is_err()
        });
        assert!(caught.is_some(), "{fault:?}");
    }
}
