//! The pod workers with a device manager, in virtual time.

use super::tests::{one, pod, test_node};
use crate::{ContainerDevices, DeviceError, DeviceManager, spec::uid_of, test_node::TestNode};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container, Pod};
use luthier_env::lock;
use luthier_runtime::{ContainerConfig, ContainerRuntime, Mount};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

/// A manager that holds every pod that it has prepared.
#[derive(Debug, Default)]
struct Manager {
    held: Mutex<BTreeSet<String>>,
    /// The error of each call of `prepare` and `release`.
    fault: Mutex<Option<DeviceError>>,
}

impl Manager {
    fn check(&self) -> Result<(), DeviceError> {
        lock(&self.fault).clone().map_or(Ok(()), Err)
    }
}

#[async_trait]
impl DeviceManager for Manager {
    async fn prepare(&self, pod: &Pod) -> Result<(), DeviceError> {
        self.check()?;
        lock(&self.held).insert(uid_of(pod).to_owned());
        Ok(())
    }

    async fn container_devices(
        &self,
        _: &Pod,
        _: &Container,
        _: &mut ContainerDevices,
    ) -> Result<(), DeviceError> {
        Ok(())
    }

    async fn release(&self, pod_uid: &str) -> Result<(), DeviceError> {
        self.check()?;
        lock(&self.held).remove(pod_uid);
        Ok(())
    }

    fn holds(&self, pod_uid: &str) -> bool {
        lock(&self.held).contains(pod_uid)
    }

    fn held_pods(&self) -> Vec<String> {
        lock(&self.held).iter().cloned().collect()
    }
}

fn node_with_manager() -> (TestNode, Arc<Manager>) {
    let manager = Arc::new(Manager::default());
    let mut node = test_node();
    node.add_device_manager(manager.clone());
    (node, manager)
}

fn has_event(node: &TestNode, event: &str) -> bool {
    node.events().iter().any(|seen| seen == event)
}

#[tokio::test(start_paused = true)]
async fn pod_gets_no_sandbox_before_its_devices_and_no_end_before_their_release() {
    let (node, manager) = node_with_manager();
    let fault = DeviceError::new("DriverFailed", "it is down");
    *lock(&manager.fault) = Some(fault.clone());
    let mut spec = one("job");
    spec["restartPolicy"] = "Never".into();
    node.add(pod("a", spec));
    node.after(2.0).await;
    assert!(node.runtime.views().await.unwrap().is_empty());
    assert!(has_event(&node, "DriverFailed: it is down"));

    *lock(&manager.fault) = None;
    node.after(2.5).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");

    *lock(&manager.fault) = Some(fault);
    node.after(20.0).await;
    assert_eq!(node.summary("a"), "Running c#0:Completed(0)");
    assert!(has_event(
        &node,
        "FailedKillPod: error killing pod: it is down"
    ));

    *lock(&manager.fault) = None;
    node.after(5.0).await;
    assert_eq!(node.summary("a"), "Succeeded c#0:Completed(0)");
    assert!(manager.held_pods().is_empty());
}

#[tokio::test(start_paused = true)]
async fn rejection_by_a_manager_fails_the_pod_with_its_reason() {
    let (node, manager) = node_with_manager();
    *lock(&manager.fault) = Some(DeviceError::rejection("NoDevice", "none is free"));
    node.add(pod("a", one("web")));
    node.after(5.0).await;

    let status = node.get("a").unwrap().status.clone().unwrap();
    assert_eq!(status.phase.as_deref(), Some("Failed"));
    assert_eq!(status.reason.as_deref(), Some("NoDevice"));
    assert_eq!(
        status.message.as_deref(),
        Some("Pod was rejected: none is free")
    );
}

#[tokio::test(start_paused = true)]
async fn devices_of_a_pod_that_left_no_other_trace_are_released_by_the_next_agent() {
    let (mut node, manager) = node_with_manager();
    lock(&manager.held).insert("uid-gone".to_owned());
    node.restart_agent();
    node.after(1.0).await;
    assert!(manager.held_pods().is_empty());
}

#[test]
fn spec_of_a_container_wins_over_the_additions_for_its_devices() {
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let mut devices = ContainerDevices {
        env: vec![pair("A", "device"), pair("B", "first"), pair("B", "second")],
        mounts: vec![Mount::new("/device", "/a"), Mount::new("/device", "/b")],
        cdi_devices: vec!["x.io/gpu=0".into(); 2],
        ..ContainerDevices::default()
    };
    let mut env = vec![pair("A", "spec")];
    devices.move_environment(&mut env);
    assert_eq!(env, [pair("B", "first"), pair("A", "spec")]);

    let config = ContainerConfig::new("c", "web").with_mounts(vec![Mount::new("/spec", "/a")]);
    let config = devices.apply(config);
    assert_eq!(
        config.mounts,
        [Mount::new("/device", "/b"), Mount::new("/spec", "/a")]
    );
    assert_eq!(config.cdi_devices, ["x.io/gpu=0"]);
}
