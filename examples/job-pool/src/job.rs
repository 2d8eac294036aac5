//! The fleet's unit of work, with the pool's policy for it.

use luthier::fleet::{
    PodInfo, Policy, Resources, Restart, Spec,
    processes::{ProcessConfig, ProcessSpec},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The time for which a finished job stays listed, with its result.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// A command that runs to its end on some agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema, clap::Args)]
pub struct Job {
    /// Waiting jobs start by priority, highest first, and then by age
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    #[serde(default)]
    pub priority: i32,
    /// The number of further attempts after an exit code other than 0
    #[arg(long, default_value_t = 0)]
    #[serde(default)]
    pub retries: u32,
    /// The program and its arguments. It can write a result to the file $JOB_RESULT.
    #[arg(last = true, required = true)]
    pub command: Vec<String>,
}

impl Job {
    /// Creates a job that runs a shell script once.
    pub fn shell(script: &str) -> Self {
        Self {
            command: vec!["sh".into(), "-c".into(), script.into()],
            ..Self::default()
        }
    }
}

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        // An urgent job goes to the head of the queue, but does not end one that is half done.
        pod.with_requests(slots(1))
            .with_priority(self.priority)
            .with_never_preempt(true)
    }

    fn policy(&self) -> Policy {
        Policy::new()
            .with_restart(Restart::OnFailure)
            .with_restart_limit(self.retries)
            .with_expiry(RETENTION)
    }
}

impl ProcessSpec for Job {
    fn process(&self) -> ProcessConfig {
        ProcessConfig::new(&self.command)
    }
}

/// Returns the room for `count` jobs, each of which counts as one core.
pub fn slots(count: u16) -> Resources {
    Resources::new(i64::from(count) * 1_000, 0)
}
