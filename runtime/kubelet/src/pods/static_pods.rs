//! Static pods: pods from files on the node (Kubernetes: pkg/kubelet/config).
//!
//! [`directory`] turns the files into objects in a cache, on which pod workers act as they do on
//! the API. [`mirror`] copies that cache to the API.

mod directory;
mod manifest;
mod mirror;
mod validation;

#[cfg(test)]
mod tests;

pub(super) use directory::ManifestContext;
pub(super) use mirror::MirrorContext;

use super::PodWorkers;
use crate::agent::{Agent, pod_manager::Source};
use luthier_core::{Options, Runner, ShutdownReport};
use luthier_env::{Cancel, Task};
use std::{sync::Arc, time::Duration};

/// The task that runs the static pods. Dropping it stops the task, and leaves them running.
#[derive(Debug)]
pub(crate) struct StaticPods {
    agent: Arc<Agent>,
    stop: Cancel,
    task: Option<Task<ShutdownReport>>,
}

impl StaticPods {
    /// Starts the static pods, if the agent has a path for them. It does not need the API.
    pub(crate) fn start(agent: &Arc<Agent>) -> Self {
        let stop = Cancel::new();
        let task = agent.pods.config.static_pod_path.clone().map(|path| {
            let mut runner = Runner::new(agent.env.clone());
            let workers = PodWorkers {
                source: Source::Static,
                ..PodWorkers::new(agent.clone(), agent.pods.statics.clone())
            };
            runner.add(workers, Options::default());
            let own = agent.clone();
            let follow = async move { directory::follow(own.manifest_context(), path).await };
            runner.service("static pod manifests", |_, cancel| async move {
                luthier_env::select! { () = cancel.cancelled() => {}, () = follow => {} }
            });
            agent.env.spawn("static pods", runner.run(stop.clone()))
        });
        Self {
            agent: agent.clone(),
            stop,
            task,
        }
    }

    /// Maintains the mirror pods until cancelled. The node must have registered: before that, its
    /// name may be another agent's.
    pub(crate) async fn run(mut self, cancel: Cancel) {
        let Some(task) = self.task.take() else {
            return cancel.cancelled().await;
        };
        let mut runner = Runner::new(self.agent.env.clone());
        let options =
            Options::default().with_backoff(Duration::from_millis(100), Duration::from_secs(10));
        let context = Arc::new(self.agent.mirror_context());
        runner.add(mirror::MirrorPods::new(context), options);
        let stopped = async {
            cancel.cancelled().await;
            self.stop.cancel();
            drop(task.await);
        };
        futures::join!(runner.run(cancel.clone()), stopped);
    }
}

impl Drop for StaticPods {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
