//! The command line of the built program.

use std::process::Command;

#[test]
fn overload_without_a_duration_is_rejected_instead_of_passing() {
    let mut bench = Command::new(env!("CARGO_BIN_EXE_luthier-bench"));
    let output = bench.args(["overload", "--seconds=0"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--seconds"));
}
