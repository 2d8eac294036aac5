//! The kubelet's side of dynamic resource allocation (DRA).
//!
//! Source: Kubernetes' `pkg/kubelet/cm/dra/manager.go`.

mod api;
mod claims;
mod drivers;
mod health;
mod preparation;
mod slices;
#[cfg(test)]
mod tests;

use crate::{
    error::Error,
    host::{Host, uid_of},
    state_file::StateFile,
};
use async_trait::async_trait;
use claims::{Claims, container_claims};
use drivers::Drivers;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceStatus};
use luthier_core::MetricRecorder;
use luthier_env::{Cancel, CancelOnDrop, Env, lock, select};
use luthier_kubelet::{ContainerDevices, DeviceError, DeviceHost, DeviceManager};
use luthier_macros::compiled_once;
use luthier_plugins::{HandlerError, Plugin, PluginHandler};
use luthier_runtime::KeyedLocks;
use std::{
    collections::BTreeMap,
    fmt,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

pub(crate) use claims::Claim;

const API_TIMEOUT: Duration = Duration::from_secs(10);

/// The DRA drivers of a node, and the claims that they have prepared. Clones share them.
///
/// Add it to a [`Watcher`](luthier_plugins::Watcher) as the handler of
/// [`DRA_PLUGIN`](luthier_plugins::DRA_PLUGIN).
#[derive(Clone)]
pub struct DraDrivers(Arc<Manager>);

struct Manager {
    env: Env,
    client: kube::Client,
    node_name: String,
    metrics: MetricRecorder,
    host: Host,
    /// Locked before `drivers`, if both are.
    claims: StateFile<Claims>,
    /// By the key of a claim. Held while it is prepared or unprepared.
    changing: KeyedLocks,
    drivers: Mutex<Drivers>,
    stop: Cancel,
}

impl DraDrivers {
    /// Reads the claims that an earlier agent has prepared from the kubelet's `root` directory.
    /// `client` needs the permissions of the node.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn open(
        env: Env,
        client: kube::Client,
        node_name: impl Into<String>,
        root: &Path,
        metrics: MetricRecorder,
    ) -> Result<Self, Error> {
        let manager = Arc::new(Manager {
            env,
            client,
            node_name: node_name.into(),
            metrics,
            host: Host::default(),
            claims: StateFile::open(root.join("device-claims"))?,
            changing: KeyedLocks::default(),
            drivers: Mutex::default(),
            stop: Cancel::new(),
        });

        let source = Arc::downgrade(&manager);
        manager.metrics.add_source(move |set| {
            let counts = source.upgrade().map(|manager| manager.claims_in_use());
            let samples = counts.iter().flatten();
            set.with_gauge(
                "dra_resource_claims_in_use",
                "Prepared ResourceClaims by driver, and of all drivers as <any>",
                samples.map(|(driver, count)| ([("driver_name", driver.as_str())], *count)),
            )
        });
        Ok(Self(manager))
    }

    /// Follows the registered drivers until `cancel`, and deletes this node's ResourceSlices of
    /// those that are absent. Call it once.
    #[compiled_once]
    pub async fn run(self, cancel: Cancel) {
        let _tasks = CancelOnDrop(self.0.stop.clone());
        select! {
            () = cancel.cancelled() => {}
            () = self.0.await_drivers_of_slices() => cancel.cancelled().await,
        }
    }

    /// Returns the claims that a container uses.
    pub(crate) fn claims_of(&self, pod: &Pod, container: &Container) -> Vec<Claim> {
        let claims = self.0.claims.lock();
        let mut found = BTreeMap::new();
        for used in container_claims(pod, container) {
            if let Some(claim) = claims.prepared_for(pod, used.claim_name) {
                found.insert(used.claim_name, claim.clone());
            }
        }
        found.into_values().collect()
    }
}

impl Manager {
    fn claims_in_use(&self) -> BTreeMap<String, f64> {
        let mut counts = BTreeMap::from([("<any>".to_owned(), 0.0)]);
        let claims = self.claims.lock();
        for claim in claims.by_key.values().filter(|claim| claim.is_prepared) {
            for driver in claim.drivers.keys().map(String::as_str).chain(["<any>"]) {
                *counts.entry(driver.to_owned()).or_default() += 1.0;
            }
        }
        counts
    }

    /// Awaits a request to the API with a time limit.
    async fn request<T>(&self, request: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
        let response = self.env.timeout(API_TIMEOUT, Box::pin(request)).await;
        response.unwrap_or_else(|_| {
            let why = format!("no response from the API within {API_TIMEOUT:?}");
            Err(kube::Error::Service(why.into()))
        })
    }
}

impl fmt::Debug for DraDrivers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DraDrivers")
            .field(&self.0.node_name)
            .finish()
    }
}

#[async_trait]
impl DeviceManager for DraDrivers {
    fn attach(&self, host: Arc<dyn DeviceHost>) {
        self.0.host.attach(host);
    }

    fn prepares_claims(&self) -> bool {
        true
    }

    async fn prepare(&self, pod: &Pod) -> Result<(), DeviceError> {
        self.0.prepare_pod(pod).await
    }

    async fn container_devices(
        &self,
        pod: &Pod,
        container: &Container,
        devices: &mut ContainerDevices,
    ) -> Result<(), DeviceError> {
        let used = container_claims(pod, container);

        // The sandbox was created by an agent without this manager.
        let is_missing = |name| self.0.claims.lock().prepared_for(pod, name).is_none();
        if used.iter().any(|used| is_missing(used.claim_name)) {
            self.0.prepare_pod(pod).await?;
        }

        let claims = self.0.claims.lock();
        for used in used {
            let claim = claims.prepared_for(pod, used.claim_name);
            for (_, device) in claim
                .into_iter()
                .flat_map(|claim| claim.devices(used.request))
            {
                devices.cdi_devices.extend_from_slice(&device.cdi_devices);
            }
        }
        Ok(())
    }

    async fn release(&self, pod_uid: &str) -> Result<(), DeviceError> {
        self.0.unprepare_pod(pod_uid).await
    }

    fn holds(&self, pod_uid: &str) -> bool {
        let claims = self.0.claims.lock();
        claims
            .by_key
            .values()
            .any(|claim| claim.pods.contains(pod_uid))
    }

    fn held_pods(&self) -> Vec<String> {
        self.0.claims.lock().pods(|_| true)
    }

    fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        if !self.holds(uid_of(pod)) {
            return Vec::new();
        }
        let claims = self.0.claims.lock();
        health::statuses(&claims, &lock(&self.0.drivers), pod, container)
    }
}

#[async_trait]
impl PluginHandler for DraDrivers {
    async fn register(&self, plugin: &Plugin) -> Result<(), HandlerError> {
        self.0.add_driver(plugin)
    }

    async fn deregister(&self, plugin: &Plugin) {
        self.0.remove_driver(plugin);
    }
}
