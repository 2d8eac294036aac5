//! The measurements that eviction needs: cheap ones of the node in every round, and those of pods
//! only near or under pressure.
//!
//! Source: `makeSignalObservations` in `pkg/kubelet/eviction/helpers.go`.

use super::rank::Candidate;
use crate::{
    agent::runtime_calls,
    node::{
        disk_usage::{disk_usage, written_directories},
        eviction::EvictionContext,
        stats::{self, FileSystems},
    },
    settings::{
        machine::procfs::Level,
        thresholds::{Observations, Pressure, Signal, Thresholds},
    },
    spec::is_critical,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_fstree::Usage;
use luthier_runtime::{ContainerRuntime, ContainerStats, PodStats};
use std::{collections::BTreeMap, sync::Arc};

/// Measures the signals. One that cannot be measured is left out.
pub(super) async fn signals(
    context: &EvictionContext,
    thresholds: &Thresholds,
    disks: &FileSystems,
) -> Observations {
    let mut observed = Observations::new();
    let limit = stats::pods_memory_limit(&context.machine, &context.options);
    let mut pods_may_exceed = true;
    if let Some(host) = context.host {
        let memory = host.memory();
        observed.insert(Signal::Memory, memory.level);
        observed.insert(Signal::Pids, host.pids());
        let least = Level::after_using(limit, memory.max_cgroup_working_set);
        pods_may_exceed = thresholds.would_meet(Signal::AllocatableMemory, least);
    }
    if pods_may_exceed && let Ok(pods) = stats::containers(&context.env, &*context.runtime).await {
        let containers = pods.iter().flat_map(|pod| &pod.containers);
        let used = containers.map(|c| c.memory_working_set).sum();
        observed.insert(Signal::AllocatableMemory, Level::after_using(limit, used));
        observed
            .entry(Signal::Memory)
            .or_insert(Level::after_using(context.machine.memory, used));
    }
    let node = disks.node.iter().flat_map(|fs| {
        [
            (Signal::NodeFs, fs.bytes),
            (Signal::NodeFsInodes, fs.inodes),
        ]
    });
    let images = disks.images.iter().flat_map(|fs| {
        [
            (Signal::ImageFs, fs.bytes),
            (Signal::ImageFsInodes, fs.inodes),
        ]
    });
    // Of several image file systems, one that is under pressure counts.
    let starved = |(signal, level): &(Signal, Level)| {
        level.capacity > 0 && thresholds.would_meet(*signal, *level)
    };
    observed.extend(node.chain(images.filter(starved)));
    // Some file systems, such as btrfs, have no fixed number of inodes and report 0.
    observed.retain(|_, level| level.capacity > 0);
    observed
}

/// Measures the pods that may be evicted. Fails if the runtime has no stats, since the ranking
/// would then be arbitrary.
pub(super) async fn candidates(
    context: &EvictionContext,
    signal: Signal,
    disks: &FileSystems,
) -> Result<Vec<Candidate>, String> {
    let mut pods = context.pods.active();
    pods.retain(|pod| !is_critical(pod));
    if pods.is_empty() {
        return Ok(Vec::new());
    }
    let stats = stats::containers(&context.env, &*context.runtime).await?;
    let mut all = Vec::new();
    for pod in pods {
        all.push(match signal.pressure() {
            Pressure::Memory => from_stats(pod, &stats, |c| c.memory_working_set),
            Pressure::Pids => from_stats(pod, &stats, |c| c.pids),
            Pressure::Disk => from_disk(context, pod, signal, disks).await,
        });
    }
    Ok(all)
}

fn from_stats(pod: Arc<Pod>, stats: &[PodStats], usage: fn(&ContainerStats) -> u64) -> Candidate {
    let own = stats
        .iter()
        .find(|s| pod.metadata.uid.as_ref() == Some(&s.pod_uid));
    let containers = own.iter().flat_map(|s| &s.containers);
    let containers: BTreeMap<_, _> = containers.map(|c| (c.name.clone(), usage(c))).collect();
    Candidate {
        pod,
        usage: own.map(|_| containers.values().sum()),
        containers,
    }
}

async fn from_disk(
    context: &EvictionContext,
    pod: Arc<Pod>,
    signal: Signal,
    disks: &FileSystems,
) -> Candidate {
    let amount = |usage: Usage| {
        if signal.is_in_bytes() {
            usage.bytes
        } else {
            usage.inodes
        }
    };
    let disk = match disk_usage(&context.env, &*context.runtime, &context.directories, &pod).await {
        Ok(disk) => disk,
        Err(e) => {
            tracing::warn!(
                pod = pod.metadata.name,
                "cannot measure the pod's storage: {e}"
            );
            return Candidate {
                pod,
                usage: None,
                containers: BTreeMap::new(),
            };
        }
    };
    let layers: u64 = disk.containers.values().map(|c| amount(c.rootfs)).sum();
    let layers = layers
        + exited_layers(&context.env, &*context.runtime, &pod)
            .await
            .map_or(0, amount);
    let logs = disk.containers.values().map(|c| c.logs);
    let local: u64 = logs.chain(disk.volumes.values().copied()).map(amount).sum();
    let usage = match (disks.images_are_separate(), signal.is_of_images()) {
        (false, _) => layers + local,
        (true, true) => layers,
        (true, false) => local,
    };
    let containers = disk
        .containers
        .into_iter()
        .map(|(name, c)| (name, amount(c.rootfs + c.logs)));
    Candidate {
        pod,
        usage: Some(usage),
        containers: containers.collect(),
    }
}

/// Measures the layers of exited containers: one that fills the disk tends to crash.
async fn exited_layers(env: &Env, runtime: &dyn ContainerRuntime, pod: &Pod) -> Option<Usage> {
    let view = runtime.view(pod.metadata.uid.as_deref()?);
    let view = runtime_calls::within(env, stats::RUNTIME_TIMEOUT, view)
        .await
        .ok()?;
    let measure = move || {
        let exited = view.containers.iter().filter(|c| c.state.exit().is_some());
        let written = exited.flat_map(written_directories);
        let layers =
            written.filter_map(|directory| luthier_fstree::usage(directory, u64::MAX).ok());
        layers.reduce(|sum, layer| sum + layer)
    };
    env.blocking(measure).await.ok()?
}
