//! The operator's program, the clock that it can run by, and its isolation.

use crate::{
    Context, Failure, Outcome,
    args::explore::{Clock, Explore},
};
use luthier_sim::interposition::{check_sandbox, check_virtual_time};
use luthier_testing::{Main, PodOptions};
use std::{
    error::Error,
    fmt, io,
    path::{self, Path},
    time::Duration,
};

const DEFAULT_PATIENCE: Duration = Duration::from_secs(20);
const SHELL: &str = "bash";
/// The script of the shell that has the hooks. A second command keeps it from using `exec`.
const OUTER_SCRIPT: &str = r#""$BASH" "$@"; exit"#;
/// The script of its child. The clock of a run stands still while a subprocess sleeps, unless that
/// has a connection, so this shell holds one for as long as the program runs.
const INNER_SCRIPT: &str = r#"exec {api}<>"/dev/tcp/$KUBERNETES_SERVICE_HOST/$KUBERNETES_SERVICE_PORT" && (exec -- "$@" {api}>&-); exit"#;
const WITHOUT_SANDBOX: &str = "To search without the sandbox, as in a container that holds nothing of value, add --no-sandbox";

#[derive(Clone)]
pub(super) struct Program {
    pub(super) main: Main,
    pub(super) mode: Mode,
    pub(super) isolation: Isolation,
    /// The time that it may take to recover, if it runs in real time.
    pub(super) patience: Duration,
}

/// The means that keep the program and the steps' commands from the machine.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Isolation {
    Sandbox,
    /// Without namespaces, only the hooks and their seccomp filter remain.
    Hooks,
}

#[derive(Clone)]
pub(super) enum Mode {
    Virtual,
    Real { reason: String },
}

impl Program {
    /// Checks that the program can run on this machine, and chooses its mode.
    pub(super) fn new(flags: &Explore) -> Outcome<Self> {
        let path = Path::new(&flags.program[0]);
        let mode = match (check_virtual_time(path), flags.time) {
            (Err(why), _) if why.is_unreadable() => return Err(why.into()),
            (Err(why), Clock::Virtual) => return Err(why).context("--time virtual"),
            (Err(why), Clock::Auto) => Mode::Real {
                reason: why.to_string(),
            },
            (_, Clock::Real) => Mode::Real {
                reason: "--time real is set".to_owned(),
            },
            (Ok(()), _) => Mode::Virtual,
        };

        let isolation = if flags.no_sandbox {
            Isolation::Hooks
        } else {
            check_sandbox()
                .map_err(|error| format!("{}\n{WITHOUT_SANDBOX}", with_remedy(error)))?;
            Isolation::Sandbox
        };
        let main = match (&mode, isolation) {
            (Mode::Real { .. }, Isolation::Hooks) => {
                check_shell().context("--no-sandbox needs bash in real time")?;
                let has_folder = flags.program[0].contains('/');
                let program = if has_folder {
                    path::absolute(path)?
                } else {
                    path.to_owned()
                };
                as_subprocess(&[program.to_string_lossy().into_owned()])
            }
            _ => Main::executable(path),
        };
        Ok(Self {
            main: isolation.confine(main),
            mode,
            isolation,
            patience: flags.patience.unwrap_or(DEFAULT_PATIENCE),
        })
    }

    /// Returns the protections that are missing, and what a search therefore leaves untested.
    pub(super) fn caveats(&self) -> Vec<&'static str> {
        let unprotected = "there is no sandbox: the program and the commands get none of your \
            variables and no network, but can read and change your files, credentials included, \
            and signal your processes. Runs may share /tmp";
        let untested = match self.mode {
            Mode::Virtual => {
                "without the sandbox, a subprocess of the program may not find the files of its \
                 account and volumes"
            }
            Mode::Real { .. } => {
                "in real time without the sandbox, the program cannot resolve names, so the \
                 replies under `hosts` are not tested. It may not find its writable volumes"
            }
        };
        match self.isolation {
            Isolation::Sandbox => vec![],
            Isolation::Hooks => vec![unprotected, untested],
        }
    }
}

impl Isolation {
    pub(super) fn confine(self, main: Main) -> Main {
        match self {
            Self::Sandbox => main.with_sandbox(),
            Self::Hooks => main,
        }
    }

    pub(super) fn pod_options(self, options: PodOptions) -> PodOptions {
        match self {
            Self::Sandbox => options,
            Self::Hooks => options.with_hooks_in_real_time(),
        }
    }
}

/// Checks that this machine has the shell of [`as_subprocess`].
pub(super) fn check_shell() -> Outcome {
    Ok(check_virtual_time(Path::new(SHELL))?)
}

/// Returns a shell that runs `words` as a subprocess, which may be any program. That has the real
/// clock, the run's clock follows it, and its connections lead to the run even without a sandbox.
pub(super) fn as_subprocess(words: &[String]) -> Main {
    Main::executable(SHELL)
        .with_args(["--norc", "-c", OUTER_SCRIPT, SHELL])
        .with_args(["--norc", "-c", INNER_SCRIPT, SHELL])
        .with_args(words)
}

/// Names the sysctl or the AppArmor profile that forbids the sandbox.
fn with_remedy(error: io::Error) -> Failure {
    match error.source() {
        Some(cause) if error.kind() == io::ErrorKind::PermissionDenied => {
            let remedy = Failure::from(luthier_rootless::explain_refusal(&cause.to_string()));
            format!("cannot keep the program from the network: {remedy}").into()
        }
        _ => error.into(),
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Virtual => {
                f.write_str("virtual time, because the program is dynamically linked with glibc")
            }
            Self::Real { reason } => write!(f, "real time, because {reason}"),
        }
    }
}
