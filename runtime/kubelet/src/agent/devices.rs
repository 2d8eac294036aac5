//! All device managers of a node, as one (Kubernetes: pkg/kubelet/cm/container_manager_linux.go).

use super::device_manager::{
    ContainerDevices, DeviceCapacity, DeviceError, DeviceHost, DeviceManager,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceStatus};
use luthier_runtime::ContainerConfig;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

#[derive(Clone, Debug, Default)]
pub(crate) struct DeviceManagers(Vec<Arc<dyn DeviceManager>>);

impl DeviceManagers {
    pub(crate) fn add(&mut self, manager: Arc<dyn DeviceManager>) {
        self.0.push(manager);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn attach(&self, host: Arc<dyn DeviceHost>) {
        for manager in &self.0 {
            manager.attach(host.clone());
        }
    }

    pub(crate) fn capacity(&self) -> BTreeMap<String, DeviceCapacity> {
        self.0.iter().flat_map(|m| m.capacity()).collect()
    }

    /// Returns the extended resources of which a manager, not the Node's status, decides whether
    /// `pod` gets them (`removeMissingExtendedResources` in pkg/kubelet/lifecycle/predicate.go).
    pub(crate) fn managed_resources(&self, pod: &Pod) -> Vec<String> {
        let status = pod.status.as_ref();
        let claim = status.and_then(|status| status.extended_resource_claim_status.as_ref());
        let claimed = claim.into_iter().flat_map(|claim| &claim.request_mappings);
        let claimed = claimed.map(|mapping| mapping.resource_name.clone());
        let claimed = claimed.filter(|name| name.contains('/') && self.prepares_claims());
        self.capacity().into_keys().chain(claimed).collect()
    }

    pub(crate) fn prepares_claims(&self) -> bool {
        self.0.iter().any(|manager| manager.prepares_claims())
    }

    /// Returns only the managers that prepare claims.
    pub(crate) fn of_claims(&self) -> Self {
        let managers = self.0.iter().filter(|manager| manager.prepares_claims());
        Self(managers.cloned().collect())
    }

    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), DeviceError> {
        for manager in &self.0 {
            manager.prepare(pod).await?;
        }
        Ok(())
    }

    pub(crate) async fn container_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<ContainerDevices, DeviceError> {
        let mut devices = ContainerDevices::default();
        for manager in &self.0 {
            manager
                .container_devices(pod, container, &mut devices)
                .await?;
        }
        Ok(devices)
    }

    /// Releases a pod in each manager, also if another fails or hangs.
    pub(crate) async fn release(&self, uid: &str) -> Result<(), DeviceError> {
        let holders = self.0.iter().filter(|manager| manager.holds(uid));
        let releases = Vec::from_iter(holders.map(|manager| manager.release(uid)));
        join_all(releases).await.into_iter().collect()
    }

    pub(crate) fn holds(&self, uid: &str) -> bool {
        self.0.iter().any(|manager| manager.holds(uid))
    }

    pub(crate) fn held_pods(&self) -> Vec<String> {
        self.0.iter().flat_map(|m| m.held_pods()).collect()
    }

    pub(crate) fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        self.0
            .iter()
            .flat_map(|m| m.health(pod, container))
            .collect()
    }
}

impl ContainerDevices {
    /// Moves the variables into `env`, early enough for a command to refer to them.
    pub(crate) fn move_environment(&mut self, env: &mut Vec<(String, String)>) {
        prepend_new(env, std::mem::take(&mut self.env), |(name, _)| name.clone());
    }

    /// Adds all but the variables to `config`.
    pub(crate) fn apply(self, mut config: ContainerConfig) -> ContainerConfig {
        prepend_new(&mut config.mounts, self.mounts, |m| {
            m.container_path.clone()
        });
        prepend_new(&mut config.devices, self.devices, |d| {
            d.container_path.clone()
        });
        prepend_new(&mut config.cdi_devices, self.cdi_devices, String::clone);
        for (name, value) in self.annotations {
            config.annotations.entry(name).or_insert(value);
        }
        config
    }
}

/// Puts each of `added` in front of `list`, unless its key is taken.
fn prepend_new<T, K: Ord>(list: &mut Vec<T>, mut added: Vec<T>, key: impl Fn(&T) -> K) {
    if added.is_empty() {
        return;
    }
    let mut taken: BTreeSet<K> = list.iter().map(&key).collect();
    added.retain(|item| taken.insert(key(item)));
    added.append(list);
    *list = added;
}
