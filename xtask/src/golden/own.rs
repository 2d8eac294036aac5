//! The API server alone, for a replay of its own.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

/// A server that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Own {
    child: Child,
    /// Kept open, so that it can go on writing.
    said: BufReader<ChildStdout>,
    pub(crate) url: String,
    pub(crate) token: String,
}

impl Own {
    /// Starts it, and builds it if no program is given: an example of its own crate, so that this one stays light.
    pub(crate) fn start(program: Option<&Path>) -> Result<Self, String> {
        let mut command = program.map_or_else(crate::cargo, Command::new);
        if program.is_none() {
            command
                .args(["run", "--quiet", "--package", "luthier-apiserver"])
                .args(["--example", "alone", "--"]);
        }
        let mut child = command
            .arg("--attached")
            // its other end is ours, and closes with us even if we are killed
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|e| e.to_string())?;
        let mut own = Self {
            said: BufReader::new(child.stdout.take().ok_or("it has no output")?),
            child,
            url: String::new(),
            token: String::new(),
        };
        while own.url.is_empty() || own.token.is_empty() {
            let mut line = String::new();
            if own.said.read_line(&mut line).map_err(|e| e.to_string())? == 0 {
                return Err("the API server did not start".into());
            }
            match line.trim().split_once(": ") {
                Some(("server", url)) => own.url = url.into(),
                Some(("token", token)) => own.token = token.into(),
                _ => {}
            }
        }
        Ok(own)
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        let _ = self.child.kill(); // cargo has become the server by now
        let _ = self.child.wait();
    }
}
