//! The probe workers of a pod: one child task for each active probe.
//!
//! Source: `pkg/kubelet/prober/prober_manager.go`.

mod open_request;

use super::{
    pod_sync::PodSync,
    worker::{Progress, TaskLink},
};
use crate::{
    agent::{events::Events, pod_manager::PodManager, runtime_calls},
    containers::{
        network_check::Dialer,
        probe::{Outcome, run_once},
    },
    lifecycle::{
        actions::ProbeResults,
        probe_schedule::{Age, ProbeType, ProbeWorker},
        task::Task,
    },
    spec::{containers::pod_container, uid_of},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime, State};
use open_request::OpenRequest;
use std::{collections::BTreeMap, future::pending, ops::ControlFlow, pin::pin, sync::Arc};

const OPEN_REQUEST_TIMEOUT_SECONDS: i32 = 3600;

/// The services that run probes and report their failures.
#[derive(Copy, Clone)]
pub(crate) struct Prober<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) events: &'a Events,
    pub(crate) pods: &'a PodManager,
    /// Whether the node counts the runs.
    pub(crate) has_metrics: bool,
    pub(crate) dialer: Dialer<'a>,
}

/// The state of a pod's probes in its worker.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The probes that were due at the last sync.
    due: Vec<(ContainerId, ProbeType)>,
    pub(super) results: BTreeMap<ContainerId, ProbeResults>,
}

/// The state of the task that runs one probe of one container.
struct ProbeTask {
    container: String,
    id: ContainerId,
    probe_type: ProbeType,
    schedule: ProbeWorker,
    /// The result that the pod's worker has.
    result: Option<bool>,
}

/// Starts the probe workers that are `due`, and stops the others.
pub(super) fn sync_probes(
    pod_sync: &mut PodSync<'_>,
    pod: &Arc<Pod>,
    due: &[(ContainerId, ProbeType)],
) {
    let earlier = std::mem::replace(&mut pod_sync.worker.probes.due, due.to_vec());
    for (id, probe_type) in earlier.into_iter().filter(|key| !due.contains(key)) {
        pod_sync.cancel(&Task::Probe(id, probe_type));
    }

    for (id, probe_type) in due {
        let task = Task::Probe(id.clone(), *probe_type);
        if !pod_sync.is_running(&task)
            && let Some(mut probe) = ProbeTask::new(pod_sync, pod, id, *probe_type)
        {
            pod_sync.spawn(task, "the probe is due", |agent, link| async move {
                probe.run(agent.prober(), &link).await;
            });
        }
    }
}

impl ProbeTask {
    /// Returns `None` unless the container runs and has the probe.
    fn new(
        pod_sync: &PodSync<'_>,
        pod: &Pod,
        id: &ContainerId,
        probe_type: ProbeType,
    ) -> Option<Self> {
        let container = pod_sync.view.by_id(id)?;
        let State::Running { started } = container.state else {
            return None;
        };
        let spec = pod_container(pod, &container.name)?;
        let probe = probe_type.of(&spec.container)?;
        let startup = spec.container.startup_probe.as_ref();

        let env = &pod_sync.agent.env;
        let age = Age::new(started, env.wall());
        let results = pod_sync.worker.probes.results.get(id).copied();
        Some(Self {
            container: container.name.clone(),
            id: id.clone(),
            probe_type,
            schedule: ProbeWorker::new(probe_type, probe, startup, env.now(), age),
            result: *probe_type.result_mut(&mut results.unwrap_or_default()),
        })
    }

    /// Runs the probe periodically, and reports each new result.
    ///
    /// Between two runs the task holds neither a version of the pod nor the state of a run.
    async fn run(&mut self, prober: Prober<'_>, link: &TaskLink) {
        // As in Kubernetes, a trigger that arrives during a run is kept for the next.
        let mut trigger = pin!(link.readiness_due.notified());
        let mut open = OpenRequest::None;
        while !self.probe_type.is_final(self.result) {
            let is_triggered = luthier_env::select! {
                () = prober.env.sleep_until(self.schedule.next) => false,
                () = open.take_response() => false,
                () = &mut trigger => true,
            };
            trigger.set(link.readiness_due.notified());
            let accepts_trigger = self.probe_type == ProbeType::Readiness
                && self.schedule.accepts_try(prober.env.now());
            if is_triggered && !accepts_trigger {
                continue;
            }

            let before = self.result;
            let run = Box::pin(self.run_once(prober, link));
            if open.beside(run).await.is_break() {
                return;
            }
            if self.schedule.wants_open_request() {
                open = self.open_request(prober, link).unwrap_or(OpenRequest::None);
            } else if !self.schedule.is_unresponsive() {
                open = OpenRequest::None;
            }
            if self.result != before && (self.result == Some(true) || before.is_some()) {
                link.readiness_due.notify_waiters();
                trigger.set(link.readiness_due.notified());
            }
        }

        // A sync that has not seen the result yet would start a task again that has ended.
        pending::<()>().await;
    }

    /// Sends the probe's request without its time limit. The result does not count.
    fn open_request<'a>(&self, prober: Prober<'a>, link: &TaskLink) -> Option<OpenRequest<'a>> {
        let pod = link.handle.snapshot().held.pod()?.clone();
        let container = pod_container(&pod, &self.container)?.container.into_owned();
        let mut probe = self.probe_type.of(&container)?.clone();
        probe.timeout_seconds = Some(OPEN_REQUEST_TIMEOUT_SECONDS);

        let id = self.id.clone();
        Some(OpenRequest::Waiting(Box::pin(async move {
            run_once(prober.runtime, prober.dialer, &pod, &container, &id, &probe).await;
        })))
    }

    /// Runs the probe, and reports its result if that has changed. Breaks if the probe is gone.
    async fn run_once(&mut self, prober: Prober<'_>, link: &TaskLink) -> ControlFlow<()> {
        let (name, probe_type) = (&self.container, self.probe_type);
        let Some(pod) = link.handle.snapshot().held.pod().cloned() else {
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
        let mut outcome = run_once(
            prober.runtime,
            prober.dialer,
            &pod,
            container,
            &self.id,
            probe,
        )
        .await;
        let ended = prober.env.now();
        let is_reported = self.schedule.is_reported(started);

        // Probes pass through the runtime, whose outage must not get a healthy container killed.
        if is_reported
            && matches!(outcome, Outcome::Failure(_))
            && !runtime_calls::is_responsive(prober.env, prober.runtime).await
        {
            outcome = Outcome::Skipped;
        }
        if is_reported || outcome.result() == Some(true) {
            if let Some((reason, note)) = outcome.event(probe_type) {
                prober
                    .events
                    .about_container(&pod, &pod_container, true, reason, note);
            }
            if prober.has_metrics {
                let metrics = &link.handle.probe_metrics;
                metrics.count(name, probe_type, outcome.result(), ended - started);
            }
        }

        let result = self
            .schedule
            .record(probe, outcome.result(), started, ended);
        if let Some(has_passed) = result.filter(|_| result != self.result) {
            tracing::debug!(container = name, %probe_type, ?result, "a probe has a new result");
            self.result = result;
            link.send(Progress::Probed(self.id.clone(), probe_type, has_passed));
            prober.pods.request_sync(uid_of(&pod));
        }
        ControlFlow::Continue(())
    }
}
