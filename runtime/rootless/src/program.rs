//! Finds and runs the machine's programs.

use nix::unistd::{AccessFlags, access};
use std::{
    io,
    path::PathBuf,
    process::{Command, Stdio},
};

/// Returns the executable `name` in `PATH`. Its relative directories are left out.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    std::env::split_paths(&path)
        .filter(|directory| directory.is_absolute())
        .map(|directory| directory.join(name))
        .find(|file| file.is_file() && access(file, AccessFlags::X_OK).is_ok())
}

/// Runs a command to its end, and returns its output. The error of one that fails is its message.
pub(crate) fn run(command: &mut Command) -> io::Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(match message.lines().next() {
        Some(line) => line.to_owned(),
        None => output.status.to_string(),
    }))
}
