//! The pool's settings for the fleet's driver of processes.

use crate::job::Job;
use luthier::fleet::{Env, processes::Processes};
use serde::Serialize;
use std::{io, path::Path};

/// The request for a job's output that agents of every release serve.
#[derive(Debug, Serialize)]
pub struct LogRequest {
    /// Whether the stream stays open until the run ends.
    pub follow: bool,
}

/// Returns the driver of the agent with this data directory, which adopts the jobs that it finds.
pub fn driver(env: &Env, data_dir: &Path) -> io::Result<Processes<Job>> {
    // Jobs get the agent's whole environment, which has only the path of its token.
    let driver = Processes::new(env, data_dir.join("jobs"))?;
    Ok(driver.with_inherited_env(|_| true))
}
