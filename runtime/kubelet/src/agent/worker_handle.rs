//! The side of a pod's worker that the rest of the kubelet sees.

use crate::{
    agent::{mailbox::Mailbox, probe_runs::ProbeMetrics},
    lifecycle::{record::Termination, stage::Stage},
    spec::is_terminal,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::lock;
use std::sync::{Arc, Mutex};

/// The means to read a worker's state, and to make requests of it.
#[derive(Debug, Default)]
pub(crate) struct WorkerHandle {
    snapshot: Mutex<Snapshot>,
    /// The requests since the last sync. The sender of each also triggers a sync.
    pub(crate) requests: Mailbox<WorkerRequest>,
    /// The counters of the pod's probes. The worker does not use them.
    pub(crate) probe_metrics: ProbeMetrics,
}

impl WorkerHandle {
    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut snapshot = lock(&self.snapshot).clone();

        // The cache has lost the version at which the pod rests, and its sync may wait for a slot.
        if matches!(snapshot.held, HeldPod::Resting { .. })
            && let Some(pod) = self.requests.find_map(WorkerRequest::superseded)
        {
            snapshot.held = HeldPod::Synced(pod);
        }
        snapshot
    }

    /// Replaces the snapshot, and returns the previous one. Only the worker calls this.
    pub(crate) fn publish(&self, snapshot: Snapshot) -> Snapshot {
        std::mem::replace(&mut *lock(&self.snapshot), snapshot)
    }
}

/// A message to a worker from outside its pod.
#[derive(Debug)]
pub(crate) enum WorkerRequest {
    /// Fail the pod. A later request can only shorten the grace period.
    Terminate(Termination),
    /// The cache has replaced or deleted this version of the pod.
    Superseded(Arc<Pod>),
    /// The cache has delivered the pod with this resourceVersion.
    Delivered(u64),
}

impl WorkerRequest {
    fn superseded(&self) -> Option<Arc<Pod>> {
        match self {
            Self::Superseded(pod) => Some(pod.clone()),
            Self::Terminate(_) | Self::Delivered(_) => None,
        }
    }
}

/// The state that a worker has published.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) stage: Stage,
    pub(crate) held: HeldPod,
    /// The pod's allocated CPU request if it is Burstable, else 0.
    pub(crate) burstable_millicores: i128,
    /// Whether this agent has set up all volumes.
    pub(crate) is_mounted: bool,
    /// A number that grows whenever the pod's files have to be written again.
    pub(crate) files_revision: u64,
}

impl Snapshot {
    /// Returns whether the pod has neither been rejected nor ended.
    pub(crate) fn is_active(&self) -> bool {
        self.stage.is_active() && !self.held.pod().is_some_and(|pod| is_terminal(pod))
    }

    /// Returns the pod's share of the CPU weight of the Burstable class.
    pub(crate) fn active_burstable_millicores(&self) -> i128 {
        if self.is_active() {
            self.burstable_millicores
        } else {
            0
        }
    }
}

/// A worker's version of its pod.
#[derive(Clone, Debug, Default)]
pub(crate) enum HeldPod {
    /// No sync has got past admission.
    #[default]
    Nothing,
    /// The version that was synced last, with its allocated resources.
    Synced(Arc<Pod>),
    /// The worker has nothing to do, and has let go of the pod, so that a shared cache can store it
    /// compactly.
    ///
    /// It rests only at the version that was delivered last. So that version is either still in the
    /// cache, or arrives as [`Superseded`](WorkerRequest::Superseded), also if the pod is deleted.
    Resting {
        version: u64,
        /// The images that the pod needs.
        images: Arc<[String]>,
    },
}

impl HeldPod {
    pub(crate) fn pod(&self) -> Option<&Arc<Pod>> {
        match self {
            Self::Synced(pod) => Some(pod),
            Self::Nothing | Self::Resting { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resting_pod_that_was_superseded_shows_its_last_version_before_the_next_sync() {
        let handle = WorkerHandle::default();
        let images = [].into();
        handle.publish(Snapshot {
            held: HeldPod::Resting { version: 1, images },
            ..Snapshot::default()
        });
        assert!(handle.snapshot().held.pod().is_none());

        let versions = [Arc::<Pod>::default(), Arc::default()];
        for pod in &versions {
            handle.requests.send(WorkerRequest::Superseded(pod.clone()));
        }

        let held = handle.snapshot().held;
        assert!(Arc::ptr_eq(held.pod().unwrap(), &versions[0]));
    }
}
