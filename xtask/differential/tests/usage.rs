//! The command line. This test also makes `cargo test` build the program for `cargo xtask test`.

use std::process::Command;

#[test]
fn missing_program_fails_the_run_and_is_named() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_luthier-differential"));
    let output = command.args(["--program", "/no/server"]).output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("/no/server"));
}
