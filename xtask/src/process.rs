//! Child processes of the commands.

use crate::Outcome;
use std::{
    io::{BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::Command,
};

/// Runs a command on this terminal. The error names the command and its exit status.
pub(crate) fn succeed(command: &mut Command) -> Outcome {
    let line = describe(command);
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("`{line}` failed: {status}")),
        Err(error) => Err(format!("cannot start `{line}`: {error}")),
    }
}

/// Copies a child's output until it ends, and shows `read` each line.
pub(crate) fn pass_through(from: impl Read, mut to: impl Write, mut read: impl FnMut(&str)) {
    let mut from = BufReader::new(from);
    let mut line = vec![];
    while from.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
        let _ = to.write_all(&line);
        read(String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
}

/// Returns the program and its arguments as one line.
pub(crate) fn describe(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy()];
    words.extend(command.get_args().map(|a| a.to_string_lossy()));
    words.join(" ")
}

/// The artifacts of clippy. Among those of the tests, it would hold the lock that their builds need.
pub(crate) const LINTS_DIR: &str = "target/lints";

/// Returns the root directory of the workspace.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask should be inside the workspace")
        .to_owned()
}

/// Returns whether this process runs as root.
pub(crate) fn is_root() -> bool {
    capture(Command::new("id").arg("-u")).is_ok_and(|id| id == "0\n")
}

/// Runs a command and returns its standard output. The error has its standard error.
pub(crate) fn capture(command: &mut Command) -> Result<String, String> {
    luthier_lab::output(command).map_err(|e| e.to_string())
}

/// Returns the SHA-256 digest of a file, in hexadecimal.
pub(crate) fn sha256(file: &Path) -> Result<String, String> {
    let line = capture(Command::new("sha256sum").arg(file))?;
    Ok(line.chars().take(64).collect())
}
