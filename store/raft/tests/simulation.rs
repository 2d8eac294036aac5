//! Clusters under faults keep every promise, and the checkers notice those that do not. `cargo xtask sweep` runs more seeds.

use luthier_store_raft::testing::{Fault, History, InjectedBug, Observation, Simulation, check};
use std::collections::BTreeSet;

/// With the system's allocator, a fifth of the time goes there.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn keep_their_promises(seeds: impl IntoIterator<Item = u64>) {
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
fn clusters_keep_their_promises_under_seeds_below_1500() {
    keep_their_promises(0..1500);
}

#[test]
fn clusters_keep_their_promises_under_seeds_from_1500() {
    keep_their_promises(1500..3000);
}

/// Those of `docs/store-testing.md` that the ranges above leave out.
#[test]
fn seeds_that_once_failed_pass() {
    keep_their_promises([
        5959, 20_616, 22_856, 26_132, 97_002, 100_246, 100_596, 101_191,
    ]);
}

#[test]
fn a_seed_gives_one_history_and_others_give_others() {
    let mut distinct = BTreeSet::new();
    for seed in 0..20 {
        let [first, again] = [seed; 2].map(|seed| Simulation::mixed(seed).run());
        assert!(first.to_string() == again.to_string(), "seed {seed}");
        assert!(distinct.insert(first.fingerprint()), "seed {seed}");
    }
}

/// A simulation in which nothing goes wrong, or nothing goes right, would pass too.
#[test]
fn histories_have_every_fault_and_every_outcome() {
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
fn planted_faults_are_caught_within_200_seeds() {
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
