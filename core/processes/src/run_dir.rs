//! The files through which the driver and a run's supervisor communicate.

use crate::{
    spec::{ProcessConfig, RESULT_VARIABLE},
    terms::Terms,
};
use luthier_env::{refuse_newer_format, replace_file, replace_file_unsynced};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};
use tokio::process::Command;

const CONFIG_HEADER: &str = "luthier-process 1\n";
/// Only a run with a lease has this version. So a supervisor that would ignore the lease refuses
/// the run, and still takes all others.
const LEASED_CONFIG_HEADER: &str = "luthier-process 2\n";

#[derive(Clone, Debug)]
pub(crate) struct RunDir(pub(crate) PathBuf);

/// The content of a run's file `config`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Launch {
    #[serde(flatten)]
    pub(crate) config: ProcessConfig,
    #[serde(default)]
    pub(crate) terms: Terms,
}

/// The end of a run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) message: Option<String>,
    pub(crate) result: Option<String>,
    /// Whether this machine could not run the run's program, which another may have.
    #[serde(default)]
    pub(crate) blames_machine: bool,
}

/// Creates a directory whose files other users cannot read, unless it exists.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

impl RunDir {
    /// Returns whether a supervisor may have been started. A wrapping driver makes the directory
    /// before that.
    pub(crate) fn has_started(&self) -> io::Result<bool> {
        Ok(self.0.is_dir() && (self.control().try_exists()? || self.outcome().try_exists()?))
    }

    /// Returns the path of a FIFO that has a reader for as long as the supervisor lives. A byte in
    /// it stops the run. Unlike a process ID, it never comes to mean another process.
    pub(crate) fn control(&self) -> PathBuf {
        self.0.join("control")
    }

    /// Returns the run's working directory.
    pub(crate) fn work(&self) -> PathBuf {
        self.0.join("work")
    }

    /// Returns the file to which the run can write its result.
    pub(crate) fn result(&self) -> PathBuf {
        self.0.join("result")
    }

    /// Gives `command` the run's working directory, `variables`, and the path of the result.
    pub(crate) fn enter(&self, command: &mut Command, variables: &BTreeMap<String, String>) {
        command
            .current_dir(self.work())
            .envs(variables)
            .env(RESULT_VARIABLE, self.result());
    }

    /// It is not synced, because only a live run needs it.
    pub(crate) fn write_launch(&self, launch: &Launch) -> io::Result<()> {
        let header = match launch.terms.lease {
            Some(_) => LEASED_CONFIG_HEADER,
            None => CONFIG_HEADER,
        };
        let text = header.to_owned() + &serde_json::to_string(launch)?;
        replace_file_unsynced(&self.config(), text.as_bytes())
    }

    /// Returns `None` for a run that the job pool of 0.1 has started, and `InvalidData` for damage.
    pub(crate) fn read_launch(&self) -> io::Result<Option<Launch>> {
        self.refuse_newer_format()?;
        let path = self.config();
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };

        let json = (text.strip_prefix(CONFIG_HEADER))
            .or_else(|| text.strip_prefix(LEASED_CONFIG_HEADER))
            .unwrap_or_default();
        serde_json::from_str(json).map(Some).map_err(|cause| {
            let why = format!("{} is damaged: {cause}", path.display());
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }

    /// The version of the configuration stands for the whole directory.
    pub(crate) fn refuse_newer_format(&self) -> io::Result<()> {
        refuse_newer_format(&self.config(), LEASED_CONFIG_HEADER)
    }

    pub(crate) fn write_outcome(&self, outcome: &Outcome) -> io::Result<()> {
        replace_file(&self.outcome(), &serde_json::to_vec(outcome)?)
    }

    pub(crate) fn read_outcome(&self) -> io::Result<Outcome> {
        Ok(serde_json::from_slice(&fs::read(self.outcome())?)?)
    }

    fn config(&self) -> PathBuf {
        self.0.join("config")
    }

    fn outcome(&self) -> PathBuf {
        self.0.join("outcome.json")
    }
}

impl Outcome {
    /// Creates the outcome of a run that has failed for another reason than its own exit code.
    pub(crate) fn failure(message: String) -> Self {
        Self {
            code: 125,
            message: Some(message),
            result: None,
            blames_machine: false,
        }
    }
}
