//! The description of a program, and the command that starts it as a guest.

use super::{
    entry::Caller,
    executable, library,
    listener::Listener,
    mounts::Mounts,
    paced::Paced,
    protocol::{
        FILE_PREFIX, MOUNT_SEPARATOR, MOUNTS_VARIABLE, PRELOAD_VARIABLE, READ_ONLY, START_VARIABLE,
        Start, anchor, preload_value,
    },
    sandbox::Sandbox,
    search::find_program,
    turns::{Guest, Host},
};
use luthier_env::Env;
use std::{
    ffi::{OsStr, OsString},
    io,
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        process::CommandExt,
    },
    path::{self, Path, PathBuf},
    process::{Command, ExitCode, ExitStatus, Termination},
    time::Duration,
};

/// The variables that are set to 1 for an executable. Python then logs each line at its time, and
/// finds the same cached bytecode in every run.
const PYTHON_SWITCHES: [&str; 2] = ["PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE"];
/// The environment is padded to a multiple of this size.
const ENVIRONMENT_BLOCK_BYTES: usize = 16 << 10;
/// The variables of the test that a guest inherits.
const INHERITED: [&str; 4] = ["LD_LIBRARY_PATH", "LLVM_PROFILE_FILE", "PATH", "RUST_LOG"];

/// A program's `main` function or executable, with its arguments and environment, for `process_main`.
#[derive(Clone, Debug)]
#[must_use = "nothing runs before process_main()"]
pub struct Main {
    code: Code,
    mode: Mode,
    /// Whether its subprocesses can listen, and see its read-only mounts without a namespace.
    shares_pod: bool,
    directory: Option<PathBuf>,
    mounts: Mounts,
    args: Vec<OsString>,
    /// The environment. Of two values for one name, the later counts.
    variables: Vec<(OsString, OsString)>,
}

#[derive(Clone, Debug)]
enum Code {
    /// The addresses of a function of this binary and of its caller, less [`anchor`].
    Function {
        main: usize,
        caller: usize,
    },
    Executable(PathBuf),
}

/// The ways to run a program. Each later one overrides those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Hooked,
    HookedInSandbox,
    RealTimeInSandbox,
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

        Self::of(Code::Function {
            main: (main as usize).wrapping_sub(anchor()),
            caller: (call::<T> as Caller as usize).wrapping_sub(anchor()),
        })
    }

    /// Creates a program from a binary or a script, which needs neither Luthier nor `interpose!()`.
    /// A name without a slash is looked up in the test's `PATH`.
    ///
    /// In virtual time it preloads a library that replaces functions of glibc, which is
    /// experimental. [`check_virtual_time`](super::check_virtual_time) reports whether it can.
    pub fn executable(path: impl Into<PathBuf>) -> Self {
        let name = path.into();
        let found = find_program(&name, std::env::var_os("PATH").as_deref());
        Self::of(Code::Executable(
            found
                .and_then(|path| path::absolute(path).ok())
                .unwrap_or(name),
        ))
    }

    fn of(code: Code) -> Self {
        Self {
            code,
            mode: Mode::Hooked,
            shares_pod: false,
            directory: None,
            mounts: Mounts::default(),
            args: vec![],
            variables: vec![],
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

    /// Sets `variable` to the path of a file that holds `content`. It is refused for an executable.
    #[doc(hidden)]
    pub fn with_file(self, variable: &str, content: &str) -> Self {
        self.with_env(format!("{FILE_PREFIX}{variable}"), content)
    }

    /// Sets the working directory. The default is that of the test.
    pub fn with_current_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Runs the program in namespaces of its own. It then cannot change the machine's files, read
    /// the user's kubeconfig, or see other processes, and all that it starts ends with it.
    ///
    /// This needs Linux 5.12, and either root or user namespaces. Otherwise the program's start
    /// fails with the remedy. It guards against mistakes, not against a hostile program.
    pub fn with_sandbox(mut self) -> Self {
        self.mode = self.mode.max(Mode::HookedInSandbox);
        self
    }

    /// Runs an executable without hooks in a sandbox, and holds the simulation to real time.
    #[doc(hidden)]
    pub fn with_real_time(mut self) -> Self {
        if self.is_executable() {
            self.mode = Mode::RealTimeInSandbox;
        }
        self
    }

    /// Lets subprocesses listen, and see the read-only mounts even without a mount namespace. Each
    /// of their calls with a path then waits for the simulation.
    #[doc(hidden)]
    pub fn with_shared_pod(mut self) -> Self {
        self.shares_pod = true;
        self
    }

    /// Sets the program's view of files. Without a mount namespace, the hooks imitate it.
    #[doc(hidden)]
    pub fn with_mounts(mut self, mounts: Mounts) -> Self {
        self.mounts = mounts;
        self
    }

    #[doc(hidden)]
    pub fn is_executable(&self) -> bool {
        matches!(self.code, Code::Executable(_))
    }

    #[doc(hidden)]
    pub fn has_sandbox(&self) -> bool {
        self.mode != Mode::Hooked
    }

    #[doc(hidden)]
    pub fn args(&self) -> &[OsString] {
        &self.args
    }

    #[doc(hidden)]
    pub fn variables(&self) -> &[(OsString, OsString)] {
        &self.variables
    }

    #[doc(hidden)]
    pub fn mounts(&self) -> &Mounts {
        &self.mounts
    }

    /// Returns what no mount may hide: the program, its interpreters and its working directory.
    #[doc(hidden)]
    pub fn paths(&self) -> Vec<PathBuf> {
        let mut paths = match &self.code {
            Code::Function { .. } => Vec::from_iter(std::env::current_exe()),
            Code::Executable(path) => self
                .resolve(path)
                .unwrap_or_else(|cause| vec![path.clone(), cause.path]),
        };
        paths.extend(path::absolute(
            self.directory.as_deref().unwrap_or(Path::new(".")),
        ));
        paths
    }

    /// Runs the program to its end. It blocks during the program's turns, and dropping the future
    /// kills the process.
    ///
    /// # Errors
    /// Fails if the program cannot have the hooks, or if the system refuses a process or a socket.
    #[doc(hidden)]
    pub async fn run(&self, name: &str, env: &Env, host: &mut dyn Host) -> io::Result<ExitStatus> {
        if self.mode == Mode::RealTimeInSandbox {
            let program = Paced::spawn(self.command(name)?, self.sandbox(name)?)?;
            return program.run(env, host).await;
        }
        self.spawn(name, env)?.run(env, host).await
    }

    fn sandbox(&self, name: &str) -> io::Result<Sandbox> {
        let directory = self.directory.as_deref().unwrap_or(Path::new("."));
        Sandbox::create(name, &self.mounts, directory, &self.paths())
    }

    fn spawn(&self, name: &str, env: &Env) -> io::Result<Guest> {
        let mut command = self.command(name)?;
        let library = match &self.code {
            Code::Function { .. } if super::is_interposed() => None,
            Code::Function { .. } => {
                return Err(io::Error::other("this binary lacks `interpose!();`"));
            }
            Code::Executable(path) => {
                self.resolve(path)?;
                let others = self.variable(PRELOAD_VARIABLE).map(OsStr::as_bytes);
                command.env(
                    PRELOAD_VARIABLE,
                    OsString::from_vec(preload_value(libc::STDOUT_FILENO, others)),
                );
                Some(library::open()?)
            }
        };

        let sandbox = if self.mode == Mode::Hooked {
            self.apply_mounts(&mut command)?;
            None
        } else {
            Some(self.sandbox(name)?)
        };
        let listener = Listener::open(sandbox.as_ref().map(Sandbox::entrance))?;
        command.env(START_VARIABLE, self.start(env, &listener).to_string());
        pad_environment(&mut command);
        // SAFETY: Both are plain system calls.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as usize);
                // A container may forbid this, which `has_fixed_addresses` reports.
                libc::personality(libc::ADDR_NO_RANDOMIZE as _);
                Ok(())
            })
        };
        let pod = (self.shares_pod && sandbox.is_none()).then(|| {
            let imitated = Some(self.mounts.clone()).filter(|_| !Mounts::are_supported());
            imitated.unwrap_or_default()
        });
        Guest::spawn(name, command, listener, library, sandbox, pod)
    }

    /// Returns the command with the program's arguments, environment and working directory.
    fn command(&self, name: &str) -> io::Result<Command> {
        let mut names = self.variables.iter().map(|(name, _)| name.as_bytes());
        if self.is_executable() && names.any(|name| name.starts_with(FILE_PREFIX.as_bytes())) {
            return Err(io::Error::other(
                "Main::with_file needs a function: give an executable its files with PodOptions",
            ));
        }

        let mut command = Command::new(match &self.code {
            Code::Function { .. } => Path::new("/proc/self/exe"),
            Code::Executable(path) => path,
        });
        command.args(&self.args).env_clear().process_group(0);
        // An interpreter finds its installation through its own name.
        if self.is_executable() {
            command.envs(PYTHON_SWITCHES.map(|switch| (switch, "1")));
        } else {
            command.arg0(name);
        }

        command.envs(
            INHERITED
                .iter()
                .filter_map(|v| Some((v, std::env::var_os(v)?))),
        );
        // A pod has its name there. A report has no use for colours.
        command.env("HOSTNAME", name).env("NO_COLOR", "1");
        command.envs(self.variables.iter().cloned());

        if let Some(directory) = &self.directory {
            if !directory.is_dir() {
                let message = format!("the working directory {directory:?} is not a folder");
                return Err(io::Error::new(io::ErrorKind::NotFound, message));
            }
            command.current_dir(directory);
        }
        Ok(command)
    }

    fn start(&self, env: &Env, listener: &Listener) -> Start {
        let (main, caller) = match self.code {
            Code::Function { main, caller } => (main, caller),
            Code::Executable(_) => (0, 0),
        };
        let elapsed = env.now().0;
        Start {
            main,
            caller,
            control: libc::STDIN_FILENO,
            library: self.is_executable().then_some(libc::STDOUT_FILENO),
            seed: env.rng("guest").next_u64(),
            wall_start: Duration::from_nanos(env.wall().0).saturating_sub(elapsed),
            elapsed,
            listener: listener.name.clone(),
        }
    }

    fn apply_mounts(&self, command: &mut Command) -> io::Result<()> {
        if self.mounts.iter().next().is_none() {
            return Ok(());
        }
        if Mounts::are_supported() {
            return self.mounts.enter_before_exec(command);
        }

        let mut fields: Vec<&[u8]> = vec![];
        for (seen, real) in self.mounts.iter().rev() {
            for path in [seen, real] {
                fields.push(path.components().as_path().as_os_str().as_bytes());
            }
            let is_read_only = self.mounts.is_read_only(seen);
            fields.push(if is_read_only { READ_ONLY } else { &[] });
        }
        command.env(
            MOUNTS_VARIABLE,
            OsString::from_vec(fields.join(&MOUNT_SEPARATOR)),
        );
        Ok(())
    }

    fn resolve(&self, path: &Path) -> Result<Vec<PathBuf>, executable::Unsupported> {
        let inherited = std::env::var_os("PATH");
        executable::resolve(path, self.variable("PATH").or(inherited.as_deref()))
    }

    fn variable(&self, name: &str) -> Option<&OsStr> {
        let (_, value) = self.variables.iter().rfind(|(own, _)| own == name)?;
        Some(value)
    }
}

/// Gives the main thread's stack, which lies below the environment, the same address under every
/// shell. Some hash seeds come from it.
fn pad_environment(command: &mut Command) {
    // The kernel aligns the strings and their pointers separately, to two pointers.
    if !command.get_envs().len().is_multiple_of(2) {
        command.env(format!("{START_VARIABLE}_EVEN"), "");
    }
    let sizes = command.get_envs().map(|(name, value)| {
        name.len() + value.map_or(0, OsStr::len) + "=\0".len() + size_of::<usize>()
    });
    let missing = ENVIRONMENT_BLOCK_BYTES - sizes.sum::<usize>() % ENVIRONMENT_BLOCK_BYTES;
    command.env(format!("{START_VARIABLE}_PADDING"), " ".repeat(missing));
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
