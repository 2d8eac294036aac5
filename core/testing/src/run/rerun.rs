//! The second run of a scenario that can be called only once.
//!
//! Only its test can make the scenario again. So a copy of the test binary runs that test up to the
//! same call of `run`, and sends the course of the run through its standard output.

use super::{
    Failure, FailureKind,
    replay::{Course, STALLED, Transcript},
};
use std::{
    cell::Cell,
    env,
    io::{self, Read, Write},
    panic::resume_unwind,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

/// The variable that names the call which the copy is to report.
const VARIABLE: &str = "LUTHIER_SECOND_RUN";
/// The start of the line with that report.
const MARKER: &str = "the course of the second run: ";
/// The copy gets this long, plus [`TIMEOUT_FACTOR`] times what the test has taken since its first
/// run. It may wait for a lock or a port that the test still holds.
const BASE_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_FACTOR: u32 = 3;
/// The length of the hash with which cargo ends the name of a test binary.
const HASH_DIGITS: usize = 16;

thread_local! {
    /// The latest call on this thread.
    static LATEST: Cell<Option<Call>> = const { Cell::new(None) };
}

/// One call of `run` in a test.
#[derive(Clone, Copy)]
pub(super) struct Call {
    seed: u64,
    /// The position among the calls on its thread, from 1.
    number: usize,
    /// The real time of the first of those.
    first_at: Instant,
}

impl Call {
    /// Counts a call on the current thread.
    #[expect(clippy::disallowed_methods, reason = "bounds a real process")]
    pub(super) fn next(seed: u64) -> Self {
        let earlier = LATEST.get();
        let call = Self {
            seed,
            number: earlier.map_or(1, |earlier| earlier.number + 1),
            first_at: earlier.map_or_else(Instant::now, |earlier| earlier.first_at),
        };
        LATEST.set(Some(call));
        call
    }

    /// Sends the course of this run and ends the test, if the process was started for that.
    pub(super) fn report_if_requested(self, transcript: &Transcript, failure: Option<&Failure>) {
        if !env::var(VARIABLE).is_ok_and(|wanted| wanted == self.name()) {
            return;
        }
        let course = serde_json::json!(transcript.course(failure));
        // The test harness captures `println`. The write fails only if the parent has gone.
        let _ = writeln!(io::stdout(), "\n{MARKER}{course}");
        // Unlike `exit`, this lets the test remove its files.
        resume_unwind(Box::new("the second run has been reported"));
    }

    /// Adds to `failure`, the end of this run, whether a second run repeats it.
    pub(super) fn run_again(self, transcript: &Transcript, failure: Failure) -> Failure {
        if failure.kind() == FailureKind::Stall {
            return failure.with_replay(STALLED.to_owned());
        }
        let Some((binary, test)) = current_test() else {
            return unchecked(failure, "");
        };
        match self.second_course(&binary, &test) {
            Ok(second) => transcript.compare(failure, &second),
            Err(error) => unchecked(
                failure,
                &format!("A second run of {test} failed: {error}. "),
            ),
        }
    }

    fn name(self) -> String {
        let thread = thread::current();
        let test = thread.name().unwrap_or_default();
        format!("run {} of {test} with seed {}", self.number, self.seed)
    }

    fn second_course(self, binary: &Path, test: &str) -> io::Result<Course> {
        let mut command = Command::new(binary);
        command.args([test, "--exact", "--include-ignored"]);
        command.env(VARIABLE, self.name());
        let timeout = BASE_TIMEOUT + self.first_at.elapsed() * TIMEOUT_FACTOR;
        let output = output_within(command, timeout)?;

        let output = String::from_utf8_lossy(&output);
        let report = output.lines().find_map(|line| line.strip_prefix(MARKER));
        let missed = || io::Error::other("it did not reach this run with this seed");
        Ok(serde_json::from_str(report.ok_or_else(missed)?)?)
    }
}

/// Adds to `failure` how to check it, after `reason`, which is empty or ends in a space.
pub(super) fn unchecked(failure: Failure, reason: &str) -> Failure {
    let seed = failure.seed();
    failure.with_replay(format!(
        "{reason}To learn whether it repeats, use `seeds([{seed}], ..)`."
    ))
}

/// Returns the binary and the name of the test on this thread, which the test harness names after
/// it. Any other program must not be started again, and neither must a copy.
fn current_test() -> Option<(PathBuf, String)> {
    let test = thread::current().name()?.to_owned();
    let binary = env::current_exe().ok()?;
    let (_, hash) = binary.file_stem()?.to_str()?.rsplit_once('-')?;
    let is_test_binary = hash.len() == HASH_DIGITS && hash.bytes().all(|b| b.is_ascii_hexdigit());
    let is_copy = env::var_os(VARIABLE).is_some();
    (is_test_binary && test != "main" && !is_copy).then_some((binary, test))
}

/// Returns the standard output of `command`, or kills it after `timeout`.
fn output_within(mut command: Command, timeout: Duration) -> io::Result<Vec<u8>> {
    let (mut reader, writer) = io::pipe()?;
    let (sender, outputs) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let mut output = vec![];
        // Nobody receives it after the timeout.
        drop(sender.send(reader.read_to_end(&mut output).map(|_| output)));
    })?;

    command.stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.stdout(writer).spawn()?;
    // It holds the pipe open.
    drop(command);
    let output = outputs.recv_timeout(timeout);
    child.kill()?;
    child.wait()?;
    output.map_err(|_| io::Error::other(format!("it took over {timeout:.0?}")))?
}
