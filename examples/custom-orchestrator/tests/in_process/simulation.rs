//! Tests of the whole orchestrator in virtual time.

use luthier_example_custom_orchestrator::simulate;
use std::collections::BTreeSet;

#[test]
fn same_seed_gives_the_same_history() {
    for seed in 1..4 {
        let (first, second) = (simulate(seed, 60), simulate(seed, 60));
        assert_eq!(first.history, second.history, "seed {seed}");
    }
    assert_ne!(simulate(1, 60).history, simulate(2, 60).history);
}

#[test]
fn jobs_of_a_failed_node_move_to_the_other_nodes() {
    let result = simulate(5, 60);
    let assigns_job_to_n1 = |line: &String| line.contains(" jobs/") && line.contains(r#""n1""#);
    assert!(result.history.iter().any(assigns_job_to_n1));

    let running = ["n1", "n2", "n3"].map(|node| result.running_on(node));
    assert_eq!(running, [0, 30, 30]);

    let addresses: BTreeSet<_> = result.jobs.values().map(|job| &job.address).collect();
    assert_eq!(addresses.len(), 60, "each job has a distinct address");
}
