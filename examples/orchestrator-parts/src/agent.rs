//! A job, and the control loop that runs it on its host.

use async_trait::async_trait;
use luthier::{
    core::{ControlLoop, Ctx, Next, Sources},
    fleet::{Mirror, parts::Workload},
    runtime::{ContainerConfig, ContainerRuntime, SandboxConfig, Simulated},
    sched::{PodInfo, Resources},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The value of `jobs/NAME`. The scheduler writes its host, and the agent its exit code.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Job {
    host: Option<String>,
    pub(crate) exit: Option<i32>,
}

impl Workload for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(1_000, 0))
    }

    fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    fn set_host(&mut self, host: Option<String>) {
        self.host = host;
    }

    fn is_finished(&self) -> bool {
        self.exit.is_some()
    }
}

/// The loop that runs the jobs of one host, and removes all others from its runtime.
pub(crate) struct Agent {
    pub(crate) host: &'static str,
    pub(crate) jobs: Mirror<Job>,
    pub(crate) runtime: Simulated,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    #[error(transparent)]
    Runtime(#[from] luthier::runtime::Error),
    #[error(transparent)]
    Store(#[from] luthier::store::Error),
}

#[async_trait]
impl ControlLoop for Agent {
    /// The name of a job.
    type Key = String;
    type Error = AgentError;

    fn name(&self) -> &'static str {
        "agent"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.jobs, |job| vec![job.name().to_owned()]);
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next, AgentError> {
        let job = self.jobs.get(name).filter(|job| !job.is_finished());
        let Some(job) = job.filter(|job| job.host() == Some(self.host)) else {
            for sandbox in self.runtime.view(name).await?.sandboxes {
                self.runtime.remove_sandbox(&sandbox.id).await?;
            }
            return Ok(Next::Done);
        };

        // Each of these calls is idempotent.
        let pod = SandboxConfig::new(name, 0u32);
        let main = ContainerConfig::new("main", "job");
        let sandbox = self.runtime.create_sandbox(&pod).await?;
        let id = self.runtime.create(&sandbox.id, &main).await?;
        self.runtime.start(&id).await?;

        let status = self.runtime.view(name).await?;
        if let Some(exit) = status.by_id(&id).and_then(|main| main.state.exit()) {
            let mut finished = job.value().clone();
            finished.exit = Some(exit.code);
            self.jobs.update(&job, &finished).await?;
        }
        Ok(Next::After(EXIT_CHECK_INTERVAL))
    }
}
