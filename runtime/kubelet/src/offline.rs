//! Restarts containers from their checkpoints while a starting agent waits for the API.
//!
//! Only containers that already ran in a live sandbox are restarted, as a running agent would do
//! during a partition. No sandbox is created, because its pod may have been replaced elsewhere.

use crate::{
    agent::Agent,
    checkpoint::{self, Item},
    launch::{self, SandboxContext},
    lifecycle::actions::{PodSyncState, compute_pod_actions},
    pod_containers::pod_container,
    pods, runtime_calls, runtime_class,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use std::{convert::Infallible, net::IpAddr, time::Duration};

/// The time to wait for the API before checkpoints are used, and the interval between syncs.
const SYNC_PERIOD: Duration = Duration::from_secs(2);

/// Restarts the exited containers of the runtime's pods until the future is dropped.
pub(crate) async fn restart_containers(agent: &Agent) -> Infallible {
    agent.env.sleep(SYNC_PERIOD).await;
    let mut views = runtime_calls::views(agent).await;
    views.retain(|view| !agent.pods.is_static_uid(&view.pod_uid));
    join_all(views.iter().map(|view| sync_pod(agent, &view.pod_uid))).await;
    std::future::pending().await
}

async fn sync_pod(agent: &Agent, uid: &str) {
    let saved = checkpoint::load::<(Pod, Vec<IpAddr>)>(agent, uid, Item::Pod).await;
    let Some((pod, addresses)) = saved else {
        return;
    };
    let mut refs = pods::node_references(agent, &pod);
    refs.pod_ips = addresses;
    let mut sync_state = PodSyncState::default();
    while pods::deadline(&pod, agent.env.wall()).0.is_none() {
        let view = runtime_calls::view(agent, uid).await;
        runtime_class::adopt(agent, &pod, &view);
        let actions = compute_pod_actions(&pod, &view, &sync_state, agent.env.wall());
        for start in actions
            .start
            .iter()
            .filter(|s| launch::has_run(&view, &s.name))
        {
            let (Some(sandbox), Some(pod_container)) =
                (view.sandbox(), pod_container(&pod, &start.name))
            else {
                continue;
            };
            let context = SandboxContext {
                agent,
                pod: &pod,
                sandbox,
                refs: &refs,
                from_checkpoint: true,
            };
            let before = sync_state.failures.remove(&start.name);
            if let Err(failure) = context.start(&pod_container, start, before.as_ref()).await {
                let why = &failure.first.message;
                tracing::warn!(
                    pod = uid,
                    container = start.name,
                    "cannot restart the container: {why}"
                );
                sync_state.failures.insert(start.name.clone(), failure);
            }
        }
        agent.env.sleep(SYNC_PERIOD).await;
    }
}
