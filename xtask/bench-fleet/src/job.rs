//! Work that does nothing, and its driver.

use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use luthier_env::{Env, lock};
use luthier_orchestrator::fleet::{Driver, DriverError, Policy, Spec, State};
use luthier_processes::{ProcessConfig, ProcessSpec};
use luthier_sched::{PodInfo, Resources};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

pub(crate) const GANG_SIZE: usize = 4;
/// The program of a job on an agent that runs processes.
pub(crate) const PROGRAM: &str = "/bin/true";

#[derive(Clone, Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) struct Job {
    /// The time after which it exits with 0. Without one it runs until it is stopped. A job
    /// that takes no time also expires at once.
    pub(crate) millis: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue: Option<String>,
    /// The name of its gang of [`GANG_SIZE`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gang: Option<String>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) priority: i32,
}

fn is_zero(number: &i32) -> bool {
    *number == 0
}

impl Job {
    pub(crate) const fn new(millis: Option<u64>) -> Self {
        Self {
            millis,
            queue: None,
            gang: None,
            priority: 0,
        }
    }

    /// Returns the CPU and memory of `jobs` jobs.
    pub(crate) fn resources(jobs: i64) -> Resources {
        Resources::new(10 * jobs, (16 << 20) * jobs)
    }
}

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Self::resources(1))
            .with_priority(self.priority)
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::new();
        if self.millis == Some(0) {
            policy = policy.with_expiry(Duration::ZERO);
        }
        if let Some(queue) = &self.queue {
            policy = policy.with_queue(queue);
        }
        if let Some(gang) = &self.gang {
            policy = policy.with_gang(gang, GANG_SIZE as u32);
        }
        policy
    }
}

impl ProcessSpec for Job {
    fn process(&self) -> ProcessConfig {
        ProcessConfig::new([PROGRAM])
    }
}

/// A driver whose runs are entries of a map.
#[derive(Clone)]
pub(crate) struct NullDriver {
    env: Env,
    runs: Arc<Mutex<BTreeMap<String, State>>>,
    exited: Arc<Notify>,
}

impl NullDriver {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            runs: Arc::default(),
            exited: Arc::default(),
        }
    }

    async fn exit_after(self, id: String, duration: Duration) {
        self.env.sleep(duration).await;
        if let Some(state) = lock(&self.runs).get_mut(&id) {
            *state = State::Exited(0);
        }
        self.exited.notify_one();
    }
}

#[async_trait]
impl Driver<Job> for NullDriver {
    async fn start(&self, id: &str, job: &Job) -> Result<(), DriverError> {
        let mut runs = lock(&self.runs);
        if runs.contains_key(id) {
            return Ok(());
        }
        runs.insert(id.to_owned(), State::Running(vec![]));

        if let Some(duration) = job.millis.map(Duration::from_millis) {
            let exit = self.clone().exit_after(id.to_owned(), duration);
            self.env.spawn("job", exit).detach();
        }
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(lock(&self.runs).clone())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let exits = futures::stream::unfold(self.exited.clone(), |exited| async move {
            exited.notified().await;
            Some(((), exited))
        });
        exits.boxed()
    }
}
