//! The operator's program, and the clock that it can run by.

use crate::{
    Context, Failure, Outcome,
    args::explore::{Clock, Explore},
};
use luthier_sim::interposition::{check_sandbox, check_virtual_time};
use luthier_testing::Main;
use std::{error::Error, fmt, io, path::Path};

pub(super) struct Program {
    pub(super) main: Main,
    pub(super) mode: Mode,
}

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
        check_sandbox().map_err(with_remedy)?;
        let main = Main::executable(path).with_sandbox();
        Ok(Self { main, mode })
    }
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
