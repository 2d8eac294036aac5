//! The pod changes that wake the endpoints controllers, and the batching of their writes.
//!
//! While some pods of a Service are starting or terminating, more changes will follow, and those
//! that do no harm by waiting are published together. Kubernetes has one fixed delay for all
//! changes, `--endpoint-updates-batch-period`, which is off by default.

use super::backends::{self, addresses, has_managed_endpoints};
use crate::{
    changes,
    pacing::Pacing,
    pod_status::{is_ready, is_terminal, is_terminating, node, phase},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Pod, Service};
use luthier_core::{Ctx, Delta, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, SelectExt, key_of};
use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The least time between a write and the next one that is not urgent.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time for which a busy controller holds back such a write.
const BUSY_BATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The cost of building and comparing one endpoint, in the visits that [`Pacing`] counts.
const VISITS_PER_ENDPOINT: usize = 5;

/// The state by which one controller decides when to publish a Service's endpoints.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    pub(super) pacing: Pacing,
    /// For each Service without an urgent change, whether a ready endpoint has been published. It
    /// is `None` while the batch after such a change is being read.
    has_ready: Arc<Mutex<BTreeMap<ObjectKey, Option<bool>>>>,
}

impl Batching {
    /// Enqueues a Service when it changes, or when its endpoints may have.
    pub(super) fn sources(
        &self,
        sources: &mut Sources<ObjectKey>,
        services: &Objects<Service>,
        pods: &Objects<Pod>,
    ) {
        let has_ready = self.has_ready.clone();
        sources.watch(&**services, move |service: &Service| {
            let key = key_of(service);
            lock(&has_ready).remove(&key);
            vec![key]
        });

        let has_ready = self.has_ready.clone();
        let all = services.clone();
        let to_keys = move |delta: Delta<Pod>| {
            let (old, new) = match &delta {
                Delta::Upsert { old, new } => (old.as_deref(), Some(&**new)),
                Delta::Delete(old) => (Some(&**old), None),
                _ => return Delta::Synced,
            };

            let old = old.filter(|old| backends::is_backend(old));
            let mut keys = old.map(|old| services_of(old, &all)).unwrap_or_default();
            // Traffic must leave a pod that fails or terminates without delay.
            if old.is_some_and(gets_traffic) {
                for key in &keys {
                    lock(&has_ready).remove(key);
                }
            }

            if let Some(new) = new
                && old.is_none_or(|old| old.metadata.labels != new.metadata.labels)
            {
                keys.extend(services_of(new, &all));
            }
            Delta::Upsert {
                old: None,
                new: Arc::new(keys),
            }
        };

        // Unlike a plain stream, deltas delay the loop until the pods are cached.
        let changes = changes::after_sync(&pods.when(endpoint_changed));
        sources.deltas(changes.map(to_keys).boxed(), Vec::clone);
    }

    /// Returns the pods to publish now, or the time for which to wait for further changes.
    pub(super) fn next_batch(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        service: &Service,
        pods: &Objects<Pod>,
    ) -> ControlFlow<Duration, Vec<Arc<Pod>>> {
        // The entry exists before the pods are read, so that a later urgent change can remove it.
        let had_ready = *lock(&self.has_ready).entry(key.clone()).or_default();
        let mut selected = pods.selected_by(service);
        let has_ready = selected.iter().any(|pod| gets_traffic(pod));
        let is_changing = |pod: &Arc<Pod>| phase(pod) == "Pending" || is_terminating(pod);

        let wait = if had_ready.is_none_or(|had_ready| had_ready && !has_ready) {
            None
        } else if had_ready == Some(has_ready) && selected.iter().any(is_changing) {
            let paced = self.pacing.write_delay(cx, key, BATCH_INTERVAL);
            paced.max(self.pacing.load_delay(cx, key, BUSY_BATCH_INTERVAL))
        } else {
            self.pacing.load_delay(cx, key, BATCH_INTERVAL)
        };
        if let Some(wait) = wait {
            self.pacing.record_work(cx, key, selected.len(), 0);
            return ControlFlow::Break(wait);
        }

        self.pacing.end_load_delay(key);
        if let Some(published) = lock(&self.has_ready).get_mut(key) {
            *published = Some(has_ready);
        }
        let visits = selected.len() * VISITS_PER_ENDPOINT;
        self.pacing.record_work(cx, key, visits, 0);

        selected.retain(|pod| backends::is_backend(pod));
        ControlFlow::Continue(selected)
    }

    /// Drops the state of a Service that was deleted or no longer selects pods.
    pub(super) fn forget(&self, key: &ObjectKey) {
        self.pacing.forget(key);
        lock(&self.has_ready).remove(key);
    }
}

fn gets_traffic(pod: &Pod) -> bool {
    is_ready(pod) && pod.metadata.deletion_timestamp.is_none() && backends::is_backend(pod)
}

/// Returns the Services of which a pod is an endpoint.
fn services_of(pod: &Pod, services: &Objects<Service>) -> Vec<ObjectKey> {
    if !backends::is_backend(pod) {
        return vec![];
    }

    let selecting = services.selecting(pod);
    let managed = selecting.iter().filter(|s| has_managed_endpoints(s));
    managed.map(|service| key_of(&**service)).collect()
}

/// Returns whether an update of a pod can change its endpoints, like `podEndpointsChanged` in
/// `k8s.io/endpointslice/util/controller_utils.go`. Its host name and its ports are immutable.
fn endpoint_changed(old: &Pod, new: &Pod) -> bool {
    is_ready(old) != is_ready(new)
        || is_terminal(old) != is_terminal(new)
        || node(old) != node(new)
        || !addresses(old).eq(addresses(new))
        || old.metadata.labels != new.metadata.labels
}
