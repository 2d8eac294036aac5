//! The control loop that assigns jobs to nodes.

use crate::{
    Job, Node, RecordCache,
    records::{NODE_INDEX, UNSET},
};
use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, Next, Sources};
use luthier_sched::{Decision, NodeInfo, PodInfo, Resources, Scheduler, Snapshot};
use luthier_store::Store;
use std::sync::{Arc, Mutex, PoisonError};

const NODE_MEMORY_BYTES: i64 = 1 << 30;
const JOB_MEMORY_BYTES: i64 = 1 << 20;
const JOB_CPU_MILLIS: i64 = 10;

/// A control loop that assigns each job to a node, and reassigns it when that node is deleted.
///
/// Run it with one worker, so that each decision sees the previous one.
#[derive(Debug)]
pub struct SchedulingLoop<S> {
    store: Arc<dyn Store>,
    jobs: RecordCache<Job>,
    nodes: RecordCache<Node>,
    scheduler: Mutex<S>,
}

impl<S: Scheduler> SchedulingLoop<S> {
    /// Creates a loop that uses `scheduler` to place `jobs` on `nodes`.
    pub fn new(
        store: Arc<dyn Store>,
        jobs: RecordCache<Job>,
        nodes: RecordCache<Node>,
        scheduler: S,
    ) -> Self {
        Self {
            store,
            jobs,
            nodes,
            scheduler: Mutex::new(scheduler),
        }
    }

    /// Returns the name of the node for a job, or `None` if the job fits nowhere.
    fn choose_node(&self, job_name: &str) -> Option<String> {
        let mut scheduler = self
            .scheduler
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // For simplicity the snapshot is rebuilt for each decision. A large cluster would keep
        // one snapshot and update it.
        let mut cluster = Snapshot::default();
        for node in self.nodes.list() {
            let capacity = Resources::new(node.cpu_millis, NODE_MEMORY_BYTES);
            let id = cluster.set_node(NodeInfo::new(&*node.name).with_allocatable(capacity));
            for job in self.jobs.by_index(NODE_INDEX, &node.name) {
                if job.name != job_name {
                    scheduler.reserve(&pod_info(&job.name), id, &mut cluster);
                }
            }
        }
        match scheduler.schedule(&[pod_info(job_name)], &cluster) {
            Decision::Bind(node) => Some(cluster.name(node).to_owned()),
            _ => None,
        }
    }
}

#[async_trait]
impl<S: Scheduler> ControlLoop for SchedulingLoop<S> {
    type Key = String;
    type Error = luthier_store::Error;

    fn name(&self) -> &'static str {
        "scheduler"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.keys(&*self.jobs);
        // A change to a node enqueues that node's jobs and all unassigned jobs.
        let jobs = self.jobs.clone();
        sources.watch(&*self.nodes, move |node: &Node| {
            let mut affected = jobs.by_index(NODE_INDEX, &node.name);
            affected.extend(jobs.by_index(NODE_INDEX, UNSET));
            affected.iter().map(|job| job.name.clone()).collect()
        });
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next, Self::Error> {
        let Some(job) = self.jobs.get(name) else {
            return Ok(Next::Done);
        };
        let has_live_node = job
            .node
            .as_ref()
            .is_some_and(|n| self.nodes.get(n).is_some());
        if has_live_node {
            return Ok(Next::Done);
        }
        let Some(node) = self.choose_node(name) else {
            // The next change to a node enqueues the unassigned jobs again.
            return Ok(Next::Done);
        };
        let assigned = Job {
            node: Some(node),
            address: None,
            running: false,
            ..Job::clone(&job)
        };
        if let Some(revision) = assigned.update(&*self.store).await? {
            // Wait for the write to reach the cache, so that the next decision counts this job.
            self.jobs.observed(revision.0).await;
        }
        Ok(Next::Done)
    }
}

/// Describes a job to the scheduler. All jobs request the same resources.
fn pod_info(job_name: &str) -> Arc<PodInfo> {
    let requests = Resources::new(JOB_CPU_MILLIS, JOB_MEMORY_BYTES);
    Arc::new(PodInfo::new(job_name).with_requests(requests))
}
