//! The description of a run's process.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, time::Duration};

/// The variable with the path of a run's result.
pub(crate) const RESULT_VARIABLE: &str = "JOB_RESULT";

const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(5);
const MAX_STOP_GRACE: Duration = Duration::from_secs(86_400);

/// Work that [`Processes`](crate::Processes) can run.
pub trait ProcessSpec: Send + Sync + 'static {
    /// Returns the configuration of the process. An update that leaves it equal keeps the run.
    fn process(&self) -> ProcessConfig;
}

/// The command, the variables and the grace period of a run.
///
/// It is a [`ProcessSpec`] itself, so a driver that wraps [`Processes`](crate::Processes) can
/// compute one on the agent's machine. A run with an invalid one exits with code 125 and the
/// reason.
// A run's directory stores it, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProcessConfig {
    /// The program and its arguments. A program without a slash is looked up in the run's `PATH`.
    pub command: Vec<String>,
    /// The variables that are set over the [inherited](crate::Processes::with_inherited_env) ones.
    pub env: BTreeMap<String, String>,
    /// The time between SIGTERM and SIGKILL at a stop, up to a day. The default is 5 s.
    pub stop_grace: Duration,
}

impl ProcessConfig {
    /// Creates the configuration for a program and its arguments, which no shell interprets.
    pub fn new(command: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            command: command.into_iter().map(Into::into).collect(),
            env: BTreeMap::new(),
            stop_grace: DEFAULT_STOP_GRACE,
        }
    }

    /// Sets an environment variable, which must not be `JOB_RESULT`.
    #[must_use]
    pub fn with_env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.insert(name.into(), value.into());
        self
    }

    /// Sets [`stop_grace`](Self::stop_grace).
    #[must_use]
    pub fn with_stop_grace(mut self, grace: Duration) -> Self {
        self.stop_grace = grace;
        self
    }

    /// Rejects what no machine can run.
    pub(crate) fn validate(&self) -> io::Result<()> {
        let invalid = |why: String| Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        if self.command.is_empty() {
            return invalid("the command is empty".into());
        }
        if self.command.iter().any(|word| word.contains('\0')) {
            return invalid("the command contains NUL".into());
        }
        if self.stop_grace > MAX_STOP_GRACE {
            let grace = self.stop_grace;
            return invalid(format!("the grace period {grace:?} exceeds a day"));
        }

        for (name, value) in &self.env {
            if name.is_empty() || name.contains(['=', '\0']) {
                return invalid(format!(
                    "the variable name {name:?} is empty, or contains = or NUL"
                ));
            }
            if value.contains('\0') {
                return invalid(format!("the variable {name} contains NUL"));
            }
            if name == RESULT_VARIABLE {
                return invalid(format!("only the driver can set the variable {name}"));
            }
        }
        Ok(())
    }
}

impl ProcessSpec for ProcessConfig {
    fn process(&self) -> ProcessConfig {
        self.clone()
    }
}
