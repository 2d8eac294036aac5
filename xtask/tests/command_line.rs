//! The command line of the built program.

use std::process::Command;

#[test]
fn missing_binary_or_unknown_suite_is_rejected_by_name() {
    for words in [
        ["bench", "--luthier", "absent"],
        ["differential-controllers", "--luthier", "absent"],
        ["differential-pods", "--luthier", "absent"],
        ["differential-pods", "--suite", "absent"],
    ] {
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        let output = xtask.args(words).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{words:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("absent"));
    }
}
