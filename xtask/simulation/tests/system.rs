//! Checks that the invariants notice a missing safeguard.

#[cfg(test)]
mod large {
    use std::process::Command;

    fn assert_is_found(defect: &str, violation: &str) {
        let run = |seed: u32| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_luthier-simulation"));
            command.arg(seed.to_string()).args(["--defect", defect]);
            command.output().unwrap()
        };
        let failed = (0..60).map(run).find(|output| !output.status.success());

        let trace = String::from_utf8(failed.expect("every seed passed").stdout).unwrap();
        let failure = trace.lines().find(|line| line.starts_with("seed "));
        assert!(failure.unwrap().contains(violation), "{failure:?}");
    }

    #[test]
    fn unconfirmed_removal_of_a_volume_violates_an_invariant() {
        assert_is_found("unconfirmed-removal", "the data of a bound volume");
    }

    #[test]
    fn agent_that_accepts_a_lost_store_violates_an_invariant() {
        assert_is_found("unguarded-agents", "for a store that lost it");
    }
}
