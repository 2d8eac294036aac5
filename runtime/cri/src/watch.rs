//! Follows the changes that this runtime did not cause: by events, and by relists.

use crate::{
    api::{self, containerd},
    node::Node,
};
use luthier_env::{Backoff, error_chain, lock};
use luthier_runtime::{ContainerId, Result};
use std::{sync::Arc, time::Duration};

/// The time between relists without events, and after a failure.
const RELIST_PERIOD: Duration = Duration::from_millis(500);
/// The time between relists beside events, which can be lost.
const RESYNC_PERIOD: Duration = Duration::from_secs(15);
const SNAPSHOT_COLLECTION_PERIOD: Duration = Duration::from_secs(60);
/// The bounds of the delay between reads of an object whose exit an event has announced.
const MIN_SETTLE_DELAY: Duration = Duration::from_millis(2);
const MAX_SETTLE_DELAY: Duration = Duration::from_secs(5);
const UNKNOWN_CONTAINER_GRACE: Duration = Duration::from_secs(10);
const TASK_EXIT: &str = "/tasks/exit";
const TASK_DELETE: &str = "/tasks/delete";

impl Node {
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut is_failing = false;
        loop {
            let resyncs = async {
                // The first relist covers the time before the subscription took effect.
                let mut delay = RELIST_PERIOD;
                loop {
                    self.env.sleep(delay).await;
                    self.resync(&mut is_failing).await;
                    delay = if is_failing {
                        RELIST_PERIOD
                    } else {
                        RESYNC_PERIOD
                    };
                }
            };
            luthier_env::select! {
                ended = self.follow_events() => tracing::trace!("no container events: {ended:?}"),
                () = resyncs => {}
            }
            self.resync(&mut is_failing).await;
            self.env.sleep(RELIST_PERIOD).await;
        }
    }

    pub(crate) async fn collect_snapshots(self: Arc<Self>) {
        loop {
            self.env.sleep(SNAPSHOT_COLLECTION_PERIOD).await;
            if let Err(e) = self.images.release_unmounted().await {
                tracing::warn!("cannot release unused image volumes: {}", error_chain(&e));
            }
        }
    }

    async fn resync(self: &Arc<Self>, is_failing: &mut bool) {
        let result = self.relist().await;
        if std::mem::replace(is_failing, result.is_err()) != result.is_err() {
            match result {
                Ok(()) => tracing::info!("the container runtime responds again"),
                Err(e) => tracing::warn!("cannot read the pods' state: {}", error_chain(&e)),
            }
            self.cache.hints.resync();
        }
        for pod in self.cache.pods() {
            // The daemon has lost track of these, and only a stop gives them a definite state.
            for lost in pod
                .containers
                .iter()
                .filter(|c| c.reported == api::CONTAINER_UNKNOWN)
            {
                self.begin_stop(&pod.uid, &lost.status.id, UNKNOWN_CONTAINER_GRACE);
            }
        }
    }

    /// Returns when the stream ends. CRI-O ends it at once unless `enable_pod_events` is set.
    async fn follow_events(self: &Arc<Self>) -> Result<()> {
        if self.daemon.is_containerd() {
            return self.follow_tasks().await;
        }
        let call = self.client.runtime("GetContainerEvents", "of all pods");
        let mut events = call.stream::<String>(()).await?;
        while let Some(id) = events.message().await.map_err(|e| call.error(&e))? {
            if let Some(pod) = self.cache.pod_of(&id) {
                self.refresh(&pod.uid).await?;
            }
        }
        Ok(())
    }

    /// Follows containerd's own events, which every release has.
    async fn follow_tasks(self: &Arc<Self>) -> Result<()> {
        let filter = |topic| format!("namespace=={:?},topic=={topic:?}", containerd::NAMESPACE);
        let filters = [TASK_EXIT, TASK_DELETE].map(filter).into();
        let call = self.client.method(
            "containerd.services.events.v1.Events",
            "Subscribe",
            "to tasks",
        );
        let mut events = call
            .stream::<containerd::Envelope>(containerd::Subscribe { filters })
            .await?;
        while let Some(envelope) = events.message().await.map_err(|e| call.error(&e))? {
            let id = envelope
                .event
                .and_then(|e| e.container_id)
                .unwrap_or_default();
            let Some(pod) = self.cache.pod_of(&id) else {
                continue;
            };
            // A container also reports the exits of execs. A sandbox's shim may end before it has
            // reported the deletion.
            let topic = if pod.sandbox(&id).is_some() {
                TASK_EXIT
            } else {
                TASK_DELETE
            };
            let is_awaited = lock(&self.stopping).contains_key(&ContainerId(id.clone()));
            if envelope.topic == topic && !is_awaited {
                self.spawn("cri exit", self.clone().settle(pod.uid.clone(), id));
            }
        }
        Ok(())
    }

    /// Reads a pod until `id` has ended. CRI shows that some time after containerd's event.
    async fn settle(self: Arc<Self>, uid: String, id: String) {
        // An operation in progress ends with a refresh.
        drop(self.operations.acquire(&uid).await);
        let mut backoff = Backoff::new(MIN_SETTLE_DELAY, MAX_SETTLE_DELAY);
        while self.cache.is_alive(&id)
            && let delay = backoff.next_delay()
            && delay < MAX_SETTLE_DELAY
        {
            self.env.sleep(delay).await;
            if let Err(e) = self.refresh(&uid).await {
                tracing::debug!("cannot read the exit of {id}: {}", error_chain(&e));
            }
        }
    }
}
