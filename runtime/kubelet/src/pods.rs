//! The pod workers: the control loop that syncs this node's pods, keyed by pod UID.
//!
//! Each sync reads the runtime status, calls [`step`](crate::lifecycle::step), saves the pod's
//! record, and starts slow operations as child tasks of the key. The end of a child task triggers
//! the next sync. So a slow pod blocks no other, and a restarted agent resumes where it was.
//!
//! [`Task`] lists the child tasks. [`pacing`](crate::lifecycle::pacing) decides when a sync or a
//! status waits, and when a worker [rests](crate::agent::worker_handle::HeldPod). [`worker`] has
//! the state that one sync leaves for the next.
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
mod worker;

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
    agent::{Agent, pod_manager::Source, records::RecordStore, runtime_calls, timings},
    containers::termination_message::add_termination_messages,
    lifecycle::{
        self, Input, Step,
        record::{EndCause, PodRecord},
    },
    spec::{is_mirror, is_terminal, uid_of},
};
use futures::{StreamExt, future::ready, stream};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::lock;
use luthier_kube::{Objects, key_of};
use luthier_macros::async_impl;
use luthier_runtime::{Error, Hint};
use pod_sync::{PodSync, Underway, postponement};
use std::{fmt, sync::Arc};
use tracing::Instrument;
use worker::{Loan, WorkerPool};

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
    workers: WorkerPool,
}

impl PodWorkers {
    /// Creates the loop for the pods in the API.
    pub(crate) fn new(agent: Arc<Agent>, pods: Objects<Pod>) -> Self {
        Self {
            agent,
            pods,
            source: Source::Api,
            machine: Arc::new(Lifecycle),
            workers: WorkerPool::default(),
        }
    }

    /// Drops the last traces of a pod. One that is `undeleted` starts anew.
    fn forget(&self, uid: &str, worker: Loan<'_>, undeleted: Option<&Pod>) {
        let agent = &self.agent;
        agent.records.forget(uid);
        agent.handlers.forget(uid);
        worker.retire();

        if let Some(pod) = undeleted {
            lock(&agent.tracker).observe(pod);
            let mut entries = lock(&agent.pods.entries);
            entries.entry(uid.to_owned()).or_default().key = Some(key_of(pod));
            drop(entries);
            agent.pods.request_sync(uid);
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
        let is_resync = |hint: &Hint| ready(!matches!(hint, Hint::Changed(_)));
        s.stream(agent.runtime.hints().filter(is_resync).then(move |_| {
            let agent = agent.clone();
            async move {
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
        let mut worker = self.workers.lend(agent, uid);
        worker.receive(agent);
        if let Some(delay) = postponement(cx, &worker, pods.by_uid(uid).as_deref()) {
            return Ok(Next::After(delay));
        }

        let begun = agent.env.now();
        let underway = Underway::of(cx);
        let mut view = runtime_calls::read(&agent.env, agent.runtime.view(uid)).await?;
        worker.receive(agent);

        let key = pods.key(uid);
        let name = key.as_ref().map(tracing::field::display);
        let span = tracing::info_span!("pod_sync", pod = name, %uid);
        let current = key.and_then(|key| pods.current(&key, uid));
        if !worker.try_wake(current.as_ref()) {
            return Ok(Next::Done); // the delta of the change wakes the worker and starts a sync
        }

        let is_wanted = |pod: &&Arc<Pod>| !is_mirror(pod) && !is_undeleted(&agent.records, pod);
        let wanted = current.as_ref().filter(is_wanted).cloned();
        if let Some(pod) = &wanted {
            worker.time_start(agent, pod);
            agent.handlers.adopt(pod, &view);
            let messages = add_termination_messages(
                &agent.env,
                &*agent.runtime,
                &agent.directories,
                pod,
                &mut view,
                &mut worker.seen.messages,
            );
            messages.instrument(span.clone()).await;
        }

        let mut pod_sync = PodSync {
            agent,
            cx,
            view: &view,
            underway,
            machine: &*self.machine,
            worker: &mut worker,
        };
        let next = if let Some(pod) = wanted {
            pod_sync.sync_pod(pod).instrument(span).await
        } else if let Some(mirror) = current.as_ref().filter(|pod| is_mirror(pod)) {
            // This agent has no static pods.
            span.in_scope(|| report::delete(&mut pod_sync, mirror));
            Next::Done
        } else {
            lock(&agent.tracker).release(uid);
            let next = span.in_scope(|| pod_sync.clean_up());
            if next.is_none() {
                self.forget(uid, worker, current.as_deref());
            }
            next.unwrap_or(Next::Done)
        };
        timings::pod_work(&agent.node_state.metrics, "sync", agent.env.now() - begun);
        Ok(next)
    }

    /// Retries without a back-off, so that pods are synced soon after the runtime is back.
    fn on_error(&self, _: &String, _: &Error) -> Retry {
        Retry::After(runtime_calls::RETRY_DELAY)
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
