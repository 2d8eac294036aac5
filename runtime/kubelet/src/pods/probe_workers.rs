//! The probe workers of a pod: one child task for each active probe.
//!
//! Source: `pkg/kubelet/prober/prober_manager.go`.

use super::pod_sync::PodSync;
use crate::{
    agent::{events::Events, runtime_calls, worker_state::PodWorkerState},
    containers::{
        network_check::Dialer,
        probe::{Outcome, run_once},
    },
    lifecycle::probe_schedule::{ProbeType, ProbeWorker},
    spec::containers::pod_container,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, lock};
use luthier_runtime::{ContainerId, ContainerRuntime, State};
use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The services that run probes and report their failures.
#[derive(Copy, Clone)]
pub(crate) struct Prober<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) events: &'a Events,
    pub(crate) dialer: Dialer<'a>,
}

/// Starts the probe workers that are `due`, and stops the others.
pub(super) fn sync_probes(
    pod_sync: &PodSync<'_>,
    pod: &Arc<Pod>,
    due: &[(ContainerId, ProbeType)],
) {
    let mut workers = Vec::from_iter(lock(&pod_sync.state).probe_workers.keys().cloned());
    workers.retain(|key| !due.contains(key));
    for key in workers {
        pod_sync.cx.stop_child(&child_name(&key));
        lock(&pod_sync.state).probe_workers.remove(&key);
    }

    for key in due {
        let child = child_name(key);
        let (id, probe_type) = key.clone();
        if !pod_sync.cx.running(&child)
            && let Some(container) = pod_sync.view.by_id(&id)
            && let State::Running { started } = container.state
            && let Some(spec) = pod_container(pod, &container.name)
            && let Some(probe) = probe_type.of(&spec.container)
        {
            let env = &pod_sync.agent.env;
            let age = Duration::from_nanos(env.wall().0.saturating_sub(started.0));
            let worker = ProbeWorker::new(probe, env.now(), age);
            lock(&pod_sync.state)
                .probe_workers
                .entry(key.clone())
                .or_insert(worker);

            let name = container.name.clone();
            pod_sync.spawn(&child, "the probe is due", |agent, state| async move {
                run(agent.prober(), &state, &name, &id, probe_type).await;
            });
        }
    }
}

fn child_name((id, probe_type): &(ContainerId, ProbeType)) -> String {
    format!("probe {probe_type} {id}")
}

/// Runs a probe periodically until its result changes. Returning triggers a sync of the pod.
///
/// Between two runs the task holds neither a version of the pod nor the state of a run.
async fn run(
    prober: Prober<'_>,
    state: &Mutex<PodWorkerState>,
    name: &str,
    id: &ContainerId,
    probe_type: ProbeType,
) {
    let key = (id.clone(), probe_type);
    loop {
        let Some(next) = lock(state)
            .probe_workers
            .get(&key)
            .map(|worker| worker.next)
        else {
            return;
        };
        prober.env.sleep_until(next).await;
        if Box::pin(probe_once(prober, state, name, &key))
            .await
            .is_break()
        {
            return;
        }
    }
}

/// Runs a probe and records its result. Breaks if that has changed, or the container is gone.
async fn probe_once(
    prober: Prober<'_>,
    state: &Mutex<PodWorkerState>,
    name: &str,
    key: &(ContainerId, ProbeType),
) -> ControlFlow<()> {
    let (id, probe_type) = key;
    let Some(pod) = lock(state).pod.clone() else {
        return ControlFlow::Break(());
    };
    let Some(pod_container) = pod_container(&pod, name) else {
        return ControlFlow::Break(());
    };
    let container = &pod_container.container;
    let Some(probe) = probe_type.of(container) else {
        return ControlFlow::Break(());
    };

    // The period counts from the start of a run, like the ticker in pkg/kubelet/prober/worker.go.
    let started = prober.env.now();
    let mut outcome = run_once(prober.runtime, prober.dialer, &pod, container, id, probe).await;
    let took = prober.env.now() - started;
    // Probes pass through the runtime, whose outage must not get a healthy container killed.
    if matches!(outcome, Outcome::Failure(_))
        && !runtime_calls::is_responsive(prober.env, prober.runtime).await
    {
        outcome = Outcome::Skipped;
    }
    if let Some((reason, note)) = outcome.event(*probe_type) {
        prober
            .events
            .about_container(&pod, &pod_container, true, reason, note);
    }

    let mut state = lock(state);
    if let Some(timings) = &mut state.timings {
        timings.count_probe(name, *probe_type, outcome.result(), took);
    }
    let Some(worker) = state.probe_workers.get_mut(key) else {
        return ControlFlow::Break(()); // the container is gone
    };
    let Some(has_succeeded) = outcome.result() else {
        worker.skip(probe, started);
        return ControlFlow::Continue(());
    };
    let result = worker.record_result(probe, has_succeeded, started);
    let results = state.sync_state.probes.entry(id.clone()).or_default();
    let before = probe_type.result_mut(results);
    if result.is_none() || *before == result {
        return ControlFlow::Continue(());
    }
    tracing::debug!(container = name, %probe_type, ?result, "a probe has a new result");
    *before = result;
    ControlFlow::Break(())
}
