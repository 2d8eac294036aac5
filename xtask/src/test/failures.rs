//! Repeats the failed tests of `cargo test` in the summary, since a CI log may keep only its end.

use crate::{
    Outcome,
    process::{describe, pass_through},
};
use std::{
    collections::VecDeque,
    io,
    process::{Command, Stdio},
};

/// The number of last lines that are kept of a failed test's output, which ends with its panic.
const LINES_PER_TEST: usize = 8;
const LISTED_TESTS: usize = 10;

/// Runs a `cargo test` command. The error has the name and the last output of each failed test.
pub(super) fn run_tests(command: &mut Command) -> Outcome {
    let description = describe(command);
    let unstarted = |error| format!("cannot run `{description}`: {error}");
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(unstarted)?;

    let mut failures = Failures::default();
    let output = child.stdout.take().expect("stdout should be piped");
    pass_through(output, io::stdout(), |line| failures.read(line));

    let status = child.wait().map_err(unstarted)?;
    if status.success() {
        return Ok(());
    }
    let summary = failures.summary();
    Err(format!("`{description}` failed: {status}{summary}"))
}

/// The sections `---- NAME stdout ----` that the test harness prints for failed tests.
#[derive(Default)]
struct Failures {
    tests: Vec<(String, VecDeque<String>)>,
    is_in_section: bool,
}

impl Failures {
    fn read(&mut self, line: &str) {
        let heading = line.strip_prefix("---- ");
        if let Some(name) = heading.and_then(|it| it.strip_suffix(" stdout ----")) {
            self.tests.push((name.to_owned(), VecDeque::new()));
            self.is_in_section = true;
        } else if line == "failures:" {
            self.is_in_section = false;
        } else if let Some((_, lines)) = self.tests.last_mut()
            && self.is_in_section
            && !line.is_empty()
        {
            lines.push_back(line.to_owned());
            if lines.len() > LINES_PER_TEST {
                lines.pop_front();
            }
        }
    }

    fn summary(&self) -> String {
        let mut summary = String::new();
        for (name, lines) in self.tests.iter().take(LISTED_TESTS) {
            summary += &format!("\n  {name}");
            summary.extend(lines.iter().map(|line| format!("\n    {line}")));
        }
        if self.tests.len() > LISTED_TESTS {
            summary += &format!("\n  and {} more", self.tests.len() - LISTED_TESTS);
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printing(output: &str, code: u8) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("echo \"$OUTPUT\"; exit {code}")]);
        shell.env("OUTPUT", output);
        shell
    }

    #[test]
    fn error_names_each_failed_test_with_its_last_output() {
        let output = "test a ... ok\n\nfailures:\n\n---- b::c stdout ----\n1\n2\n3\n4\n5\n6\n7\n\n\
            panicked at c.rs:1\nwhy\n\nfailures:\n    b::c\n\ntest d ... ok";
        let error = run_tests(&mut printing(output, 101)).unwrap_err();

        let lines = Vec::from_iter(error.lines().skip(1).map(str::trim));
        let last = ["2", "3", "4", "5", "6", "7", "panicked at c.rs:1", "why"];
        assert_eq!((lines[0], &lines[1..]), ("b::c", &last[..]));
    }

    #[test]
    fn status_alone_decides() {
        assert_eq!(run_tests(&mut printing("---- a stdout ----", 0)), Ok(()));
        assert!(run_tests(&mut printing("", 1)).is_err());
    }
}
