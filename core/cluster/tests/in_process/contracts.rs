//! Shows that what passes a strict contract works under the trait's consumers.
//!
//! For each trait, a wrapper distorts one field or effect at a time. A distortion is either in
//! `CAUGHT` and fails the contract, or in `HARMLESS` and runs under the consumers. So do the
//! implementations that need no root, the examples' too.

#![allow(clippy::unwrap_used, reason = "tests")]

/// Pairs each distortion with its source text.
macro_rules! named {
    ($($distortion:expr),* $(,)?) => { &[$((stringify!($distortion), $distortion)),*] };
}

/// Applies a distortion to `$target` if it is of this variant.
macro_rules! apply {
    ($distortion:expr, $variant:ident, $target:expr) => {
        if let Distortion::$variant(distort) = $distortion {
            distort($target);
        }
    };
}

#[allow(dead_code, reason = "the example's `main`")]
#[path = "../../../../sched/examples/cheapest.rs"]
mod cheapest;
mod example_loops;
mod implementations;
mod loops;
mod networks;
mod runtimes;
mod schedulers;
mod stores;
mod under_cluster;
mod under_orchestrator;

use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

async fn assert_all_caught<D: Copy>(distortions: &[(&str, D)], is_caught: impl AsyncFn(D) -> bool) {
    let mut missed = vec![];
    for (name, distortion) in distortions {
        if !is_caught(*distortion).await {
            missed.push(name);
        }
    }
    assert!(missed.is_empty(), "these pass the contract: {missed:#?}");
}
