//! Node-pressure eviction (Kubernetes: pkg/kubelet/eviction).
//!
//! Each round measures the node and publishes its pressure conditions. If a threshold is met, it
//! frees what no running pod needs, and if that is not enough it evicts one pod.

mod observe;
mod rank;

#[cfg(test)]
mod tests;

use crate::{
    agent::{
        directories::Directories,
        events::Events,
        local_node::LocalNode,
        node_state::{EVICTED, NodeState},
        pod_manager::PodManager,
    },
    lifecycle::{record::Termination, stops::pod_grace},
    node::{
        image_gc::{self, ImageCollector},
        stats::{FileSystems, StatsCollector},
    },
    settings::{
        machine::{Host, Machine, procfs::Level},
        options::KubeletOptions,
        thresholds::{Pressure, Signal, Threshold, Thresholds},
    },
    spec::{is_critical, is_terminal},
    volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::error_chain;
use luthier_env::{Env, Impact, lock};
use luthier_runtime::ContainerRuntime;
use rank::Candidate;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The interval between rounds without pressure.
const MONITOR_PERIOD: Duration = Duration::from_secs(2);
/// The interval while there is pressure and no pod can be evicted.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
/// The grace period of a pod in a hard eviction, and the least in a soft one.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The time to wait for resources to be freed before the next pod is evicted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The services that observe pressure, reclaim resources and evict pods.
pub(crate) struct EvictionContext {
    pub(crate) env: Env,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) events: Events,
    pub(crate) node: LocalNode,
    pub(crate) directories: Directories,
    pub(crate) machine: Arc<Machine>,
    pub(crate) options: Arc<KubeletOptions>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) host: Option<Host>,
    pub(crate) stats_collector: StatsCollector,
    pub(crate) image_collector: ImageCollector,
}

/// The loop that keeps the node above its eviction thresholds.
pub(crate) struct EvictionManager {
    context: Arc<EvictionContext>,
    thresholds: Thresholds,
    disks: FileSystems,
    /// The UIDs of evicted pods that have not ended. One that is stuck must not shield the others.
    evicted: BTreeSet<String>,
}

impl EvictionManager {
    /// Takes the first measurement, so that the first status and the first admissions reflect it.
    pub(crate) async fn new(context: Arc<EvictionContext>) -> Self {
        let mut manager = Self {
            thresholds: Thresholds::new(&context.options.eviction),
            context,
            disks: FileSystems::default(),
            evicted: BTreeSet::new(),
        };
        manager.observe().await;
        manager
    }

    pub(crate) async fn run(mut self) {
        let env = self.context.env.clone();
        let check = env.check("eviction", &*self.context.node.name, Impact::Advisory);
        let mut delay = MONITOR_PERIOD;
        loop {
            env.sleep(delay).await;
            let outcome = self.synchronize().await;
            match &outcome {
                Ok(_) => check.passed(),
                Err(cause) => check.failed(cause),
            }
            delay = outcome.unwrap_or(RETRY_PERIOD);
        }
    }

    async fn observe(&mut self) -> Option<(Threshold, Level)> {
        let context = &self.context;
        self.disks = FileSystems::measure(&context.stats_collector).await;
        let observed = observe::signals(context, &self.thresholds, &self.disks).await;
        let due = self.thresholds.update(&observed, context.env.now());
        context
            .node_state
            .set_pressure(self.thresholds.conditions());
        due
    }

    /// Runs one round, and returns the delay before the next.
    async fn synchronize(&mut self) -> Result<Duration, String> {
        let context = self.context.clone();
        let Some((mut threshold, mut level)) = self.observe().await else {
            return Ok(MONITOR_PERIOD);
        };
        let signal = threshold.signal;
        let note = format!("Attempting to reclaim {}", signal.resource());
        context
            .events
            .about_node(true, "EvictionThresholdMet", note);
        if signal.pressure() == Pressure::Disk {
            let reclaim = context
                .env
                .timeout(CLEANUP_TIMEOUT, self.reclaim_disk(signal));
            if reclaim.await.is_err() {
                tracing::warn!("freeing disk space took more than {CLEANUP_TIMEOUT:?}");
            }
            match self.observe().await {
                Some(due) if due.0.signal == signal => (threshold, level) = due,
                _ => return Ok(MONITOR_PERIOD),
            }
        }
        let mut candidates = observe::candidates(&context, signal, &self.disks).await?;
        self.evicted
            .retain(|uid| candidates.iter().any(|c| uid_of(&c.pod) == uid));
        candidates.retain(|c| !self.evicted.contains(uid_of(&c.pod)));
        let Some(victim) = candidates.iter().min_by_key(|c| c.rank(signal)) else {
            return Err(format!(
                "{} is {}, its eviction threshold is {}, and no pod can be evicted; free the \
                 resource or lower the threshold (eviction-hard, eviction-soft)",
                signal.name(),
                level.available,
                threshold.amount.of(level.capacity),
            ));
        };
        self.evict(victim, &threshold, level).await;
        // The kernel frees memory and blocks shortly after their last user has gone.
        Ok(MONITOR_PERIOD / 2)
    }

    /// Removes the containers, volumes and logs of pods that have ended, and unused images.
    async fn reclaim_disk(&self, signal: Signal) {
        let context = &self.context;
        for pod in context.pods.all() {
            // A static pod's containers are the only record that it has run.
            if is_terminal(&pod)
                && !is_critical(&pod)
                && let Err(e) = remove_remains(context, &pod).await
            {
                tracing::warn!(
                    pod = pod.metadata.name,
                    "cannot free an ended pod's storage: {e}"
                );
            }
        }
        if (signal.is_of_images() || !self.disks.images_are_separate())
            && let Err(e) = image_gc::remove_unused(&context.image_collector).await
        {
            tracing::warn!("cannot remove unused images: {e}");
        }
    }

    async fn evict(&mut self, victim: &Candidate, threshold: &Threshold, level: Level) {
        let (context, pod) = (self.context.clone(), &victim.pod);
        let uid = uid_of(pod);
        let message = victim.message(threshold, level);
        tracing::warn!(
            pod = crate::lifecycle::actions::format_pod(pod),
            "evicting: {message}"
        );
        context.events.about_pod(pod, true, EVICTED, &message);
        *lock(&context.node_state.evictions)
            .entry(threshold.signal.name())
            .or_default() += 1;
        self.evicted.insert(uid.to_owned());
        let limit = if threshold.grace.is_zero() {
            MIN_GRACE_PERIOD
        } else {
            context
                .options
                .eviction
                .max_pod_grace
                .unwrap_or(Duration::MAX)
        };
        let grace = pod_grace(pod).min(limit).max(MIN_GRACE_PERIOD);
        let terminate = |grace| {
            let termination = Termination {
                reason: EVICTED.to_owned(),
                message: message.clone(),
                disruption: Some(message.clone()),
                grace: Some(grace),
            };
            context.pods.terminate(uid, termination)
        };
        if grace > MIN_GRACE_PERIOD {
            // A hard threshold cuts a soft eviction's grace period short.
            let until_hard = async {
                while !self
                    .observe()
                    .await
                    .is_some_and(|due| due.0.grace.is_zero())
                {
                    context.env.sleep(MONITOR_PERIOD).await;
                }
            };
            luthier_env::select! {
                _ = context.env.timeout(grace, terminate(grace)) => {}
                () = until_hard => {}
            }
        }
        let cleanup = async {
            terminate(MIN_GRACE_PERIOD).await;
            context.pods.settled(uid).await;
        };
        if context.env.timeout(CLEANUP_TIMEOUT, cleanup).await.is_err() {
            tracing::warn!(
                pod = uid,
                "the evicted pod was not cleaned up within {CLEANUP_TIMEOUT:?}"
            );
        }
    }
}

async fn remove_remains(context: &EvictionContext, pod: &Pod) -> Result<(), String> {
    let view = context
        .runtime
        .view(uid_of(pod))
        .await
        .map_err(|e| error_chain(&e))?;
    if view.sandboxes.iter().any(|sandbox| sandbox.ready) {
        return Ok(());
    }
    for container in &view.containers {
        context
            .runtime
            .remove(&container.id)
            .await
            .map_err(|e| error_chain(&e))?;
    }
    volumes::remove(
        &*context.runtime,
        &context.directories,
        &context.pods,
        uid_of(pod),
        context.directories.pod_log_dir(pod),
    )
    .await
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
