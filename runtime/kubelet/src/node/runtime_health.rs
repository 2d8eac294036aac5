//! Polling of the container runtime, apart from the heartbeat, which a hung daemon must not delay.

use crate::agent::{local_node::LocalNode, node_state::NodeState, runtime_calls};
use k8s_openapi::api::core::v1::ContainerImage;
use luthier_env::{Env, Impact};
use luthier_runtime::{ContainerRuntime, Facility, RuntimeStatus};
use std::{sync::Arc, time::Duration};

const POLL_PERIOD: Duration = Duration::from_secs(2);
/// The delay after a failure. A fault that ends sooner, as in a daemon's restart, is not reported.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time without a response after which the runtime counts as hung.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
const IMAGE_LIST_PERIOD: Duration = Duration::from_secs(10);
const MAX_STATUS_IMAGES: usize = 50;
const MAX_NAMES_PER_IMAGE: usize = 5;

/// The runtime, and the state that its health is published to.
pub(crate) struct RuntimeMonitor {
    pub(crate) env: Env,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) node: LocalNode,
    pub(crate) node_state: Arc<NodeState>,
}

/// Returns whether a loop polls the runtime's status. If not, it is read when the Node's is due.
pub(crate) fn is_monitored(runtime: &dyn ContainerRuntime) -> bool {
    runtime.capabilities().uses(Facility::LiveStatus)
}

/// Reads the runtime's status and images once.
pub(crate) async fn refresh(monitor: &RuntimeMonitor) {
    publish(
        &monitor.node_state,
        status(&monitor.env, &*monitor.runtime).await,
    );
    refresh_images(monitor).await;
}

/// Keeps the runtime's status and images current.
pub(crate) async fn monitor(monitor: &RuntimeMonitor) {
    let env = &monitor.env;
    let check = env.check("container-runtime", &*monitor.node.name, Impact::Advisory);
    let statuses = async {
        let mut failing_since = None;
        loop {
            env.sleep(failing_since.map_or(POLL_PERIOD, |_| RETRY_DELAY))
                .await;
            let begun = env.now();
            let status = status(&monitor.env, &*monitor.runtime).await;
            match &status {
                Ok(_) => check.passed(),
                Err(fault) => check.failed(fault),
            }
            failing_since = status.is_err().then_some(failing_since.unwrap_or(begun));
            if failing_since.is_none_or(|since| env.now() - since >= RETRY_DELAY) {
                publish(&monitor.node_state, status);
            }
        }
    };
    let images = async {
        loop {
            env.sleep(IMAGE_LIST_PERIOD).await;
            refresh_images(monitor).await;
        }
    };
    luthier_env::select! { () = statuses => {}, () = images => {} }
}

async fn status(env: &Env, runtime: &dyn ContainerRuntime) -> Result<RuntimeStatus, String> {
    match runtime_calls::within(env, STATUS_TIMEOUT, runtime.status()).await {
        Ok(status) if status.ready => Ok(status),
        Ok(status) => Err(format!(
            "container runtime is not ready: {}",
            status.message
        )),
        Err(e) => Err(format!("container runtime is down: {e}")),
    }
}

fn publish(node_state: &NodeState, status: Result<RuntimeStatus, String>) {
    let mut health = node_state.runtime();
    match status {
        Ok(status) => (health.status, health.fault) = (status, None),
        Err(fault) => health.fault = Some(fault),
    }
    node_state.set_runtime(health);
}

/// Publishes the largest images, which matter most to the scheduler's image locality score.
async fn refresh_images(monitor: &RuntimeMonitor) {
    if monitor.node_state.runtime().fault.is_some() {
        return;
    }
    let mut images = Vec::new();
    for service in runtime_calls::image_services(&*monitor.runtime, &monitor.node_state) {
        match runtime_calls::within(&monitor.env, STATUS_TIMEOUT, service.list()).await {
            Ok(listed) => images.extend(listed),
            Err(e) => return tracing::debug!("cannot list images: {e}"),
        }
    }
    images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    images.dedup();
    let images = images.into_iter().take(MAX_STATUS_IMAGES).map(|mut image| {
        // Some runtimes list names in a different order each time.
        image.digests.sort();
        image.tags.sort();
        let names = image.digests.into_iter().chain(image.tags);
        ContainerImage {
            names: Some(names.take(MAX_NAMES_PER_IMAGE).collect()),
            size_bytes: Some(image.size as i64),
        }
    });
    let mut health = monitor.node_state.runtime();
    health.images = Some(images.collect());
    monitor.node_state.set_runtime(health);
}
