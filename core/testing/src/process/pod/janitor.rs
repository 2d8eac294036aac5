//! The removal of a program's files after the test itself was killed.

use std::{
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};

/// The input ends with this process. The program dies at the same time, and may write a last file.
const SCRIPT: &str = r#"read line; rm -rf -- "$0" || { sleep 1; rm -rf -- "$0"; }"#;

/// A shell that removes a directory if this process ends without dropping the value.
pub(super) struct Janitor(Child);

impl Janitor {
    pub(super) fn start(directory: &Path) -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).arg(directory);
        shell.stdin(Stdio::piped()).stderr(Stdio::null());
        // In a group of its own it outlives Ctrl-C.
        shell.process_group(0).spawn().map(Self)
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // Both fail only for a process that is already gone.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
