//! The output of the contract tests. `tests/system` includes it too.

use luthier_store::testing::{Report, TestResult};

/// Prints the results for `cargo xtask contract --table`.
pub(crate) fn print_results(implementation: &str, report: &Report) {
    for (case, result) in &report.verdicts {
        let result = match result {
            TestResult::Passed => "yes",
            TestResult::Skipped(_) => "-",
            _ => "NO",
        };
        eprintln!("CLAUSE Store | {implementation} | {result} | {}", case.name);
    }
}
