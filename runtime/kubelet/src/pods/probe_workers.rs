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
    lifecycle::{
        probe_schedule::{Age, ProbeType, ProbeWorker},
        task::Task,
    },
    spec::containers::pod_container,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, lock};
use luthier_runtime::{ContainerId, ContainerRuntime, State};
use std::{ops::ControlFlow, sync::Arc};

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
    let mut workers = Vec::from_iter(lock(&pod_sync.state.probes).workers.keys().cloned());
    workers.retain(|key| !due.contains(key));
    for key in workers {
        pod_sync.cancel(&Task::Probe(key.0.clone(), key.1));
        lock(&pod_sync.state.probes).workers.remove(&key);
    }

    for key in due {
        let (id, probe_type) = key.clone();
        let task = Task::Probe(id.clone(), probe_type);
        if !pod_sync.is_running(&task)
            && let Some(container) = pod_sync.view.by_id(&id)
            && let State::Running { started } = container.state
            && let Some(spec) = pod_container(pod, &container.name)
            && let Some(probe) = probe_type.of(&spec.container)
        {
            let env = &pod_sync.agent.env;
            let age = Age::new(started, env.wall());
            let worker = ProbeWorker::new(
                probe_type,
                probe,
                spec.container.startup_probe.as_ref(),
                env.now(),
                age,
            );
            lock(&pod_sync.state.probes)
                .workers
                .entry(key.clone())
                .or_insert(worker);

            let name = container.name.clone();
            pod_sync.spawn(task, "the probe is due", |agent, state| async move {
                run(agent.prober(), &state, &name, &id, probe_type).await;
            });
        }
    }
}

/// Runs a probe periodically until its result changes. Returning triggers a sync of the pod.
///
/// Between two runs the task holds neither a version of the pod nor the state of a run.
async fn run(
    prober: Prober<'_>,
    state: &PodWorkerState,
    name: &str,
    id: &ContainerId,
    probe_type: ProbeType,
) {
    let key = (id.clone(), probe_type);
    loop {
        let Some(worker) = lock(&state.probes).workers.get(&key).cloned() else {
            return;
        };
        luthier_env::select! {
            () = prober.env.sleep_until(worker.next) => {},
            () = state.readiness_due.notified() => {
                if probe_type != ProbeType::Readiness || !worker.accepts_try(prober.env.now()) {
                    continue;
                }
            },
        }
        if Box::pin(probe_once(prober, state, name, &key, &worker))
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
    state: &PodWorkerState,
    name: &str,
    key: &(ContainerId, ProbeType),
    schedule: &ProbeWorker,
) -> ControlFlow<()> {
    let (id, probe_type) = key;
    let Some(pod) = lock(&state.held).pod.clone() else {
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
    let ended = prober.env.now();
    let is_reported = schedule.is_reported(started);

    // Probes pass through the runtime, whose outage must not get a healthy container killed.
    if is_reported
        && matches!(outcome, Outcome::Failure(_))
        && !runtime_calls::is_responsive(prober.env, prober.runtime).await
    {
        outcome = Outcome::Skipped;
    }
    if is_reported || outcome.result() == Some(true) {
        if let Some((reason, note)) = outcome.event(*probe_type) {
            prober
                .events
                .about_container(&pod, &pod_container, true, reason, note);
        }
        if let Some(timings) = &mut *lock(&state.timings) {
            timings.count_probe(name, *probe_type, outcome.result(), ended - started);
        }
    }

    let mut probes = lock(&state.probes);
    let Some(worker) = probes.workers.get_mut(key) else {
        return ControlFlow::Break(()); // the container is gone
    };
    let result = worker.record(probe, outcome.result(), started, ended);
    let results = probes.results.entry(id.clone()).or_default();
    let before = probe_type.result_mut(results);
    if result.is_none() || *before == result {
        return ControlFlow::Continue(());
    }
    tracing::debug!(container = name, %probe_type, ?result, "a probe has a new result");
    if result == Some(true) || before.is_some() {
        state.readiness_due.notify_waiters();
    }
    *before = result;
    ControlFlow::Break(())
}
