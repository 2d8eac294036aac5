//! The control loop that runs jobs on a node, like the kubelet in Kubernetes.

use crate::{Job, records::NODE_INDEX};
use async_trait::async_trait;
use futures::StreamExt;
use luthier::{
    core::{Cache, ControlLoop, Ctx, Next, Sources},
    fleet::{Mirror, Record},
    net::{AttachKey, AttachRequest, AttachTarget, NetworkPlugin},
    runtime::{ContainerConfig, ContainerRuntime, Hint, SandboxConfig, SandboxNetwork},
};
use std::sync::Arc;

/// The image that every job runs.
pub(crate) const JOB_IMAGE: &str = "pause";
/// The name of a job's only container.
const CONTAINER_NAME: &str = "main";

/// A control loop that runs the jobs assigned to one node, and removes all others from it.
#[derive(Debug)]
pub struct NodeAgent {
    /// The name of the local node.
    pub node: String,
    /// The mirror of all jobs in the cluster, through which their status is written.
    pub jobs: Mirror<Job>,
    /// The runtime that runs the containers.
    pub runtime: Arc<dyn ContainerRuntime>,
    /// The plugin that assigns the jobs' addresses.
    pub network: Arc<dyn NetworkPlugin>,
}

/// An error while starting or removing a job.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The job's status could not be written.
    #[error(transparent)]
    Store(#[from] luthier::store::Error),
    /// A sandbox or container operation failed.
    #[error(transparent)]
    Runtime(#[from] luthier::runtime::Error),
    /// The job's network could not be attached or detached.
    #[error(transparent)]
    Network(#[from] luthier::net::Error),
}

#[async_trait]
impl ControlLoop for NodeAgent {
    type Key = String;
    type Error = AgentError;

    fn name(&self) -> &'static str {
        "node-agent"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        // Changes to this node's jobs in the store.
        let local = self.jobs.subscribe_index(NODE_INDEX, &self.node);
        sources.deltas(local, |job| vec![job.name().to_owned()]);
        // Changes in the runtime, such as a container's exit.
        let (node, jobs) = (self.node.clone(), self.jobs.clone());
        sources.stream(self.runtime.hints().map(move |hint| match hint {
            Hint::Changed(job_name) => vec![job_name],
            // Hints may have been lost, so reconcile all of this node's jobs.
            _ => {
                let local_jobs = jobs.by_index(NODE_INDEX, &node);
                local_jobs.iter().map(|job| job.name().to_owned()).collect()
            }
        }));
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next, AgentError> {
        match self.jobs.get(name) {
            Some(job) if job.node.as_ref() == Some(&self.node) => self.run_job(&job).await?,
            _ => self.remove_job(name).await?,
        }
        Ok(Next::Done)
    }
}

impl NodeAgent {
    /// Starts a job and writes its status. Each step is idempotent, so the job may already run.
    async fn run_job(&self, job: &Record<Job>) -> Result<(), AgentError> {
        let sandbox = self
            .runtime
            .create_sandbox(&SandboxConfig::new(job.name(), 0u32))
            .await?;
        let SandboxNetwork::Simulated(target) = sandbox.network else {
            // This example supports only simulated sandboxes.
            return Ok(());
        };
        let request = AttachRequest::new(attach_key(job.name()), AttachTarget::Simulated(target));
        let attachment = self.network.attach(&request).await?;

        // A container that has exited is restarted under the next attempt number.
        let status = self.runtime.view(job.name()).await?;
        let attempt = match status.container(CONTAINER_NAME) {
            Some(last) if last.state.exit().is_some() => last.attempt + 1,
            Some(last) => last.attempt,
            None => 0,
        };
        let config = ContainerConfig::new(CONTAINER_NAME, JOB_IMAGE).with_attempt(attempt);
        let container = self.runtime.create(&sandbox.id, &config).await?;
        self.runtime.start(&container).await?;

        let updated = Job {
            address: attachment.addresses.first().map(|a| a.addr().to_string()),
            running: true,
            ..job.value().clone()
        };
        if updated != *job.value() {
            // On a conflict, the other write triggers another reconcile.
            self.jobs.update(job, &updated).await?;
        }
        Ok(())
    }

    /// Removes a job's sandboxes and releases its address.
    async fn remove_job(&self, name: &str) -> Result<(), AgentError> {
        for sandbox in self.runtime.view(name).await?.sandboxes {
            self.runtime.remove_sandbox(&sandbox.id).await?;
        }
        self.network.detach(&attach_key(name), None, None).await?;
        Ok(())
    }
}

fn attach_key(job_name: &str) -> AttachKey {
    AttachKey::new("default", job_name, "eth0")
}
