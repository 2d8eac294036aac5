//! The orchestrator's objects, which are stored as JSON, and their mirrors.

use luthier::{
    env::Env,
    fleet::{
        Mirror,
        parts::{Host, Workload},
    },
    sched::{NodeInfo, PodInfo, Resources},
    store::Store,
};
use serde::{Deserialize, Serialize};

const JOBS: &str = "jobs/";
pub(crate) const NODES: &str = "nodes/";
/// The name of the index that groups jobs by [`Job::node`].
pub(crate) const NODE_INDEX: &str = "node";

const NODE_MEMORY_BYTES: i64 = 1 << 30;
const JOB_MEMORY_BYTES: i64 = 1 << 20;
const JOB_CPU_MILLIS: i64 = 10;

/// A workload of one container, stored under `jobs/<name>`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The node that the job is assigned to, once it is scheduled.
    pub node: Option<String>,
    /// The job's IP address, once its network is attached.
    pub address: Option<String>,
    /// Whether the node has started the container.
    pub running: bool,
}

impl Job {
    /// Starts a mirror of all jobs, with an index by node.
    pub fn mirror(env: &Env, store: impl Store) -> Mirror<Self> {
        Mirror::<Self>::builder(env, store, JOBS)
            .with_index(NODE_INDEX, |job| job.node.iter().cloned().collect())
            .start()
    }
}

impl Workload for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(JOB_CPU_MILLIS, JOB_MEMORY_BYTES))
    }

    fn host(&self) -> Option<&str> {
        self.node.as_deref()
    }

    fn set_host(&mut self, node: Option<String>) {
        *self = Self {
            node,
            ..Self::default()
        };
    }
}

/// A machine that runs jobs, stored under `nodes/<name>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The CPU capacity in millicores.
    pub cpu_millis: i64,
}

impl Host for Node {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        node.with_allocatable(Resources::new(self.cpu_millis, NODE_MEMORY_BYTES))
    }
}
