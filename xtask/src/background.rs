//! Commands that run beside other work, and print their output when they have ended.

use crate::{Outcome, process::describe};
use std::{
    io::{self, Read},
    process::{Command, ExitStatus, Stdio},
    thread::{Scope, ScopedJoinHandle},
};

/// Commands that run one after another, until one fails.
pub(crate) struct Background<'scope>(ScopedJoinHandle<'scope, (Vec<u8>, Outcome)>);

impl<'scope> Background<'scope> {
    pub(crate) fn start(threads: &'scope Scope<'scope, '_>, commands: Vec<Command>) -> Self {
        Self(threads.spawn(|| {
            let mut log = vec![];
            let outcome = commands.into_iter().try_for_each(|command| {
                let line = describe(&command);
                match capture(command, &mut log) {
                    Ok(status) if status.success() => Ok(()),
                    Ok(status) => Err(format!("`{line}` failed: {status}")),
                    Err(error) => Err(format!("cannot run `{line}`: {error}")),
                }
            });
            (log, outcome)
        }))
    }

    /// Waits for the commands, and prints their output.
    pub(crate) fn wait(self) -> Outcome {
        let (log, outcome) = self.0.join().expect("the thread should not panic");
        let log = String::from_utf8_lossy(&log);
        for line in log.lines().filter(|line| !line.contains(" Compiling ")) {
            println!("{line}");
        }
        outcome
    }
}

/// Returns `command` at the lowest priority, so that it uses only cores that are idle.
pub(crate) fn when_idle(command: &Command) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(command.get_program());
    nice.args(command.get_args());
    if let Some(dir) = command.get_current_dir() {
        nice.current_dir(dir);
    }
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => nice.env(name, value),
            None => nice.env_remove(name),
        };
    }
    nice
}

/// Runs a command, and appends both of its output streams to `log`.
fn capture(mut command: Command, log: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let (mut reader, writer) = io::pipe()?;
    command.stdin(Stdio::null()).stdout(writer.try_clone()?);
    let mut child = command.stderr(writer).spawn()?;
    // The command holds the pipe open.
    drop(command);
    reader.read_to_end(log)?;
    child.wait()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_ends_the_commands_and_is_named() {
        let scripts = ["echo $WHY in $PWD >&2", "exit 3", "echo b"];
        let commands = scripts.map(|script| {
            let mut sh = Command::new("sh");
            when_idle(sh.args(["-c", script]).env("WHY", "a").current_dir("/"))
        });
        let (log, outcome) = std::thread::scope(|threads| {
            Background::start(threads, commands.into())
                .0
                .join()
                .unwrap()
        });
        assert!(outcome.unwrap_err().contains("exit 3` failed"));
        assert_eq!(log, b"a in /\n");
    }
}
