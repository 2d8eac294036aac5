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
    /// The queue in which it waits, which the servers must declare
    #[arg(long)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The gang that it is a member of
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<Gang>,
    /// The program and its arguments. It can write a result to the file $JOB_RESULT.
    #[arg(last = true, required = true)]
    pub command: Vec<String>,
}

/// Jobs that start together, once there are slots for all, and are retried together.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Gang {
    /// The name that its members share.
    pub name: String,
    /// The number of its members.
    pub size: u32,
}

impl Job {
    /// Creates a job that runs a shell script once.
    pub fn shell(script: &str) -> Self {
        Self {
            command: vec!["sh".into(), "-c".into(), script.into()],
            ..Self::default()
        }
    }

    /// Returns `size` copies of the job as the gang `name`. Each is named `NAME-RANK`.
    pub fn into_gang(self, name: &str, size: u32) -> Vec<(String, Self)> {
        let gang = Some(Gang {
            name: name.to_owned(),
            size,
        });
        let member = Self { gang, ..self };

        // Ranks follow the order of the names, so all numbers need as many digits.
        let digits = size.saturating_sub(1).to_string().len();
        let names = (0..size).map(|rank| format!("{name}-{rank:0digits$}"));
        names.map(|name| (name, member.clone())).collect()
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
        let mut policy = Policy::new()
            .with_restart(Restart::OnFailure)
            .with_restart_limit(self.retries)
            .with_expiry(RETENTION);
        if let Some(queue) = &self.queue {
            policy = policy.with_queue(queue);
        }
        if let Some(gang) = &self.gang {
            policy = policy.with_gang(&gang.name, gang.size);
        }
        policy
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
