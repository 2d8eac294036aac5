//! The pod changes that wake the endpoints controllers, and the batching of their writes.
//!
//! Under a backlog, new endpoints are held so that one write publishes several. The hold ends when
//! another controller is about to report one of their pods as ready. A withdrawal waits only for
//! the pause that any reconcile may have under a backlog.

use super::backends::{self, addresses, has_managed_endpoints};
use crate::{
    changes,
    error::Result,
    pacing::{MAX_HOLD, Pacing, Publisher, Shared, URGENT_PRIORITY},
    pod_status::{is_ready, is_terminal, node},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Service;
use luthier_core::{Ctx, Delta, Next, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, SelectExt, TrimmedPod, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

const MAX_READY_HOLD: Duration = Duration::from_millis(500);

/// The state by which one controller decides when to publish a Service's endpoints.
#[derive(Debug)]
pub(crate) struct Batching {
    pacing: Pacing,
    publisher: Arc<Publisher>,
    /// The most urgent change of each Service since its last reconcile began.
    pending: Arc<Mutex<BTreeMap<ObjectKey, Urgency>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// A change of an endpoint that neither was nor is ready.
    Interim,
    /// A new ready endpoint.
    Ready,
    /// A change of the Service, or of an endpoint that was ready.
    Immediate,
}

fn raise(pending: &Mutex<BTreeMap<ObjectKey, Urgency>>, key: &ObjectKey, urgency: Urgency) {
    let mut pending = lock(pending);
    let highest = pending.entry(key.clone()).or_insert(urgency);
    *highest = urgency.max(*highest);
}

impl Batching {
    pub(crate) fn new(shared: &Arc<Shared>, services: Objects<Service>) -> Self {
        Self {
            pacing: Pacing::new(shared.clone()),
            publisher: Publisher::register(shared, services),
            pending: Arc::default(),
        }
    }

    /// Enqueues a Service when it changes, or when its endpoints may have.
    pub(super) fn sources(
        &self,
        sources: &mut Sources<ObjectKey>,
        services: &Objects<Service>,
        pods: &Objects<TrimmedPod>,
    ) {
        self.publisher.source(sources);

        let pending = self.pending.clone();
        sources.watch(&**services, move |service: &Service| {
            let key = key_of(service);
            raise(&pending, &key, Urgency::Immediate);
            vec![key]
        });

        let pending = self.pending.clone();
        let all = services.clone();
        let to_keys = move |delta: Delta<TrimmedPod>| {
            let (old, new) = match &delta {
                Delta::Upsert { old, new } => (old.as_deref(), Some(&**new)),
                Delta::Delete(old) => (Some(&**old), None),
                _ => return Delta::Synced,
            };

            let mut keys = vec![];
            for (pod, with_traffic) in [(old, Urgency::Immediate), (new, Urgency::Ready)] {
                let Some(pod) = pod.filter(|pod| backends::is_backend(pod)) else {
                    continue;
                };
                let selecting = all.selecting(pod);
                for service in selecting.iter().filter(|s| has_managed_endpoints(s)) {
                    let key = key_of(&**service);
                    let urgency = if gets_traffic(service, pod) {
                        with_traffic
                    } else {
                        Urgency::Interim
                    };
                    raise(&pending, &key, urgency);
                    keys.push(key);
                }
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

    /// Runs `sync`, which publishes the endpoints of `key`, unless its changes are held.
    pub(super) async fn reconcile(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        sync: impl Future<Output = Result<Next>>,
    ) -> Result<Next> {
        let urgency = lock(&self.pending).get(key).copied();
        let wait = match urgency.filter(|_| !self.publisher.is_requested(key)) {
            Some(Urgency::Interim) => self.pacing.hold(cx, key, MAX_HOLD),
            Some(Urgency::Ready) => self.pacing.hold(cx, key, MAX_READY_HOLD),
            Some(Urgency::Immediate) | None => None,
        };
        if let Some(wait) = wait {
            return Ok(Next::After(wait));
        }

        // The caches are read after this, so they have every change that is dropped here.
        lock(&self.pending).remove(key);
        self.pacing.forget(key);
        self.publisher.serve(cx, key, sync).await
    }

    /// Returns the queue priority of `key`.
    pub(super) fn priority(&self, key: &ObjectKey) -> i32 {
        if self.publisher.is_requested(key) {
            URGENT_PRIORITY
        } else {
            0
        }
    }
}

/// Returns the pods to publish.
pub(super) fn backends_of(service: &Service, pods: &Objects<TrimmedPod>) -> Vec<Arc<TrimmedPod>> {
    let mut selected = pods.selected_by(service);
    selected.retain(|pod| backends::is_backend(pod));
    selected
}

/// Returns whether a backend may get traffic. A terminating one does if no other is ready.
fn gets_traffic(service: &Service, pod: &TrimmedPod) -> bool {
    let spec = service.spec.as_ref();
    is_ready(pod) || spec.is_some_and(|spec| spec.publish_not_ready_addresses == Some(true))
}

/// Returns whether an update of a pod can change its endpoints, like `podEndpointsChanged` in
/// `k8s.io/endpointslice/util/controller_utils.go`. Its host name and its ports are immutable.
fn endpoint_changed(old: &TrimmedPod, new: &TrimmedPod) -> bool {
    is_ready(old) != is_ready(new)
        || is_terminal(old) != is_terminal(new)
        || node(old) != node(new)
        || !addresses(old).eq(addresses(new))
        || old.metadata.labels != new.metadata.labels
}
