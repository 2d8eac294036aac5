//! The simulation's side of a guest's turns.
//!
//! A subprocess has no hooks, so its turn ends when the kernel shows all its threads asleep. The
//! clock stands still for as long as it may wake by itself, unless it has a connection. Then it
//! may also be waiting for the cluster, and the clock moves no faster than the real one.

use super::{
    executable,
    listener::{Dialer, Listener},
    mounts::Mounts,
    notifier::Notifier,
    output::{Output, PanicReader},
    protocol::{ACCEPTED, REFUSED, Report, Resume},
    real,
    sandbox::{Process, Sandbox},
    socket::{Socket, Sockets},
    stall::{Stall, real_time},
    tree,
};
use libc::pollfd;
use luthier_env::{Env, MonotonicTime};
use std::{
    fmt::Display,
    future::poll_fn,
    io::{self, BufRead, BufReader, ErrorKind, PipeWriter, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Command, ExitStatus, Stdio},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

/// The real time between two looks at a guest that keeps its turn.
const PATIENCE: Duration = Duration::from_millis(20);
/// The least real time between two looks at a subprocess. It grows to [`PATIENCE`].
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// After this real time, a guest's threads go on beside a subprocess that still computes.
const MAX_SETTLING: Duration = Duration::from_secs(5);
/// The virtual time that passes at once while a subprocess has a connection.
const SUBPROCESS_STEP: Duration = Duration::from_millis(50);

/// The surroundings of a running [`Main`](super::Main).
pub trait Host: Send {
    /// Takes the way to the program's listeners, before its first turn.
    fn started(&mut self, _dialer: Dialer) {}

    /// Takes a connection to `host:port`, or returns false to refuse it.
    fn connect(&mut self, host: &str, socket: Socket) -> bool;

    /// Takes a line of standard output or standard error.
    fn log(&mut self, line: &str);

    /// Takes output that has no line break yet. The next call of this method or of
    /// [`log`](Self::log) repeats that text, with whatever the program has added.
    fn log_unfinished(&mut self, _text: &str) {}

    /// Takes the message of a panic that does not end the program.
    fn panicked(&mut self, message: &str);

    /// Returns the next signal for the program.
    fn poll_signal(&mut self, cx: &mut Context<'_>) -> Poll<i32>;

    /// Returns whether to give up a program that never waits.
    fn is_stopped(&self) -> bool;
}

/// The source of a guest's signals.
type Signals<'a> = dyn FnMut(&mut Context<'_>) -> Poll<i32> + Send + 'a;

/// A running program. Dropping it kills the process and its descendants.
pub(super) struct Guest {
    child: Process,
    _sandbox: Option<Sandbox>,
    _group_killer: Option<(Process, PipeWriter)>,
    /// The process that has the hooks: the child, or a descendant if the child only supervises it.
    process: u32,
    control: BufReader<UnixStream>,
    listener: Listener,
    notifier: Notifier,
    sockets: Arc<Sockets>,
    dialer: Dialer,
    output: Output,
    /// A copy of the test binary reports its panics itself.
    panics: Option<PanicReader>,
    subprocesses: Subprocesses,
    stall: Stall,
}

/// The end of a guest's turn.
enum Turn {
    Idle(Option<Duration>),
    /// It waits for a connected subprocess where no hook sees it, as in system(3).
    Blocked,
    Ended,
}

#[derive(Clone, Copy, PartialEq)]
enum Subprocesses {
    /// There are none that could act before the guest or the simulation does.
    None,
    /// They compute, or wait for something other than the simulation.
    Independent,
    /// They are asleep, and have a connection.
    Connected,
}

impl Guest {
    /// Starts `command` with the connection to the simulation as its standard input. The library
    /// to preload is its standard output, until the guest moves both out of the way.
    pub(super) fn spawn(
        name: &str,
        mut command: Command,
        listener: Listener,
        library: Option<std::fs::File>,
        sandbox: Option<Sandbox>,
        pod: Option<Mounts>,
    ) -> io::Result<Self> {
        let is_preloaded = library.is_some();
        let (control, guests_control) = UnixStream::pair()?;
        let output = Output::new()?;
        command.stdin(OwnedFd::from(guests_control));
        command.stdout(library.map_or_else(|| output.writer(), Ok)?);
        command.stderr(output.writer()?);
        let allows_unix = !is_preloaded && sandbox.is_none();
        let notifier = Notifier::install(&mut command, allows_unix, pod)?;
        let program = command.get_program().display().to_string();
        let child = match &sandbox {
            Some(sandbox) => sandbox.spawn(command),
            None => command.spawn().map(Process::from),
        };
        let child = child.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot start {program} with its mounts and its seccomp filter: {error}"),
            )
        })?;

        let mut group_killer = None;
        if sandbox.is_none() {
            match start_group_killer(child.id()) {
                Ok(killer) => group_killer = Some(killer),
                // The run itself needs no shell.
                Err(error) => {
                    let line = format!(
                        "[test] cannot start /bin/sh, so subprocesses stay behind if the test is \
                         killed: {error}\n"
                    );
                    output.writer()?.write_all(line.as_bytes())?;
                }
            }
        }

        let sockets = Arc::<Sockets>::default();
        Ok(Self {
            process: child.id(),
            child,
            control: BufReader::new(control),
            listener,
            notifier: notifier.after_spawn(),
            dialer: Dialer::new(
                sockets.clone(),
                sandbox.as_ref().map(Sandbox::entrance).cloned(),
            ),
            _sandbox: sandbox,
            _group_killer: group_killer,
            sockets,
            output,
            panics: is_preloaded.then(PanicReader::default),
            subprocesses: Subprocesses::None,
            stall: Stall::new(name),
        })
    }

    pub(super) async fn run(mut self, env: &Env, host: &mut dyn Host) -> io::Result<ExitStatus> {
        host.started(self.dialer.clone());
        loop {
            let turn = self.await_turn(host);
            self.forward_output(host)?;
            match turn? {
                Turn::Idle(deadline) => {
                    let signal = self.idle(env, host, deadline).await?;
                    let elapsed = env.now().0;
                    self.send(Resume { elapsed, signal })?;
                }
                Turn::Blocked => {
                    self.step(env, None, &mut |_| Poll::Pending).await;
                }
                Turn::Ended => return self.await_exit(host),
            }
        }
    }

    /// Waits until the guest needs a turn, and returns a signal for it or 0.
    async fn idle(
        &mut self,
        env: &Env,
        host: &mut dyn Host,
        deadline: Option<Duration>,
    ) -> io::Result<i32> {
        let signals = &mut |cx: &mut Context<'_>| host.poll_signal(cx);
        let signal = match std::mem::replace(&mut self.subprocesses, Subprocesses::None) {
            Subprocesses::None => {
                self.output.clear()?;
                self.simulate(env, deadline, signals).await
            }
            Subprocesses::Connected => self.step(env, deadline, signals).await,
            Subprocesses::Independent => {
                self.pause(host, None, PATIENCE / 4)?;
                None
            }
        };
        Ok(signal.unwrap_or(0))
    }

    /// Lets the simulation run until it uses a socket or has a signal, and returns that or 0.
    /// Returns `None` if `deadline` comes first.
    async fn simulate(
        &mut self,
        env: &Env,
        deadline: Option<Duration>,
        signals: &mut Signals<'_>,
    ) -> Option<i32> {
        self.stall.end();
        self.sockets.wake_ready();
        let mut timer = deadline.map(|time| env.sleep_until(MonotonicTime(time)));
        poll_fn(|cx| {
            let has_changed = self.sockets.take_change(cx);
            let is_due = (timer.as_mut()).is_some_and(|timer| timer.as_mut().poll(cx).is_ready());
            match signals(cx) {
                Poll::Pending if has_changed => Poll::Ready(Some(0)),
                Poll::Pending if is_due => Poll::Ready(None),
                signal => signal.map(Some),
            }
        })
        .await
    }

    /// Lets the simulation run for one step. If that brings nothing, the subprocesses get as much
    /// real time.
    async fn step(
        &mut self,
        env: &Env,
        deadline: Option<Duration>,
        signals: &mut Signals<'_>,
    ) -> Option<i32> {
        let start = env.now().0;
        let end = deadline
            .unwrap_or(Duration::MAX)
            .min(start + SUBPROCESS_STEP);
        let signal = self.simulate(env, Some(end), signals).await;
        if signal.is_none() {
            let mut events = self.sockets.awaited();
            events.extend([self.notifier.event(), self.report_event()]);
            poll(&mut events, end.saturating_sub(start));
        }
        signal
    }

    /// Serves the guest until all its threads wait.
    fn await_turn(&mut self, host: &mut dyn Host) -> io::Result<Turn> {
        loop {
            while !self.await_report(host, PATIENCE)? {
                if self.notifier.has_connections()
                    && self.settle(host)? == Subprocesses::Connected
                    && !self.await_report(host, Duration::ZERO)?
                {
                    return Ok(Turn::Blocked);
                }
            }
            match self.receive()? {
                None => return Ok(Turn::Ended),
                Some(Report::Idle(deadline)) => return Ok(Turn::Idle(deadline)),
                Some(Report::Panic(message)) => host.panicked(&message),
                Some(Report::Bound(port, name)) => self.dialer.add(port, name),
                Some(Report::Started) => {
                    (_, self.process) = self.listener.accept(self.child.id())?;
                    self.send(ACCEPTED)?;
                }
                Some(Report::Exec(path)) => {
                    check_successor(Path::new(&path))?;
                    self.send(ACCEPTED)?;
                }
                Some(Report::Settle) => {
                    self.subprocesses = self.settle(host)?;
                    self.send(ACCEPTED)?;
                }
                Some(Report::Connect(address)) => {
                    self.forward_output(host)?;
                    let (stream, _) = self.listener.accept(self.process)?;
                    let is_accepted = host.connect(&address, self.sockets.add(stream)?);
                    self.send(if is_accepted { ACCEPTED } else { REFUSED })?;
                }
            }
        }
    }

    /// Waits until no thread of the guest or its descendants has run between two looks.
    fn settle(&mut self, host: &mut dyn Host) -> io::Result<Subprocesses> {
        let start = real_time();
        loop {
            if let Some(earlier) = tree::resting_state(self.process)
                && !self.serve_calls(host)
            {
                let found = if tree::descendants(self.process)
                    .into_iter()
                    .all(tree::is_dormant)
                {
                    Subprocesses::None
                } else if self.notifier.has_connections() {
                    Subprocesses::Connected
                } else {
                    Subprocesses::Independent
                };
                if tree::resting_state(self.process) == Some(earlier) {
                    return Ok(found);
                }
            }

            let waited = real_time() - start;
            if waited > MAX_SETTLING {
                return Ok(Subprocesses::Independent);
            }
            self.pause(host, None, (waited / 4).clamp(MIN_PAUSE, PATIENCE))?;
        }
    }

    /// The process may outlive its connection, as after an `exec` that no hook has seen.
    fn await_exit(&mut self, host: &mut dyn Host) -> io::Result<ExitStatus> {
        while !has_exited(&self.child) {
            self.pause(host, None, MIN_PAUSE)?;
        }
        self.output.finish(&mut |line| host.log(line))?;
        self.kill();
        self.child.wait()
    }

    fn await_report(&mut self, host: &mut dyn Host, limit: Duration) -> io::Result<bool> {
        Ok(!self.control.buffer().is_empty()
            || self.pause(host, Some(self.report_event()), limit)?)
    }

    /// Waits for `event` or a socket call, and returns whether `event` has come. Fails if the
    /// program is no longer wanted.
    fn pause(
        &mut self,
        host: &mut dyn Host,
        event: Option<pollfd>,
        limit: Duration,
    ) -> io::Result<bool> {
        let mut events = [event.unwrap_or(real::file(-1, 0)), self.notifier.event()];
        poll(&mut events, limit);
        if events[1].revents != 0 {
            self.serve_calls(host);
        }

        self.stall.observe(self.process)?;
        let has_come = events[0].revents != 0;
        if !has_come && host.is_stopped() {
            return Err(io::Error::other("the program was stopped during its turn"));
        }
        Ok(has_come)
    }

    fn serve_calls(&mut self, host: &mut dyn Host) -> bool {
        let has_served = self.notifier.serve(&mut |address, stream| {
            Ok(host.connect(&address.to_string(), self.sockets.add(stream)?))
        });
        for (port, name) in self.notifier.take_listeners() {
            self.dialer.add(port, name);
        }
        has_served
    }

    fn report_event(&self) -> pollfd {
        real::file(self.control.get_ref().as_raw_fd(), libc::POLLIN)
    }

    /// Returns the next report, or `None` if the connection has ended.
    fn receive(&mut self) -> io::Result<Option<Report>> {
        let mut line = vec![];
        match self.control.read_until(b'\n', &mut line) {
            Ok(_) if line.pop() == Some(b'\n') => {}
            Err(error) if error.kind() != ErrorKind::ConnectionReset => return Err(error),
            _ => return Ok(None),
        }
        let report = Report::parse(&String::from_utf8_lossy(&line));
        let malformed =
            || io::Error::other("the program wrote to a descriptor that is not its own");
        report.map(Some).ok_or_else(malformed)
    }

    fn send(&mut self, message: impl Display) -> io::Result<()> {
        let line = format!("{message}\n");
        match self.control.get_mut().write_all(line.as_bytes()) {
            // The next `receive` finds that the process has ended.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }

    fn forward_output(&mut self, host: &mut dyn Host) -> io::Result<()> {
        self.output.forward(&mut |line| {
            host.log(line);
            if let Some(message) = self.panics.as_mut().and_then(|panics| panics.read(line)) {
                host.panicked(&message);
            }
        })?;
        if let Some(text) = self.output.unfinished_line() {
            host.log_unfinished(&text);
        }
        Ok(())
    }

    /// Kills the child's process group, which has its orphans, and the descendants that left it.
    /// The child must not have been waited for, so that its ID is still its own.
    fn kill(&mut self) {
        let child = self.child.id();
        let descendants = tree::descendants(child);
        // SAFETY: They have no preconditions, and fail only for processes that are gone.
        unsafe {
            libc::killpg(child as libc::pid_t, libc::SIGKILL);
            for process in [child].into_iter().chain(descendants) {
                libc::kill(process as libc::pid_t, libc::SIGKILL);
            }
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.kill();
            let _ = self.child.wait();
        }
        self.sockets.end_all();
    }
}

/// Starts a shell in the process group `group` that kills it if this process ends without dropping
/// the result. Ctrl-C does not reach that group, and the kernel ends only the guest itself.
fn start_group_killer(group: u32) -> io::Result<(Process, PipeWriter)> {
    let (input, lifeline) = io::pipe()?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "trap '' HUP INT TERM; read line; kill -s KILL 0"]);
    shell
        .stdin(input)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let shell = shell.process_group(group.cast_signed()).spawn()?;
    Ok((Process::from(shell), lifeline))
}

/// Fails if the guest's next program would not use the hooks. The guest itself finds out about a
/// file that cannot run at all.
fn check_successor(path: &Path) -> io::Result<()> {
    match executable::resolve(path, None) {
        Err(cause) if !cause.is_unreadable() => Err(cause.into()),
        _ => Ok(()),
    }
}

/// Unlike `try_wait`, this leaves the child to be waited for.
fn has_exited(child: &Process) -> bool {
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: Zeros are a valid `siginfo_t`.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        real::waitid(libc::P_PID, child.id(), &raw mut info, options) < 0 || info.si_signo != 0
    }
}

/// Waits for any of `events`. A signal may end that early.
fn poll(events: &mut [pollfd], limit: Duration) {
    let count = events.len() as libc::nfds_t;
    // SAFETY: The pointer and the count are those of one slice.
    unsafe { real::poll(events.as_mut_ptr(), count, limit.as_millis() as i32) };
}
