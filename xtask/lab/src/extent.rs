//! The size of tests that loop over seeds or objects.

use std::env;

/// The environment variable that `cargo xtask test --full` sets.
pub const FULL_RUN_VARIABLE: &str = "LUTHIER_TEST_FULL";

/// Returns `all` if [`FULL_RUN_VARIABLE`] is set, and `few` otherwise.
pub fn few_or_all<T>(few: T, all: T) -> T {
    if env::var_os(FULL_RUN_VARIABLE).is_some() {
        all
    } else {
        few
    }
}
