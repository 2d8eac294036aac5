//! Simulates three nodes, one of which fails, and prints every change to the store.
//!
//! The optional argument is the random seed.

use luthier_example_custom_orchestrator::simulate;

fn main() {
    let argument = std::env::args().nth(1);
    let seed = argument.and_then(|s| s.parse().ok()).unwrap_or(1);
    let result = simulate(seed, 40);
    for change in &result.history {
        println!("{change}");
    }
    let (jobs, changes) = (result.jobs.len(), result.history.len());
    println!("\nseed {seed}: {jobs} jobs, {changes} changes");
    for node in ["n1", "n2", "n3"] {
        println!("{node} runs {} jobs", result.running_on(node));
    }
}
