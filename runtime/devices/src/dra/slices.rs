//! Deletes this node's ResourceSlices of absent drivers, so that no pod is scheduled onto devices
//! that cannot be prepared.
//!
//! Source: Kubernetes' `pkg/kubelet/cm/dra/plugin/dra_plugin_manager.go`. That deletes all slices
//! when the kubelet starts. Here their drivers get the usual time to register.

use super::Manager;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::{
    Api,
    api::{DeleteParams, ListParams},
};
use luthier_env::{Backoff, Cancel, error_chain, lock, select};
use luthier_kube::ApiError;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The time for which a driver may be absent, as during its update.
pub(super) const WIPE_DELAY: Duration = Duration::from_secs(30);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

impl Manager {
    /// Starts the delay for each driver that has slices when the agent starts.
    pub(super) async fn await_drivers_of_slices(self: &Arc<Self>) {
        let api = Api::<ResourceSlice>::all(self.client.clone());
        let selector = ListParams::default().fields(&format!("spec.nodeName={}", self.node_name));
        let slices = self.with_retries("list", || api.list(&selector)).await;

        let slices = slices.into_iter().flat_map(|list| list.items);
        for driver in BTreeSet::from_iter(slices.map(|slice| slice.spec.driver)) {
            self.sync_wipe(&driver);
        }
    }

    /// Schedules the deletion of a driver's slices if none of its instances is connected, and
    /// cancels it otherwise.
    pub(super) fn sync_wipe(self: &Arc<Self>, name: &str) {
        let mut drivers = lock(&self.drivers);
        if drivers
            .instances
            .get(name)
            .any(|driver| driver.is_connected())
        {
            if let Some(wipe) = drivers.wipes.remove(name) {
                wipe.cancel();
            }
        } else if !drivers.wipes.contains_key(name) {
            let cancel = self.stop.child();
            drivers.wipes.insert(name.to_owned(), cancel.clone());
            let wipe = self.clone().wipe(name.to_owned(), cancel);
            self.env.spawn("dra slices", wipe).detach();
        }
    }

    async fn wipe(self: Arc<Self>, driver: String, cancel: Cancel) {
        let api = Api::<ResourceSlice>::all(self.client.clone());
        let fields = format!("spec.nodeName={},spec.driver={driver}", self.node_name);
        let selector = ListParams::default().fields(&fields);
        let options = DeleteParams::default();
        let delete = async {
            self.env.sleep(WIPE_DELAY).await;
            tracing::info!("deleting the ResourceSlices of the absent DRA driver {driver}");
            self.with_retries("delete", || api.delete_collection(&options, &selector))
                .await;
        };
        select! {
            () = cancel.cancelled() => {}
            () = delete => {}
        }

        // After a cancellation, the entry may be that of a later deletion.
        let mut drivers = lock(&self.drivers);
        if !cancel.is_cancelled() {
            drivers.wipes.remove(&driver);
        }
    }

    /// Repeats a request until it succeeds. Returns `None` if the API has no ResourceSlices.
    async fn with_retries<T, F: Future<Output = kube::Result<T>>>(
        &self,
        verb: &str,
        request: impl Fn() -> F,
    ) -> Option<T> {
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            match self.request(request()).await {
                Ok(response) => return Some(response),
                Err(error) if error.is_not_found() => return None,
                Err(error) => {
                    let cause = error_chain(&error);
                    tracing::warn!("cannot {verb} the node's ResourceSlices: {cause}");
                }
            }
            self.env.sleep(backoff.next_delay()).await;
        }
    }
}
