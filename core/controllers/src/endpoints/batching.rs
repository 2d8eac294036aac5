//! The pod changes that wake the endpoints controllers, and the batching of their writes.
//!
//! A newly ready endpoint never waits, because workload controllers report the same pod as
//! available, and clients then connect. Only changes that move no traffic are held under a backlog.

use super::backends::{self, addresses, has_managed_endpoints};
use crate::{
    changes,
    pacing::{Pacing, SETTLING_PRIORITY},
    pod_status::{is_ready, is_terminal, node},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Service;
use luthier_core::{Ctx, Delta, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, SelectExt, TrimmedPod, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The cost of building and comparing one endpoint, in the visits that [`Pacing`] counts.
const VISITS_PER_ENDPOINT: usize = 5;

/// The state by which one controller decides when to publish a Service's endpoints.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    pub(super) pacing: Pacing,
    /// The most urgent change of each Service since its last reconcile began.
    pending: Arc<Mutex<BTreeMap<ObjectKey, Urgency>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// A change of an endpoint that neither was nor is ready.
    Interim,
    /// A change of the Service, or the loss of a ready endpoint.
    Normal,
    /// A ready endpoint to publish.
    Ready,
}

fn raise(pending: &Mutex<BTreeMap<ObjectKey, Urgency>>, key: &ObjectKey, urgency: Urgency) {
    let mut pending = lock(pending);
    let highest = pending.entry(key.clone()).or_insert(urgency);
    *highest = urgency.max(*highest);
}

impl Batching {
    /// Enqueues a Service when it changes, or when its endpoints may have.
    pub(super) fn sources(
        &self,
        sources: &mut Sources<ObjectKey>,
        services: &Objects<Service>,
        pods: &Objects<TrimmedPod>,
    ) {
        let pending = self.pending.clone();
        sources.watch(&**services, move |service: &Service| {
            let key = key_of(service);
            raise(&pending, &key, Urgency::Normal);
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
            for (pod, with_traffic) in [(old, Urgency::Normal), (new, Urgency::Ready)] {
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

    /// Begins a reconcile. Returns the time after which to requeue `key`, if it has to wait.
    pub(super) async fn delay(&self, cx: &Ctx, key: &ObjectKey) -> Option<Duration> {
        self.pacing.record_wait(cx);
        let urgency = lock(&self.pending).get(key).copied();
        let wait = match urgency {
            Some(Urgency::Ready) => None,
            Some(Urgency::Normal) | None => self.pacing.pause(cx, key).await,
            Some(Urgency::Interim) => {
                let pause = self.pacing.pause(cx, key).await;
                pause.max(self.pacing.hold(cx, key))
            }
        };

        if wait.is_none() {
            // The caches are read after this, so they have every change that is dropped here.
            lock(&self.pending).remove(key);
            self.pacing.end_hold(key);
        }
        wait
    }

    /// Returns the queue priority of `key`. A ready endpoint passes a backlog, as the status of its
    /// workload does.
    pub(super) fn priority(&self, key: &ObjectKey) -> i32 {
        let is_ready = lock(&self.pending).get(key) == Some(&Urgency::Ready);
        if is_ready { SETTLING_PRIORITY } else { 0 }
    }

    /// Returns the pods to publish.
    pub(super) fn backends(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        service: &Service,
        pods: &Objects<TrimmedPod>,
    ) -> Vec<Arc<TrimmedPod>> {
        let mut selected = pods.selected_by(service);
        let visits = selected.len() * VISITS_PER_ENDPOINT;
        self.pacing.record_work(cx, key, visits, 0);

        selected.retain(|pod| backends::is_backend(pod));
        selected
    }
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
