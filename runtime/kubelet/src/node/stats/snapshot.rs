//! One measurement of the CPU and memory of the node, its pods and their containers.

use super::RUNTIME_TIMEOUT;
use crate::{agent::runtime_calls, node::stats::StatsCollector, settings::machine::procfs::Level};
use luthier_core::ProcessUsage;
use luthier_env::{WallTime, lock};
use luthier_runtime::{SandboxStatus, State};
use std::collections::BTreeMap;

/// The usage of a container, or of a group of them. Memory is in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    pub(super) started: WallTime,
    pub(super) at: WallTime,
    pub(super) cpu_nanos: u64,
    pub(super) nano_cores: Option<u64>,
    pub(super) working_set: u64,
    pub(super) memory_usage: Option<u64>,
    pub(super) rss: Option<u64>,
    pub(super) swap: Option<u64>,
    pub(super) pids: u64,
}

impl Sample {
    fn add(self, part: &Self) -> Self {
        let add = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).reduce(|a, b| a + b);
        Self {
            nano_cores: add(self.nano_cores, part.nano_cores),
            working_set: self.working_set + part.working_set,
            memory_usage: add(self.memory_usage, part.memory_usage),
            rss: add(self.rss, part.rss),
            swap: add(self.swap, part.swap),
            pids: self.pids + part.pids,
            ..self
        }
    }
}

#[derive(Debug)]
pub(super) struct PodSample {
    pub(super) uid: String,
    pub(super) sandbox: SandboxStatus,
    pub(super) total: Sample,
    /// The running containers by name.
    pub(super) containers: BTreeMap<String, Sample>,
}

#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) node: Sample,
    pub(super) memory_capacity: u64,
    pub(super) swap: Option<Level>,
    /// The agent's process, unless the node is simulated.
    pub(super) process: Option<Sample>,
    pub(super) all_pods: Sample,
    /// The pods that have a ready sandbox.
    pub(super) pods: Vec<PodSample>,
}

impl Snapshot {
    pub(super) async fn take(collector: &StatsCollector) -> Result<Self, String> {
        let stats = super::containers(&collector.env, &*collector.runtime).await?;
        let views =
            runtime_calls::within(&collector.env, RUNTIME_TIMEOUT, collector.runtime.views())
                .await?;
        let stats: BTreeMap<_, _> = stats
            .iter()
            .flat_map(|pod| &pod.containers)
            .map(|c| (&c.id, c))
            .collect();
        let mut history = lock(&collector.stats.cpu);
        history.prune(&views);
        let at = collector.env.wall();
        let empty = |started, cpu_nanos| Sample {
            started,
            at,
            cpu_nanos,
            ..Sample::default()
        };
        let mut pods = Vec::new();
        for view in &views {
            let Some(sandbox) = view.sandbox().filter(|sandbox| sandbox.ready) else {
                continue;
            };
            let mut containers = BTreeMap::new();
            for container in &view.containers {
                if let State::Running { started } = container.state
                    && let Some(stats) = stats.get(&container.id)
                {
                    let cpu = history.record(&view.pod_uid, started, stats);
                    let sample = Sample {
                        started,
                        at: stats.at,
                        cpu_nanos: cpu.nanos,
                        nano_cores: cpu.nano_cores,
                        working_set: stats.memory_working_set,
                        memory_usage: stats.memory_usage,
                        rss: stats.memory_rss,
                        swap: stats.swap_usage,
                        pids: stats.pids,
                    };
                    containers.insert(container.name.clone(), sample);
                }
            }
            let cpu_nanos = history.pods.get(&view.pod_uid).copied().unwrap_or(0);
            pods.push(PodSample {
                uid: view.pod_uid.clone(),
                sandbox: sandbox.clone(),
                total: containers
                    .values()
                    .fold(empty(sandbox.created, cpu_nanos), Sample::add),
                containers,
            });
        }
        let all_pods = pods
            .iter()
            .map(|pod| &pod.total)
            .fold(empty(collector.started, history.all_pods), Sample::add);
        let mut snapshot = Self {
            node: all_pods,
            memory_capacity: collector.machine.memory,
            swap: None,
            process: None,
            all_pods,
            pods,
        };
        if let Some(host) = collector.host {
            let (cpu_nanos, booted) = host.cpu();
            let memory = host.memory();
            let own = ProcessUsage::read().unwrap_or_default();
            snapshot.node = Sample {
                working_set: memory.level.used(),
                memory_usage: Some(memory.usage),
                rss: Some(memory.rss),
                swap: Some(memory.swap.used()),
                ..empty(booted, cpu_nanos)
            };
            snapshot.memory_capacity = memory.level.capacity;
            snapshot.swap = Some(memory.swap);
            snapshot.process = Some(Sample {
                nano_cores: history.process.record(at, own.cpu_nanos).nano_cores,
                working_set: own.resident_bytes,
                ..empty(own.started, own.cpu_nanos)
            });
        }
        snapshot.node.nano_cores = history.node.record(at, snapshot.node.cpu_nanos).nano_cores;
        Ok(snapshot)
    }
}
