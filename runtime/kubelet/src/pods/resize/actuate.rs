//! Applies a pod's allocated resources to its sandbox and its running containers (Kubernetes:
//! `doPodResizeAction` in pkg/kubelet/kuberuntime).
//!
//! The pod's cgroup grows before its containers do, and shrinks after them.

use super::{
    RETRY_PERIOD, may_be_resized, pod_requirements, restarts_for,
    state::{InForce, Requirements, Resized, StoredRequirements},
    summary,
};
use crate::{
    agent::{
        qos::{NodeLimits, Sizing},
        runtime_calls,
    },
    containers::checkpoint,
    lifecycle::{
        actions::{PodActions, api_status},
        task::Task,
    },
    pods::{pod_sync::PodSync, worker::TaskLink},
    spec::{quantity::milli, resources::containers, uid_of},
};
use k8s_openapi::api::core::v1::{Container, Pod};
use luthier_env::Env;
use luthier_runtime::{
    ContainerId, ContainerRuntime, ErrorKind, Resources, SandboxId, SandboxStatus,
};
use std::{sync::Arc, time::Duration};

/// The runtime calls of one attempt, in order.
struct Plan {
    sandbox: SandboxId,
    /// The sandbox's resources before the attempt.
    before: Resources,
    /// Its resources while the containers change, if they differ.
    raised: Option<Resources>,
    updates: Vec<Update>,
    /// Its final resources, if they differ from the raised ones.
    lowered: Option<Resources>,
}

struct Update {
    id: ContainerId,
    attempt: u32,
    container: Container,
    lowers_memory: bool,
}

/// The running containers that do not have their allocated resources.
#[derive(Default)]
pub(in crate::pods) struct Changes {
    updates: Vec<Update>,
    /// Those whose `resizePolicy` asks for a restart.
    pub(in crate::pods) restarts: Vec<ContainerId>,
}

/// Starts the updates that are due. Returns the time until a failed one is retried.
pub(in crate::pods) fn apply(
    pod_sync: &mut PodSync<'_>,
    pod: &Arc<Pod>,
    changes: Changes,
    actions: &PodActions,
) -> Option<Duration> {
    let agent = pod_sync.agent;
    let sandbox = idle_sandbox(pod_sync)?;
    let Changes { updates, restarts } = changes;
    let resize = &mut pod_sync.worker.resize;
    let wanted = resizable(NodeLimits::of(agent.sizing(), pod).pod(pod));
    let before = resize.sandbox.resources.clone();
    let raised = highest(&before, &wanted);
    let is_restarting = !restarts.is_empty();

    let plan = Plan {
        sandbox: sandbox.id.clone(),
        lowered: (wanted != raised && !is_restarting).then_some(wanted),
        raised: (raised != before || !resize.sandbox.is_certain).then_some(raised),
        before,
        updates,
    };
    if plan.raised.is_none() && plan.updates.is_empty() && plan.lowered.is_none() {
        resize.error = None;
        if !is_restarting && actions.start.is_empty() && resize.started.take().is_some() {
            resize.apply(Resized::sandbox(agent.sizing(), pod));
            agent.events.about_pod(
                pod,
                false,
                "ResizeCompleted",
                summary(pod, "completed", None),
            );
        }
        return None;
    }
    let now = agent.env.now();
    if let Some((_, retry)) = resize.error.as_ref().filter(|(_, retry)| *retry > now) {
        return Some(*retry - now);
    }
    let pod = pod.clone();
    let addresses = pod_sync.worker.setup.addresses.clone();
    pod_sync.spawn(
        Task::Resize,
        "other resources are allocated",
        |agent, link| async move {
            let error = plan
                .run(&agent.env, &*agent.runtime, agent.sizing(), &link, &pod)
                .await
                .err();
            if let Some(addresses) = addresses {
                checkpoint::save_pod(&agent.handlers, &agent.directories, &pod, &addresses).await;
            }
            if error.is_some() {
                agent.events.about_pod(
                    &pod,
                    true,
                    "ResizeError",
                    summary(&pod, "error", error.as_deref()),
                );
            }
            let retry = agent.env.now() + RETRY_PERIOD;
            link.report_resize(Resized::Ended(error.map(|e| (e, retry))));
        },
    );
    None
}

/// Returns the ready sandbox, unless a running task may have outdated the view.
fn idle_sandbox<'a>(pod_sync: &PodSync<'a>) -> Option<&'a SandboxStatus> {
    pod_sync
        .view
        .sandbox()
        .filter(|s| s.ready && !pod_sync.underway.work)
}

/// Compares the resources in force with the allocated ones.
pub(in crate::pods) fn changes(pod_sync: &mut PodSync<'_>, pod: &Pod) -> Changes {
    if idle_sandbox(pod_sync).is_none() {
        return Changes::default();
    }

    let mut updates = Vec::new();
    let mut restarts = Vec::new();
    let resize = &mut pod_sync.worker.resize;
    for c in containers(pod) {
        let Some(running) = pod_sync
            .view
            .container(&c.name)
            .filter(|r| r.state.is_running())
        else {
            continue;
        };
        if resize
            .in_force(&c.name)
            .is_none_or(|f| f.attempt != running.attempt)
        {
            // The status of an earlier attempt would restart the container a second time.
            let status = api_status(pod, &c.name)
                .filter(|s| s.resources.is_some() && s.restart_count == running.attempt as i32);
            let adopted = InForce {
                name: c.name.clone(),
                attempt: running.attempt,
                requirements: StoredRequirements::new(
                    status.map_or(&c.resources, |s| &s.resources),
                ),
                of_pod: StoredRequirements::new(&resize.sandbox.requirements.get()),
                is_certain: !may_be_resized(&pod_sync.agent.handlers, pod),
            };
            resize.set_in_force(adopted);
        }
        let Some(in_force) = resize.in_force(&c.name) else {
            continue;
        };
        let requirements = in_force.requirements.get();
        let of_pod = in_force.of_pod.get();
        let old = |name| effective(&requirements, &of_pod, name);
        let new = |name| effective(&c.resources, pod_requirements(pod), name);
        let changed: Vec<_> = ["cpu", "memory"]
            .into_iter()
            .filter(|name| old(*name) != new(*name))
            .collect();
        if changed.iter().any(|name| restarts_for(c, name)) {
            restarts.push(running.id.clone());
        } else if !changed.is_empty() || !in_force.is_certain {
            updates.push(Update {
                id: running.id.clone(),
                attempt: running.attempt,
                container: c.clone(),
                lowers_memory: new("memory").1 < old("memory").1,
            });
        } else if requirements != c.resources {
            resize.apply(Resized::container(pod, c, running.attempt));
        }
    }
    updates.sort_by_key(|update| !update.lowers_memory);
    Changes { updates, restarts }
}

impl Plan {
    async fn run(
        &self,
        env: &Env,
        runtime: &dyn ContainerRuntime,
        sizing: Sizing<'_>,
        link: &TaskLink,
        pod: &Pod,
    ) -> Result<(), String> {
        self.update_sandbox(env, runtime, link, self.raised.as_ref())
            .await?;
        self.check_memory(env, runtime, sizing, pod).await?;
        for Update {
            id,
            attempt,
            container,
            ..
        } in &self.updates
        {
            let mut resources = NodeLimits::of(sizing, pod).container(pod, container);
            resources.oom_score_adj = None;
            let updated = runtime_calls::write(env, runtime.update(id, &resources)).await;
            updated.map_err(|e| format!("cannot resize container {}: {e}", container.name))?;
            link.report_resize(Resized::container(pod, container, *attempt));
        }
        self.update_sandbox(env, runtime, link, self.lowered.as_ref())
            .await
    }

    async fn update_sandbox(
        &self,
        env: &Env,
        runtime: &dyn ContainerRuntime,
        link: &TaskLink,
        resources: Option<&Resources>,
    ) -> Result<(), String> {
        let Some(resources) = resources else {
            return Ok(());
        };
        let limits = |r: &Resources| (r.cpu_quota, r.memory_limit);
        let is_only_weight = limits(resources) == limits(&self.before);
        link.report_resize(Resized::CgroupChanging);
        match runtime_calls::write(env, runtime.update_sandbox(&self.sandbox, resources)).await {
            Err(e) if is_only_weight && matches!(e.kind, ErrorKind::Unsupported(_)) => {}
            other => other.map_err(|e| format!("cannot resize the pod's cgroup: {e}"))?,
        }
        link.report_resize(Resized::CgroupChanged(resources.clone()));
        Ok(())
    }

    /// Fails if a new memory limit is below the usage, to which the kernel would react with a kill.
    async fn check_memory(
        &self,
        env: &Env,
        runtime: &dyn ContainerRuntime,
        sizing: Sizing<'_>,
        pod: &Pod,
    ) -> Result<(), String> {
        let of_pod = self.lowered.as_ref().and_then(|r| r.memory_limit);
        let of_pod = of_pod.filter(|new| self.before.memory_limit.is_none_or(|old| *new < old));
        if of_pod.is_none() && !self.updates.iter().any(|update| update.lowers_memory) {
            return Ok(());
        }
        let stats = runtime_calls::read(env, runtime.stats(Some(uid_of(pod)))).await;
        let stats = stats.map_err(|e| format!("cannot read the pod's memory usage: {e}"))?;
        let check = |subject: &str, id: Option<&ContainerId>, limit: Option<u64>| {
            let all = stats.iter().flat_map(|pod| &pod.containers);
            let counted = all.filter(|c| id.is_none_or(|id| c.id == *id));
            let used: u64 = counted.map(|c| c.memory_working_set).sum();
            match limit.filter(|limit| used >= *limit) {
                None => Ok(()),
                Some(limit) => Err(format!(
                    "cannot decrease memory limits: attempting to set {subject} memory limit \
                     ({limit}) below current usage ({used})"
                )),
            }
        };
        for Update { id, container, .. } in self.updates.iter().filter(|u| u.lowers_memory) {
            let limit = NodeLimits::of(sizing, pod)
                .container(pod, container)
                .memory_limit;
            check(&format!("container {:?}", container.name), Some(id), limit)?;
        }
        check("pod", None, of_pod)
    }
}

/// Returns a container's request and limit in thousandths. No limit is the maximum.
pub(super) fn effective(own: &Requirements, of_pod: &Requirements, name: &str) -> (i64, i64) {
    let request = own
        .as_ref()
        .and_then(|r| milli(r.requests.as_ref()?.get(name)?));
    let limit =
        |r: &Requirements| milli(r.as_ref()?.limits.as_ref()?.get(name)?).filter(|n| *n > 0);
    (
        request.unwrap_or(0),
        limit(own).or(limit(of_pod)).unwrap_or(i64::MAX),
    )
}

/// Keeps only the settings that a resize can change.
pub(super) fn resizable(mut resources: Resources) -> Resources {
    resources.pids_limit = None;
    resources.hugepage_limits.clear();
    resources
}

/// Returns the settings that are at least as generous as both. A missing limit is the highest.
fn highest(a: &Resources, b: &Resources) -> Resources {
    let mut out = b.clone();
    out.cpu_shares = a.cpu_shares.max(b.cpu_shares);
    out.cpu_quota = a.cpu_quota.zip(b.cpu_quota).map(|(a, b)| a.max(b));
    out.memory_limit = a.memory_limit.zip(b.memory_limit).map(|(a, b)| a.max(b));
    out
}
