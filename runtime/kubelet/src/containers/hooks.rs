//! The postStart and preStop lifecycle hooks.

use crate::{
    agent::Agent,
    containers::check::{self, Origin, Purpose},
    lifecycle::record::PostStart,
    spec::{
        containers::{PodContainer, pod_container},
        uid_of,
    },
};
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use luthier_runtime::{ContainerId, ContainerStatus};
use std::time::Duration;

/// Effectively no limit: the hook ends when its container does.
const POST_START_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Runs a container's postStart hook, and puts the outcome into the pod's record.
pub(crate) async fn post_start(agent: &Agent, pod: &Pod, container: &ContainerStatus) {
    // The hook may have returned since the step that found it due.
    let record = agent.records.get(uid_of(pod));
    if record
        .run(container)
        .is_none_or(|run| run.post_start != PostStart::Pending)
    {
        return;
    }

    let mut outcome = PostStart::Done;
    if let Some(spec) = pod_container(pod, &container.name)
        && let Some(hook) = spec.post_start()
        && let Err(why) = run(agent, pod, &spec, &container.id, hook, POST_START_TIMEOUT).await
    {
        let note = format!("PostStartHook failed: {why}");
        agent.record_container_event(pod, &spec, true, "FailedPostStartHook", note);
        outcome = PostStart::Failed;
    }
    agent.records.update(uid_of(pod), |record| {
        record.finish_post_start(&container.id, outcome);
    });
}

/// Runs a container's preStop hook, if it has one. A failure only causes an event.
pub(crate) async fn pre_stop(
    agent: &Agent,
    pod: &Pod,
    container: &ContainerStatus,
    timeout: Duration,
) {
    if let Some(spec) = pod_container(pod, &container.name)
        && let Some(hook) = spec.pre_stop()
    {
        let running = run(agent, pod, &spec, &container.id, hook, timeout);
        match agent.env.timeout(timeout, running).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => report_pre_stop_failure(agent, pod, &spec, &why),
            Err(_) => report_pre_stop_timeout(agent, pod, container),
        }
    }
}

pub(crate) fn report_pre_stop_timeout(agent: &Agent, pod: &Pod, container: &ContainerStatus) {
    if let Some(spec) = pod_container(pod, &container.name) {
        report_pre_stop_failure(agent, pod, &spec, "the hook exceeded the grace period");
    }
}

fn report_pre_stop_failure(agent: &Agent, pod: &Pod, spec: &PodContainer<'_>, why: &str) {
    let note = format!("PreStopHook failed: {why}");
    agent.record_container_event(pod, spec, true, "FailedPreStopHook", note);
}

/// Returns the commands of the container's exec hooks.
pub(crate) fn commands(pod_container: &PodContainer<'_>) -> Vec<Vec<String>> {
    let lifecycle = pod_container.container.lifecycle.iter();
    let hooks = lifecycle.flat_map(|l| l.post_start.iter().chain(&l.pre_stop));
    hooks
        .filter_map(|hook| hook.exec.as_ref()?.command.clone())
        .collect()
}

/// Runs a hook to completion.
///
/// # Errors
/// A human-readable cause of the failure.
async fn run(
    agent: &Agent,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    id: &ContainerId,
    hook: &LifecycleHandler,
    timeout: Duration,
) -> Result<(), String> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let out = agent
            .runtime
            .exec_sync(id, &command, timeout)
            .await
            .map_err(|e| e.to_string())?;
        return match out.code {
            0 => Ok(()),
            code => {
                let output = [out.stdout, out.stderr].concat();
                let output =
                    String::from_utf8_lossy(&output[..output.len().min(1024)]).into_owned();
                Err(format!("command exited with {code}: {output}"))
            }
        };
    }
    if let Some(get) = &hook.http_get {
        let origin = Origin::of(agent, pod).await.map_err(|e| e.0)?;
        let status = check::http(
            &origin,
            &pod_container.container,
            get,
            Purpose::Hook,
            timeout,
        )
        .await;
        // As in Kubernetes, a hook counts as delivered regardless of the response status.
        return status.map(drop).map_err(|e| e.0);
    }
    if let Some(sleep) = &hook.sleep {
        let time = crate::spec::grace_period(sleep.seconds);
        agent.env.sleep(time).await;
        return Ok(());
    }
    Err("lifecycle hook has no supported handler".to_owned())
}
