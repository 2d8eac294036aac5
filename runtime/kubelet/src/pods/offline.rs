//! Restarts containers from their checkpoints while a starting agent waits for the API.
//!
//! Only containers that already ran in a live sandbox are restarted, as a running agent would do
//! during a partition. No sandbox is created, because its pod may have been replaced elsewhere.

use crate::{
    agent::{Agent, runtime_calls},
    containers::{
        checkpoint::{self, Item},
        hooks,
        launch::{self, SandboxContext},
        termination::stop_and_wait,
    },
    lifecycle::{self, Input, Step, actions::PodSyncState, record::Life, stops::StopStage},
    pods,
    spec::containers::pod_container,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::PodStatus;
use std::{convert::Infallible, net::IpAddr, time::Duration};

/// The time to wait for the API before checkpoints are used, and the interval between syncs.
const SYNC_PERIOD: Duration = Duration::from_secs(2);

/// Restarts the exited containers of the runtime's pods until the future is dropped.
pub(crate) async fn restart_containers(agent: &Agent) -> Infallible {
    agent.env.sleep(SYNC_PERIOD).await;
    let mut views = runtime_calls::views(&agent.env, &*agent.runtime).await;
    views.retain(|view| !agent.pods.is_static_uid(&view.pod_uid));
    join_all(views.iter().map(|view| sync_pod(agent, &view.pod_uid))).await;
    std::future::pending().await
}

async fn sync_pod(agent: &Agent, uid: &str) {
    let saved =
        checkpoint::load::<(Pod, Vec<IpAddr>)>(&agent.env, &agent.directories, uid, Item::Pod)
            .await;
    let Some((pod, addresses)) = saved else {
        return;
    };
    let mut refs = pods::node_references(&agent.addresses, &agent.allocatable, &pod);
    refs.pod_ips = addresses;
    let mut sync_state = PodSyncState::default();
    loop {
        let view = runtime_calls::view(&agent.env, &*agent.runtime, uid).await;
        agent.handlers.adopt(&pod, &view);
        let input = Input {
            is_offline: true,
            max_back_off: agent.options.crash_loop.max_back_off,
            ..Input::new(&pod, &view, &sync_state, agent.env.wall())
        };
        let step = lifecycle::step(agent.records.get(uid), &input);
        if step.record.life != Life::Active || !view.sandbox().is_some_and(|s| s.ready) {
            return; // the pod's worker takes that step, with the pod from the API
        }
        agent
            .records
            .update(uid, |record| record.clone_from(&step.record));
        if let Err(e) = agent.records.save(&agent.env, &pod).await {
            tracing::warn!(pod = uid, "cannot save the pod's record: {e}");
        }

        run_hooks_and_stops(agent, &pod, &view, &step).await;
        for start in step
            .actions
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
                launcher: agent.launcher(),
                pod: &pod,
                sandbox,
                refs: &refs,
                from_checkpoint: true,
                is_admitted: false,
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
            } else if pod_container.post_start().is_some() {
                break;
            }
        }
        agent.env.sleep(SYNC_PERIOD).await;
    }
}

async fn run_hooks_and_stops(agent: &Agent, pod: &Pod, view: &PodStatus, step: &Step) {
    if let Some(container) = step.post_start.as_ref().and_then(|id| view.by_id(id)) {
        hooks::post_start(agent.hook_runner(), pod, container).await;
    }

    let uid = &view.pod_uid;
    for action in &step.stops {
        let left = action.stop.grace.left(agent.env.wall());
        match (action.stage, view.by_id(&action.id)) {
            (StopStage::PreStop, Some(container)) => {
                hooks::pre_stop(agent.hook_runner(), pod, container, left).await;
                agent
                    .records
                    .update(uid, |record| record.finish_pre_stop(&action.id));
            }
            (StopStage::Signal, _) => {
                stop_and_wait(
                    &agent.env,
                    &*agent.runtime,
                    uid,
                    &action.id,
                    agent.env.now() + left,
                )
                .await;
            }
            _ => {}
        }
    }
}
