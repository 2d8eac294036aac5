//! A kubelet for the tests of the managers.

use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_env::{Cancel, Env, lock};
use luthier_kubelet::{ContainerDevices, DeviceError, DeviceHost, DeviceManager, pod_container};
use luthier_lab::wait;
use luthier_plugins::{Server, bind};
use serde_json::{Value, from_value, json};
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct TestHost {
    pub(crate) node: Mutex<Arc<Node>>,
    /// The UIDs of terminating pods.
    pub(crate) leaving: Mutex<BTreeSet<String>>,
    /// The UIDs of the pods whose health has changed.
    pub(crate) updated: Mutex<BTreeSet<String>>,
}

impl DeviceHost for TestHost {
    fn capacity_changed(&self) {}

    fn health_changed(&self, pod_uid: &str) {
        lock(&self.updated).insert(pod_uid.to_owned());
    }

    fn node(&self) -> Arc<Node> {
        lock(&self.node).clone()
    }

    fn active_pods(&self) -> Vec<Arc<Pod>> {
        Vec::new()
    }

    fn pod(&self, _: &str, _: &str) -> Option<Arc<Pod>> {
        None
    }

    fn is_staying(&self, pod_uid: &str) -> bool {
        !lock(&self.leaving).contains(pod_uid)
    }
}

/// Returns a pod whose UID is its name.
pub(crate) fn pod(name: &str, spec: Value) -> Pod {
    let metadata = json!({"name": name, "namespace": "ns", "uid": name});
    from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

pub(crate) async fn devices_of(
    manager: &dyn DeviceManager,
    pod: &Pod,
    container: &str,
) -> Result<ContainerDevices, DeviceError> {
    let container = pod_container(pod, container).unwrap().container;
    let mut devices = ContainerDevices::default();
    manager
        .container_devices(pod, &container, &mut devices)
        .await?;
    Ok(devices)
}

/// Serves until the returned token is cancelled.
pub(crate) fn serve(server: Server, socket: &Path) -> Cancel {
    let cancel = Cancel::new();
    let serving = server.serve(bind(socket).unwrap(), cancel.clone());
    Env::real().spawn("plugin", serving).detach();
    cancel
}

/// Waits for a state that another task brings about.
pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    let env = Env::real();
    let interval = Duration::from_millis(2);
    let sleep = |duration| env.sleep(duration);
    wait::until(what, TIMEOUT, interval, sleep, async || holds()).await;
}

/// Lets `duration` pass at once.
pub(crate) async fn skip(duration: Duration) {
    // A task that was just spawned must start its timer first.
    tokio::task::yield_now().await;
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}
