//! The files through which the driver and a run's supervisor communicate.

use serde::{Deserialize, Serialize};
use std::{fs, io, path::PathBuf};

#[derive(Clone, Debug)]
pub(crate) struct RunDir(pub(crate) PathBuf);

/// The end of a run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) message: Option<String>,
    pub(crate) result: Option<String>,
    /// Whether this machine could not run the job's program, which another may have.
    #[serde(default)]
    pub(crate) blames_machine: bool,
}

impl RunDir {
    /// Returns the path of a FIFO that has a reader for as long as the supervisor lives. A byte in
    /// it stops the job. Unlike a process ID, it never comes to mean another process.
    pub(crate) fn control(&self) -> PathBuf {
        self.0.join("control")
    }

    /// Returns the job's working directory.
    pub(crate) fn work(&self) -> PathBuf {
        self.0.join("work")
    }

    /// Returns the file to which the job can write its result.
    pub(crate) fn result(&self) -> PathBuf {
        self.0.join("result")
    }

    pub(crate) fn write_outcome(&self, outcome: &Outcome) -> io::Result<()> {
        luthier::env::replace_file(&self.outcome(), &serde_json::to_vec(outcome)?)
    }

    pub(crate) fn read_outcome(&self) -> io::Result<Outcome> {
        Ok(serde_json::from_slice(&fs::read(self.outcome())?)?)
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
