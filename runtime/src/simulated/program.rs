//! The scripted behaviour of simulated containers.

use crate::ExecOutput;
use std::time::Duration;

/// The behaviour of a simulated container.
///
/// ```
/// use luthier_runtime::Program;
/// use std::time::Duration;
///
/// // A job that never becomes ready and fails after five seconds
/// let job = Program::new().with_ready_after(None).with_exit(Duration::from_secs(5), 1);
/// assert_eq!(job.exit, Some((Duration::from_secs(5), 1)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Program {
    /// The run time and the exit code, or `None` to run forever. With a
    /// [shell](crate::Simulated::with_shell), `None` leaves the exit to the command.
    pub exit: Option<(Duration, i32)>,
    /// Whether the exit is an OOM kill.
    pub oom: bool,
    /// The delay until the container is ready, or `None` for never. Once it is ready, execs succeed
    /// and its ports respond to any request with HTTP 200.
    pub ready_after: Option<Duration>,
    /// The shutdown time and the exit code after a stop signal, or `None` to ignore the signal.
    pub stop: Option<(Duration, i32)>,
    /// The error message, if the start is to fail.
    pub cannot_run: Option<String>,
    /// The duration of the start. If `None`, it is drawn from 1 to 20 ms.
    pub start_takes: Option<Duration>,
    /// Whether the container keeps running after its command has ended.
    pub no_exit: bool,
    /// The lines that the container writes to stdout, each with its time since the start.
    pub logs: Vec<(Duration, String)>,
    /// The results of commands that start with these words. The last match counts.
    pub execs: Vec<(Vec<String>, ExecOutput)>,
    /// The CPU that the container uses, in millicores.
    pub cpu_millicores: u64,
    /// The container's working set in bytes.
    pub memory_bytes: u64,
}

impl Default for Program {
    fn default() -> Self {
        Self::new()
    }
}

impl Program {
    /// Creates the program of a server: it is ready immediately, runs until it is stopped, and then
    /// exits within 1 ms with code 0.
    pub fn new() -> Self {
        Self {
            exit: None,
            oom: false,
            ready_after: Some(Duration::ZERO),
            stop: Some((Duration::from_millis(1), 0)),
            cannot_run: None,
            start_takes: None,
            no_exit: false,
            logs: Vec::new(),
            execs: Vec::new(),
            cpu_millicores: 10,
            memory_bytes: 10 << 20,
        }
    }
    /// Makes the container exit with `code` after running for `after`.
    #[must_use]
    pub fn with_exit(mut self, after: Duration, code: i32) -> Self {
        self.exit = Some((after, code));
        self
    }
    /// Makes the container get OOM-killed after running for `after`.
    #[must_use]
    pub fn with_oom(mut self, after: Duration) -> Self {
        (self.exit, self.oom) = (Some((after, 137)), true);
        self
    }
    /// Sets the delay until the container is ready.
    #[must_use]
    pub fn with_ready_after(mut self, after: Option<Duration>) -> Self {
        self.ready_after = after;
        self
    }
    /// Sets the shutdown time and the exit code after a stop signal.
    #[must_use]
    pub fn with_stop(mut self, stop: Option<(Duration, i32)>) -> Self {
        self.stop = stop;
        self
    }
    /// Makes the start fail with this message.
    #[must_use]
    pub fn with_cannot_run(mut self, why: impl Into<String>) -> Self {
        self.cannot_run = Some(why.into());
        self
    }
    /// Sets the usage that stats report, whatever the limits. The default is 10m and 10 MiB.
    #[must_use]
    pub fn with_usage(mut self, millicores: u64, memory_bytes: u64) -> Self {
        (self.cpu_millicores, self.memory_bytes) = (millicores, memory_bytes);
        self
    }
    /// Sets the duration of the start.
    #[must_use]
    pub fn with_start_takes(mut self, time: Duration) -> Self {
        self.start_takes = Some(time);
        self
    }
    /// Makes the container run until it is stopped, even as an init container or in a Job, and
    /// whatever its command.
    #[must_use]
    pub fn with_no_exit(mut self) -> Self {
        (self.exit, self.oom, self.no_exit) = (None, false, true);
        self
    }
    /// Adds a line that the container logs `after` its start. Only a runtime with a
    /// [shell](crate::Simulated::with_shell) has logs.
    #[must_use]
    pub fn with_log(mut self, after: Duration, line: impl Into<String>) -> Self {
        self.logs.push((after, line.into()));
        self
    }
    /// Sets the result of every exec, probe and hook whose command starts with these words.
    #[must_use]
    pub fn with_exec(
        mut self,
        command: impl IntoIterator<Item = impl Into<String>>,
        output: ExecOutput,
    ) -> Self {
        let command = command.into_iter().map(Into::into).collect();
        self.execs.push((command, output));
        self
    }

    pub(super) fn exec(&self, command: &[String]) -> Option<&ExecOutput> {
        let mut all = self.execs.iter();
        let (_, output) = all.rfind(|(words, _)| command.starts_with(words))?;
        Some(output)
    }
}
