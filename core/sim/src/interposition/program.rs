//! The simulation's side of a guest: its start, its turns and its output.

use super::{
    guest::{Caller, memory_file},
    protocol::{ACCEPTED, FILE_PREFIX, REFUSED, Report, Resume, START_VARIABLE, Start, anchor},
    socket::{Socket, Sockets},
};
use luthier_env::{Env, MonotonicTime};
use std::{
    ffi::OsString,
    fmt::Display,
    fs::File,
    future::poll_fn,
    io::{self, BufRead, BufReader, ErrorKind, Read, Seek, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        linux::net::SocketAddrExt,
        unix::{
            net::{SocketAddr, UnixListener, UnixStream},
            process::CommandExt,
        },
    },
    process::{Child, Command, ExitCode, ExitStatus, Termination},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

/// The real time between two checks whether a guest that keeps its turn is still wanted.
const PATIENCE: Duration = Duration::from_millis(200);
/// Longer lines of output are split.
const MAX_LINE_BYTES: u64 = 8192;
/// The variables of the test that a guest inherits.
const INHERITED: [&str; 4] = ["LD_LIBRARY_PATH", "LLVM_PROFILE_FILE", "PATH", "RUST_LOG"];

/// A program's `main` function with its arguments and environment, for `process_main`.
#[derive(Clone, Debug)]
#[must_use = "nothing runs before process_main()"]
pub struct Main {
    main: usize,
    caller: usize,
    args: Vec<OsString>,
    /// The environment. Of two values for one name, the later counts.
    variables: Vec<(OsString, OsString)>,
    /// Variables that name a file, each with that file's content.
    files: Vec<(String, String)>,
}

/// The surroundings of a running [`Main`].
pub trait Host: Send {
    /// Takes a connection to `host:port`, or returns false to refuse it.
    fn connect(&mut self, host: &str, socket: Socket) -> bool;

    /// Takes a line of standard output or standard error.
    fn log(&mut self, line: &str);

    /// Takes the message of a panic that does not end the program.
    fn panicked(&mut self, message: &str);

    /// Returns the next signal for the program.
    fn poll_signal(&mut self, cx: &mut Context<'_>) -> Poll<i32>;

    /// Returns whether to give up a program that never waits.
    fn is_stopped(&self) -> bool;
}

/// A running program. Dropping it kills the process.
struct Guest {
    process: Child,
    control: BufReader<UnixStream>,
    listener: UnixListener,
    sockets: Arc<Sockets>,
    connections: u64,
    output: File,
    /// Output that does not make a whole line yet.
    line: Vec<u8>,
}

/// The end of a guest's turn.
enum Turn {
    Idle(Option<Duration>),
    Ended,
}

impl Main {
    /// Creates a program without arguments. Of the test's environment it inherits `RUST_LOG` and
    /// `PATH`. `main` may have `#[tokio::main]`, or be a closure that captures nothing.
    pub fn new<T: Termination>(main: fn() -> T) -> Self {
        unsafe fn call<T: Termination>(main: usize) -> i32 {
            // SAFETY: `new` pairs this function with the address of a `fn() -> T`.
            let code = unsafe { std::mem::transmute::<usize, fn() -> T>(main) }().report();
            let status = (0..=u8::MAX).find(|status| ExitCode::from(*status) == code);
            status.map_or(1, i32::from)
        }

        Self {
            main: (main as usize).wrapping_sub(anchor()),
            caller: (call::<T> as Caller as usize).wrapping_sub(anchor()),
            args: vec![],
            variables: vec![],
            files: vec![],
        }
    }

    /// Adds arguments, which follow the name of the process in `std::env::args`.
    pub fn with_args(mut self, args: impl IntoIterator<Item: Into<OsString>>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable. `KUBECONFIG` is always that of the test cluster.
    pub fn with_env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.variables.push((name.into(), value.into()));
        self
    }

    /// Sets `variable` to the path of a file that holds `content`.
    #[doc(hidden)]
    pub fn with_file(mut self, variable: &str, content: &str) -> Self {
        self.files.push((variable.to_owned(), content.to_owned()));
        self
    }

    /// Runs the program to its end. It blocks during the program's turns, and dropping the future
    /// kills the process.
    ///
    /// # Errors
    /// Fails if the binary lacks `interpose!()`, or if the system refuses a process or a socket.
    #[doc(hidden)]
    pub async fn run(&self, name: &str, env: &Env, host: &mut dyn Host) -> io::Result<ExitStatus> {
        let mut guest = self.spawn(name, env)?;
        loop {
            let turn = guest.await_turn(host);
            guest.forward_output(host)?;
            let Turn::Idle(deadline) = turn? else {
                if !guest.line.is_empty() {
                    host.log(&String::from_utf8_lossy(&guest.line));
                }
                return guest.process.wait();
            };
            guest.sockets.wake_ready();

            let mut timer = deadline.map(|time| env.sleep_until(MonotonicTime(time)));
            let signal = poll_fn(|cx| {
                let has_changed = guest.sockets.take_change(cx);
                let is_due = (timer.as_mut()).is_some_and(|t| t.as_mut().poll(cx).is_ready());
                match host.poll_signal(cx) {
                    Poll::Pending if has_changed || is_due => Poll::Ready(0),
                    signal => signal,
                }
            })
            .await;
            let elapsed = env.now().0;
            guest.send(Resume { elapsed, signal })?;
        }
    }

    fn spawn(&self, name: &str, env: &Env) -> io::Result<Guest> {
        if !super::is_interposed() {
            return Err(io::Error::other("this binary lacks `interpose!();`"));
        }
        let (control, guests_control) = UnixStream::pair()?;
        control.set_read_timeout(Some(PATIENCE))?;
        let (listener, listener_name) = listen()?;
        // All copies of the descriptor share one offset, which `forward_output` rewinds.
        let output = memory_file()?;
        let elapsed = env.now().0;
        let start = Start {
            main: self.main,
            caller: self.caller,
            seed: env.rng("guest").next_u64(),
            wall_start: Duration::from_nanos(env.wall().0).saturating_sub(elapsed),
            elapsed,
            listener: listener_name,
        };

        let mut command = Command::new("/proc/self/exe");
        command.arg0(name).args(&self.args).env_clear();
        command.envs(
            INHERITED
                .iter()
                .filter_map(|v| Some((v, std::env::var_os(v)?))),
        );
        // A pod has its name there. A report has no use for colours.
        command.env("HOSTNAME", name).env("NO_COLOR", "1");
        command.envs(self.variables.iter().cloned());
        for (variable, content) in &self.files {
            command.env(format!("{FILE_PREFIX}{variable}"), content);
        }
        command.env(START_VARIABLE, start.to_string());
        command.stdin(OwnedFd::from(guests_control));
        command.stdout(output.try_clone()?);
        command.stderr(output.try_clone()?);
        // SAFETY: Both are plain system calls.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as usize);
                // A container may forbid this, which `has_fixed_addresses` reports.
                libc::personality(libc::ADDR_NO_RANDOMIZE as _);
                Ok(())
            })
        };
        Ok(Guest {
            process: command.spawn()?,
            control: BufReader::new(control),
            listener,
            sockets: Arc::default(),
            connections: 0,
            output,
            line: vec![],
        })
    }
}

/// Returns whether the system lets a guest have the same addresses at each start. hashbrown derives
/// its hash seeds from them.
pub fn has_fixed_addresses() -> bool {
    // SAFETY: The setting is this thread's own, matters only to a later exec, and is restored.
    unsafe {
        let earlier = libc::personality(libc::ADDR_NO_RANDOMIZE as _);
        earlier >= 0 && libc::personality(earlier as _) >= 0
    }
}

/// Opens an abstract socket whose name has the same length in every run.
fn listen() -> io::Result<(UnixListener, String)> {
    static LISTENERS: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = LISTENERS.fetch_add(1, Relaxed);
        let name = format!("luthier-{:08x}-{number:08x}", std::process::id());
        match UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?) {
            // A process in another PID namespace has the same ID.
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => {
                let listener = bound?;
                listener.set_nonblocking(true)?;
                return Ok((listener, name));
            }
        }
    }
}

impl Guest {
    /// Serves the guest until all its threads wait.
    fn await_turn(&mut self, host: &mut dyn Host) -> io::Result<Turn> {
        while let Some(report) = self.receive(host)? {
            match report {
                Report::Idle(deadline) => return Ok(Turn::Idle(deadline)),
                Report::Panic(message) => host.panicked(&message),
                Report::Connect(address) => {
                    self.forward_output(host)?;
                    let is_accepted = host.connect(&address, self.accept()?);
                    self.send(if is_accepted { ACCEPTED } else { REFUSED })?;
                }
            }
        }
        Ok(Turn::Ended)
    }

    /// Returns the next report, or `None` if the process has ended.
    fn receive(&mut self, host: &dyn Host) -> io::Result<Option<Report>> {
        let mut line = vec![];
        loop {
            match self.control.read_until(b'\n', &mut line) {
                Ok(_) if line.pop() == Some(b'\n') => break,
                Ok(_) => return Ok(None),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(None),
                Err(error) if error.kind() == ErrorKind::WouldBlock && !host.is_stopped() => {}
                Err(error) => return Err(error),
            }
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

    /// Returns the guest's new connection. Any local process can reach an abstract socket.
    fn accept(&mut self) -> io::Result<Socket> {
        loop {
            let (stream, _) = self.listener.accept()?;
            if peer_process(&stream) == self.process.id() {
                self.connections += 1;
                return self.sockets.add(self.connections, stream);
            }
        }
    }

    fn forward_output(&mut self, host: &mut dyn Host) -> io::Result<()> {
        if self.output.stream_position()? == 0 {
            return Ok(());
        }
        self.output.rewind()?;
        let mut output = BufReader::new(&self.output);
        loop {
            let room = MAX_LINE_BYTES - self.line.len() as u64;
            let count = (&mut output).take(room).read_until(b'\n', &mut self.line)?;
            if self.line.pop_if(|byte| *byte == b'\n').is_none() && (count as u64) < room {
                break;
            }
            host.log(&String::from_utf8_lossy(&self.line));
            self.line.clear();
        }
        self.output.set_len(0)?;
        self.output.rewind()
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Both fail only for a process that is already gone.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the ID of the process that connected `stream`, or 0.
fn peer_process(stream: &UnixStream) -> u32 {
    // SAFETY: Zeros are valid credentials, and the length is their size.
    unsafe {
        let mut peer: libc::ucred = std::mem::zeroed();
        let mut length = size_of_val(&peer) as libc::socklen_t;
        let fd = stream.as_raw_fd();
        let value = (&raw mut peer).cast();
        libc::getsockopt(
            fd,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            value,
            &raw mut length,
        );
        peer.pid as u32
    }
}
