//! The requests by which a pod's endpoints are published before it is reported as ready.
//!
//! All controllers read one pod cache. A reconcile of a Service that begins after a request
//! therefore has the pods that the requester has seen.

use super::{Pacing, Shared};
use crate::{error::Result, pod_status::is_ready};
use futures::{future::join_all, stream};
use k8s_openapi::api::core::v1::Service;
use luthier_core::{Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, SelectExt, TrimmedPod, key_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{Notify, oneshot};

/// The longest wait for endpoints. A Service whose writes hang must not stop its workload.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// The number of failed retries after which nothing waits for a Service.
const MAX_RETRIES: u32 = 2;

/// The requests to one endpoints controller.
#[derive(Debug)]
pub(crate) struct Publisher {
    services: Objects<Service>,
    /// The requests that no reconcile has taken yet. Dropping a sender completes its request.
    requests: Mutex<BTreeMap<ObjectKey, Vec<oneshot::Sender<()>>>>,
    failing: Mutex<BTreeSet<ObjectKey>>,
    requested: Notify,
}

impl Pacing {
    /// Waits until the Services of the ready ones among `pods` have current endpoints. Only the
    /// endpoints controllers that were registered together with this controller take part.
    pub(crate) async fn publish_endpoints(&self, cx: &Ctx, pods: &[Arc<TrimmedPod>]) {
        let publishers = lock(&self.shared.publishers).clone();
        let Some(first) = publishers.first() else {
            return;
        };
        let mut ready = Vec::from_iter(pods.iter().filter(|pod| is_ready(pod)));
        ready.dedup_by(|a, b| a.metadata.labels == b.metadata.labels);

        let mut keys = BTreeSet::new();
        for pod in ready {
            let services = first.services.selecting(&**pod);
            keys.extend(services.iter().map(|service| key_of(&**service)));
        }
        let mut requests = vec![];
        for publisher in &publishers {
            requests.extend(keys.iter().filter_map(|key| publisher.request(key)));
        }

        let published = cx.env.timeout(MAX_WAIT, join_all(requests)).await;
        if published.is_err() {
            tracing::debug!(services = ?keys, "reporting ready pods before their endpoints");
        }
    }
}

impl Publisher {
    pub(crate) fn register(shared: &Shared, services: Objects<Service>) -> Arc<Self> {
        let publisher = Arc::new(Self {
            services,
            requests: Mutex::default(),
            failing: Mutex::default(),
            requested: Notify::new(),
        });
        lock(&shared.publishers).push(publisher.clone());
        publisher
    }

    /// Enqueues the Services that are requested.
    pub(crate) fn source(self: &Arc<Self>, sources: &mut Sources<ObjectKey>) {
        sources.stream(stream::unfold(self.clone(), |publisher| async move {
            publisher.requested.notified().await;
            let keys = Vec::from_iter(lock(&publisher.requests).keys().cloned());
            Some((keys, publisher))
        }));
    }

    pub(crate) fn is_requested(&self, key: &ObjectKey) -> bool {
        lock(&self.requests).contains_key(key)
    }

    /// Runs `sync`, which publishes the endpoints of `key`, and completes the earlier requests.
    pub(crate) async fn serve(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        sync: impl Future<Output = Result<Next>>,
    ) -> Result<Next> {
        let taken = lock(&self.requests).remove(key);
        let next = sync.await;

        if next.is_ok() {
            lock(&self.failing).remove(key);
        } else if cx.attempt >= MAX_RETRIES {
            lock(&self.failing).insert(key.clone());
        } else if let Some(taken) = taken {
            let mut requests = lock(&self.requests);
            requests.entry(key.clone()).or_default().extend(taken);
        }
        next
    }

    fn request(&self, key: &ObjectKey) -> Option<oneshot::Receiver<()>> {
        if lock(&self.failing).contains(key) {
            return None;
        }

        let (sender, receiver) = oneshot::channel();
        let mut requests = lock(&self.requests);
        let waiting = requests.entry(key.clone()).or_default();
        waiting.retain(|sender| !sender.is_closed());
        waiting.push(sender);
        self.requested.notify_one();
        Some(receiver)
    }
}
