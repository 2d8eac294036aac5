//! Node-pressure eviction (Kubernetes: pkg/kubelet/eviction).
//!
//! Each round measures the node and publishes its pressure conditions. If a threshold is met, it
//! frees what no running pod needs, and if that is not enough it evicts one pod.

mod observe;
mod rank;

#[cfg(test)]
mod tests;

use crate::{
    agent::{Agent, node_state::EVICTED},
    lifecycle::{record::Termination, stops::pod_grace},
    locks::lock,
    node::{image_gc, stats::FileSystems},
    settings::{
        machine::procfs::Level,
        thresholds::{Pressure, Signal, Threshold, Thresholds},
    },
    spec::{is_critical, is_terminal},
    volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::error_chain;
use luthier_env::Impact;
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

/// The loop that keeps the node above its eviction thresholds.
#[derive(Debug)]
pub(crate) struct EvictionManager {
    agent: Arc<Agent>,
    thresholds: Thresholds,
    disks: FileSystems,
    /// The UIDs of evicted pods that have not ended. One that is stuck must not shield the others.
    evicted: BTreeSet<String>,
}

impl EvictionManager {
    /// Takes the first measurement, so that the first status and the first admissions reflect it.
    pub(crate) async fn new(agent: Arc<Agent>) -> Self {
        let mut manager = Self {
            thresholds: Thresholds::new(&agent.options.eviction),
            agent,
            disks: FileSystems::default(),
            evicted: BTreeSet::new(),
        };
        manager.observe().await;
        manager
    }

    pub(crate) async fn run(mut self) {
        let env = self.agent.env.clone();
        let check = env.check("eviction", &*self.agent.name, Impact::Advisory);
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
        let agent = &self.agent;
        self.disks = FileSystems::measure(agent).await;
        let observed = observe::signals(agent, &self.thresholds, &self.disks).await;
        let due = self.thresholds.update(&observed, agent.env.now());
        agent.node_state.set_pressure(self.thresholds.conditions());
        due
    }

    /// Runs one round, and returns the delay before the next.
    async fn synchronize(&mut self) -> Result<Duration, String> {
        let agent = self.agent.clone();
        let Some((mut threshold, mut level)) = self.observe().await else {
            return Ok(MONITOR_PERIOD);
        };
        let signal = threshold.signal;
        let note = format!("Attempting to reclaim {}", signal.resource());
        agent.record_node_event(true, "EvictionThresholdMet", note);
        if signal.pressure() == Pressure::Disk {
            let reclaim = agent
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
        let mut candidates = observe::candidates(&agent, signal, &self.disks).await?;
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
        let agent = &self.agent;
        for pod in agent.pods.all() {
            // A static pod's containers are the only record that it has run.
            if is_terminal(&pod)
                && !is_critical(&pod)
                && let Err(e) = remove_remains(agent, &pod).await
            {
                tracing::warn!(
                    pod = pod.metadata.name,
                    "cannot free an ended pod's storage: {e}"
                );
            }
        }
        if (signal.is_of_images() || !self.disks.images_are_separate())
            && let Err(e) = image_gc::remove_unused(agent).await
        {
            tracing::warn!("cannot remove unused images: {e}");
        }
    }

    async fn evict(&mut self, victim: &Candidate, threshold: &Threshold, level: Level) {
        let (agent, pod) = (self.agent.clone(), &victim.pod);
        let uid = uid_of(pod);
        let message = victim.message(threshold, level);
        tracing::warn!(
            pod = crate::lifecycle::actions::format_pod(pod),
            "evicting: {message}"
        );
        agent.record_event(pod, true, EVICTED, &message);
        *lock(&agent.node_state.evictions)
            .entry(threshold.signal.name())
            .or_default() += 1;
        self.evicted.insert(uid.to_owned());
        let limit = match threshold.grace.is_zero() {
            true => MIN_GRACE_PERIOD,
            false => agent
                .options
                .eviction
                .max_pod_grace
                .unwrap_or(Duration::MAX),
        };
        let grace = pod_grace(pod).min(limit).max(MIN_GRACE_PERIOD);
        let terminate = |grace| {
            let termination = Termination {
                reason: EVICTED.to_owned(),
                message: message.clone(),
                disruption: Some(message.clone()),
                grace: Some(grace),
            };
            agent.pods.terminate(uid, termination)
        };
        if grace > MIN_GRACE_PERIOD {
            // A hard threshold cuts a soft eviction's grace period short.
            let until_hard = async {
                while !self
                    .observe()
                    .await
                    .is_some_and(|due| due.0.grace.is_zero())
                {
                    agent.env.sleep(MONITOR_PERIOD).await;
                }
            };
            luthier_env::select! {
                _ = agent.env.timeout(grace, terminate(grace)) => {}
                () = until_hard => {}
            }
        }
        let cleanup = async {
            terminate(MIN_GRACE_PERIOD).await;
            agent.pods.settled(uid).await;
        };
        if agent.env.timeout(CLEANUP_TIMEOUT, cleanup).await.is_err() {
            tracing::warn!(
                pod = uid,
                "the evicted pod was not cleaned up within {CLEANUP_TIMEOUT:?}"
            );
        }
    }
}

async fn remove_remains(agent: &Agent, pod: &Pod) -> Result<(), String> {
    let view = agent
        .runtime
        .view(uid_of(pod))
        .await
        .map_err(|e| error_chain(&e))?;
    if view.sandboxes.iter().any(|sandbox| sandbox.ready) {
        return Ok(());
    }
    for container in &view.containers {
        agent
            .runtime
            .remove(&container.id)
            .await
            .map_err(|e| error_chain(&e))?;
    }
    volumes::remove(agent, uid_of(pod), agent.pod_log_dir(pod)).await
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
