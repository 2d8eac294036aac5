//! The probe workers of a pod: one child task for each active probe.

use super::pod_sync::PodSync;
use crate::{
    agent::{Agent, worker_state::PodWorkerState},
    lifecycle::{
        actions::PodSyncState,
        probes::{ProbeType, ProbeWorker},
    },
    locks::lock,
    pod_containers::{pod_container, pod_containers},
    probe::run_once,
    runtime_calls,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{MonotonicTime, WallTime};
use luthier_runtime::{ContainerId, State};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// Starts the probe workers that should run, and stops the others.
pub(super) fn sync_probes(
    pod_sync: &PodSync<'_>,
    pod: &Arc<Pod>,
    sync_state: &PodSyncState,
    terminating: bool,
    wall: WallTime,
) {
    let child = |probe_type: ProbeType, id: &ContainerId| format!("probe {probe_type} {id}");
    for pod_container in pod_containers(pod) {
        let c = &pod_container.container;
        if !ProbeType::ALL
            .iter()
            .any(|probe_type| probe_type.of(c).is_some())
        {
            continue;
        }
        let Some(newest) = pod_sync.view.container(pod_container.name()) else {
            continue;
        };
        let State::Running { started } = newest.state else {
            continue;
        };
        let results = sync_state
            .probes
            .get(&newest.id)
            .copied()
            .unwrap_or_default();
        for probe_type in ProbeType::ALL {
            let name = child(probe_type, &newest.id);
            if !probe_type.should_run(c, results, terminating) {
                pod_sync.cx.stop_child(&name);
            } else if !pod_sync.cx.running(&name) {
                let (agent, state) = (pod_sync.agent.clone(), pod_sync.state.clone());
                let (pod, id, of) = (pod.clone(), newest.id.clone(), newest.name.clone());
                let ago = Duration::from_nanos(wall.0.saturating_sub(started.0));
                let started = MonotonicTime(agent.env.now() - MonotonicTime(ago));
                pod_sync.cx.child(name, async move {
                    run(&agent, &state, &pod, &of, &id, probe_type, started).await;
                });
            }
        }
    }
    let gone: Vec<_> = {
        let mut state = lock(&pod_sync.state);
        let runs = |id| {
            pod_sync
                .view
                .by_id(id)
                .is_some_and(|c| c.state.is_running())
        };
        let keys = state.probe_workers.keys().filter(|(id, _)| !runs(id));
        let gone: Vec<_> = keys.cloned().collect();
        for key in &gone {
            state.probe_workers.remove(key);
        }
        gone
    };
    for (id, probe_type) in gone {
        pod_sync.cx.stop_child(&child(probe_type, &id));
    }
}

/// Runs a probe periodically until its result changes. Returning triggers a sync of the pod.
async fn run(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    name: &str,
    id: &ContainerId,
    probe_type: ProbeType,
    started: MonotonicTime,
) {
    let Some(pod_container) = pod_container(pod, name) else {
        return;
    };
    let Some(probe) = probe_type.of(&pod_container.container) else {
        return;
    };
    let key = (id.clone(), probe_type);
    loop {
        let next = {
            let mut state = lock(state);
            let entry = state.probe_workers.entry(key.clone());
            entry
                .or_insert_with(|| ProbeWorker::new(probe, started))
                .next
        };
        agent.env.sleep_until(next).await;
        let mut outcome = run_once(agent, pod, &pod_container, id, probe).await;
        // Probes pass through the runtime, whose outage must not get a healthy container killed.
        if matches!(outcome, Some(Err(_))) && !runtime_calls::is_responsive(agent).await {
            outcome = None;
        }
        if let Some(Err(why)) = &outcome {
            let note = format!("{probe_type} probe failed: {why}");
            agent.record_container_event(pod, &pod_container, true, "Unhealthy", note);
        }
        let now = agent.env.now();
        let mut state = lock(state);
        let Some(worker) = state.probe_workers.get_mut(&key) else {
            return; // the container is gone
        };
        let Some(outcome) = outcome else {
            worker.skip(probe, now);
            continue;
        };
        let result = worker.record_result(probe, outcome.is_ok(), now);
        let results = state.sync_state.probes.entry(id.clone()).or_default();
        let before = probe_type.result_mut(results);
        if result.is_some() && *before != result {
            *before = result;
            return;
        }
    }
}
