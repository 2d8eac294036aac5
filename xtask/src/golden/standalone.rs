//! Starts a standalone API server for a replay without `--server`.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

/// An API server process that is killed on drop.
#[derive(Debug)]
pub(crate) struct StandaloneServer {
    child: Child,
    /// Kept open so that the server's writes to stdout do not fail.
    stdout: BufReader<ChildStdout>,
    pub(crate) url: String,
    pub(crate) token: String,
}

impl StandaloneServer {
    /// Starts `program`, or else builds and starts the example `alone` of luthier-apiserver. Using
    /// an example keeps xtask from depending on that crate.
    pub(crate) fn start(program: Option<&Path>) -> Result<Self, String> {
        let mut command = program.map_or_else(crate::cargo, Command::new);
        if program.is_none() {
            command
                .args(["run", "--quiet", "--package", "luthier-apiserver"])
                .args(["--example", "alone", "--"]);
        }
        let mut child = command
            .arg("--attached")
            // The pipe closes even if this process is killed, which stops the server.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|e| e.to_string())?;
        let mut server = Self {
            stdout: BufReader::new(
                child
                    .stdout
                    .take()
                    .ok_or("the API server's stdout is not piped")?,
            ),
            child,
            url: String::new(),
            token: String::new(),
        };
        while server.url.is_empty() || server.token.is_empty() {
            let mut line = String::new();
            if server
                .stdout
                .read_line(&mut line)
                .map_err(|e| e.to_string())?
                == 0
            {
                return Err("the API server did not start".into());
            }
            match line.trim().split_once(": ") {
                Some(("server", url)) => server.url = url.into(),
                Some(("token", token)) => server.token = token.into(),
                _ => {}
            }
        }
        Ok(server)
    }
}

impl Drop for StandaloneServer {
    fn drop(&mut self) {
        let _ = self.child.kill(); // `cargo run` has exec'd the server by now.
        let _ = self.child.wait();
    }
}
