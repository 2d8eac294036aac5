//! The claims of pods that end with their node.

use super::*;
use k8s_openapi::api::core::v1::Container;
use luthier_env::lock;
use luthier_kubelet::{ContainerDevices, DeviceError, DeviceManager};

/// A manager of claims whose driver registers only after the first release has failed.
#[derive(Debug, Default)]
struct Claims {
    held: Mutex<BTreeSet<String>>,
    has_driver: AtomicBool,
}

#[async_trait::async_trait]
impl DeviceManager for Claims {
    fn prepares_claims(&self) -> bool {
        true
    }

    async fn prepare(&self, pod: &Pod) -> Result<(), DeviceError> {
        lock(&self.held).extend(pod.metadata.uid.clone());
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
        if !self.has_driver.swap(true, SeqCst) {
            return Err(DeviceError::new("FailedKillPod", "not registered"));
        }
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

#[tokio::test(start_paused = true)]
async fn claims_of_terminated_pods_are_unprepared_once_their_driver_has_registered() {
    let c = Cluster::new().await;
    let claims = Arc::new(Claims::default());
    let node = c.node("n1").device_manager(claims.clone());
    let kubelet = node.start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    assert_eq!(claims.held_pods().len(), 1);

    kubelet.terminate_pods(Duration::from_secs(5)).await;

    assert!(claims.held_pods().is_empty());
}
