//! The pod workers: the control loop that syncs this node's pods, keyed by pod UID.
//!
//! Each sync reads the runtime status, calls [`step`](crate::lifecycle::step), saves the pod's
//! record, and starts slow operations as child tasks of the key. The end of a child task triggers
//! the next sync. So a slow pod blocks no other, and a restarted agent resumes where it was.
//!
//! [`Task`] lists the child tasks. [`pacing`](crate::lifecycle::pacing) decides when a sync or a
//! status waits, and when a worker [rests](crate::agent::worker_state::HeldPod).
//!
//! Source: `pkg/kubelet/pod_workers.go`.

mod admit;
mod devices;
mod files;
pub(crate) mod offline;
mod parts;
mod pod_sync;
mod preemption;
mod probe_workers;
mod qos_groups;
mod report;
mod resize;
mod static_pods;
mod stopping;
mod storage;
mod work;

#[cfg(test)]
mod device_tests;
#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod lifecycle_tests;
#[cfg(test)]
mod probe_tests;
#[cfg(test)]
mod test_properties;
#[cfg(test)]
mod test_scenario;
#[cfg(test)]
mod test_services;
#[cfg(test)]
mod test_world;
#[cfg(test)]
mod tests;

pub(crate) use files::node_references;
pub(crate) use qos_groups::{QosGroups, maintain_qos_groups};
pub(crate) use static_pods::StaticPods;

use crate::{
    agent::{
        Agent, pod_manager::Source, pod_timings::PodTimings, records::RecordStore, runtime_calls,
        timings, worker_state::PodWorkerState,
    },
    lifecycle::{
        self, Input, Step,
        record::{EndCause, PodRecord},
        task::Task,
    },
    spec::{is_mirror, is_terminal, uid_of},
};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::lock;
use luthier_kube::{Objects, key_of};
use luthier_macros::async_impl;
use luthier_runtime::{Error, Hint};
use pod_sync::{PodSync, postponement};
use std::{fmt, sync::Arc};
use tracing::Instrument;

/// The state machine whose steps the workers carry out.
trait StateMachine: fmt::Debug + Send + Sync {
    fn step(&self, record: PodRecord, input: &Input<'_>) -> Step;
}

#[derive(Debug)]
struct Lifecycle;

impl StateMachine for Lifecycle {
    fn step(&self, record: PodRecord, input: &Input<'_>) -> Step {
        lifecycle::step(record, input)
    }
}

/// The control loop that syncs the pods of one source. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct PodWorkers {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
    source: Source,
    machine: Arc<dyn StateMachine>,
}

impl PodWorkers {
    /// Creates the loop for the pods in the API.
    pub(crate) fn new(agent: Arc<Agent>, pods: Objects<Pod>) -> Self {
        Self {
            agent,
            pods,
            source: Source::Api,
            machine: Arc::new(Lifecycle),
        }
    }
}

#[async_impl]
impl ControlLoop for PodWorkers {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        match self.source {
            Source::Api => "pods",
            Source::Static => "static-pods",
        }
    }

    fn sources(&self, s: &mut Sources<String>) {
        let here = match self.source {
            Source::Api => {
                let pods = self.agent.pods.clone();
                let deltas = self.pods.subscribe_index("node", &self.agent.node.name);
                deltas.inspect(move |delta| pods.receive(delta)).boxed()
            }
            Source::Static => self.pods.subscribe(),
        };
        let agent = self.agent.clone();
        s.deltas(here, move |pod: &Pod| {
            if !is_mirror(pod) {
                lock(&agent.tracker).observe(pod);
            } else if agent.pods.config.static_pod_path.is_some() {
                return Vec::new();
            }
            let uid = uid_of(pod).to_owned();
            lock(&agent.pods.entries)
                .entry(uid.clone())
                .or_default()
                .key = Some(key_of(pod));
            vec![uid]
        });
        let agent = self.agent.clone();
        s.stream(agent.runtime.hints().map(move |hint| match hint {
            Hint::Changed(uid) => vec![uid],
            // These include the pods that the runtime has lost.
            _ => lock(&agent.pods.entries).keys().cloned().collect(),
        }));
        // The list finds orphans. It has its own stream, so that a failing one delays no hint.
        let agent = self.agent.clone();
        s.stream(agent.runtime.hints().then(move |hint| {
            let agent = agent.clone();
            async move {
                if matches!(hint, Hint::Changed(_)) {
                    return Vec::new();
                }
                let begun = agent.env.now();
                let views = runtime_calls::views(&agent.env, &*agent.runtime).await;
                timings::relist(&agent.node_state.metrics, agent.env.now() - begun);
                views.into_iter().map(|view| view.pod_uid).collect()
            }
        }));
        s.stream(self.agent.pods.clone().sync_requests(self.source));
        // Enqueue all pod directories, to clean up those left by an agent that was killed during
        // removal.
        let directories = self
            .agent
            .directories
            .root
            .as_ref()
            .map(|root| root.join("pods"));
        let left = directories.and_then(|f| std::fs::read_dir(f).ok());
        let names = left.into_iter().flatten().flatten();
        let uids: Vec<_> = names
            .filter_map(|e| e.file_name().into_string().ok())
            .filter(|name| luthier_fstree::is_generated_name(name))
            .collect();
        let with_devices = self.agent.pods.config.devices.held_pods();
        s.stream(stream::iter([
            uids,
            self.agent.records.uids(),
            with_devices,
        ]));
    }

    async fn reconcile(&self, cx: &Ctx, uid: &String) -> Result<Next, Error> {
        let (agent, pods) = (&self.agent, &self.agent.pods);
        if pods.source(uid) != self.source {
            return Ok(Next::Done);
        }
        if let Some(delay) = postponement(cx, pods, uid) {
            return Ok(Next::After(delay));
        }

        let begun = agent.env.now();
        let is_working = cx.running(&Task::SetUp.name()) || cx.running(&Task::Resize.name());
        let is_writing = cx.running(&Task::WriteStatus.name());
        let view = runtime_calls::read(&agent.env, agent.runtime.view(uid)).await?;
        let entry = lock(&pods.entries).entry(uid.clone()).or_default().clone();
        let pod_sync = PodSync {
            agent,
            cx,
            view,
            is_working,
            is_writing,
            machine: &*self.machine,
            state: entry.state,
        };

        let name = entry.key.as_ref().map(tracing::field::display);
        let span = tracing::info_span!("pod_sync", pod = name, %uid);
        let current = entry.key.and_then(|key| pods.current(&key, uid));
        if !pod_sync.state.try_wake(current.as_ref()) {
            return Ok(Next::Done); // the delta of the change wakes the worker and starts a sync
        }
        let next = match current {
            // This agent has no static pods.
            Some(pod) if is_mirror(&pod) => {
                span.in_scope(|| report::delete(&pod_sync, &pod));
                Next::Done
            }
            Some(pod) if !is_undeleted(&agent.records, &pod) => {
                time_start(agent, &pod_sync.state, &pod);
                pod_sync.sync_pod(pod).instrument(span).await
            }
            undeleted => {
                lock(&agent.tracker).release(uid);
                let next = span.in_scope(|| pod_sync.clean_up());
                if next.is_none() {
                    agent.records.forget(uid);
                    agent.handlers.forget(uid);
                    lock(&pods.entries).remove(uid);
                    if let Some(pod) = undeleted {
                        lock(&agent.tracker).observe(&pod);
                        lock(&pods.entries).entry(uid.clone()).or_default().key =
                            Some(key_of(&*pod));
                        pods.request_sync(uid);
                    }
                }
                next.unwrap_or(Next::Done)
            }
        };
        timings::pod_work(&agent.node_state.metrics, "sync", agent.env.now() - begun);
        pods.synced.notify_waiters();
        Ok(next)
    }

    /// Retries without a back-off, so that pods are synced soon after the runtime is back.
    fn on_error(&self, _: &String, _: &Error) -> Retry {
        Retry::After(runtime_calls::RETRY_DELAY)
    }
}

/// Measures the time until a pod runs, if the node records metrics.
fn time_start(agent: &Agent, state: &PodWorkerState, pod: &Pod) {
    let recorder = &agent.node_state.metrics;
    if recorder.is_enabled() {
        let now = agent.env.now();
        let new = || Box::new(PodTimings::new(pod, now));
        lock(&state.timings)
            .get_or_insert_with(new)
            .follow(recorder, pod, now);
    }
}

/// Returns whether a restore of the store has brought back a pod that this node is deleting. The
/// deletion finishes, and the pod then starts anew (`restartRequested` in
/// pkg/kubelet/pod_workers.go).
fn is_undeleted(records: &RecordStore, pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none()
        && !is_terminal(pod)
        && records.end_cause(uid_of(pod)) == Some(EndCause::Deleted)
}
