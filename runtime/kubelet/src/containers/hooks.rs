//! The postStart and preStop lifecycle hooks.
//!
//! Source: `pkg/kubelet/lifecycle/handlers.go`.

use crate::{
    agent::{events::Events, records::RecordStore},
    containers::network_check::{self, CheckError, Dialer, check_error},
    lifecycle::record::PostStart,
    spec::{
        containers::{PodContainer, pod_container},
        uid_of,
    },
};
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use luthier_containers::probes::{Check, Outcome};
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime, ContainerStatus};
use std::time::Duration;

/// Effectively no limit: the hook ends when its container does.
const POST_START_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The services that run lifecycle hooks and record their outcome.
#[derive(Copy, Clone)]
pub(crate) struct HookRunner<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) events: &'a Events,
    pub(crate) records: &'a RecordStore,
    pub(crate) dialer: Dialer<'a>,
}

/// Runs a container's postStart hook, and puts the outcome into the pod's record.
pub(crate) async fn post_start(
    hook_runner: HookRunner<'_>,
    pod: &Pod,
    container: &ContainerStatus,
) {
    // The hook may have returned since the step that found it due.
    let record = hook_runner.records.get(uid_of(pod));
    if record
        .run(container)
        .is_none_or(|run| run.post_start != PostStart::Pending)
    {
        return;
    }

    let mut outcome = PostStart::Done;
    if let Some(spec) = pod_container(pod, &container.name)
        && let Some(hook) = spec.post_start()
        && let Err(why) = run(
            hook_runner,
            pod,
            &spec,
            &container.id,
            hook,
            POST_START_TIMEOUT,
        )
        .await
    {
        let note = format!("PostStartHook failed: {why}");
        hook_runner
            .events
            .about_container(pod, &spec, true, "FailedPostStartHook", note);
        outcome = PostStart::Failed;
    }
    hook_runner.records.update(uid_of(pod), |record| {
        record.finish_post_start(&container.id, outcome);
    });
}

/// Runs a container's preStop hook, if it has one. A failure only causes an event.
pub(crate) async fn pre_stop(
    hook_runner: HookRunner<'_>,
    pod: &Pod,
    container: &ContainerStatus,
    timeout: Duration,
) {
    if let Some(spec) = pod_container(pod, &container.name)
        && let Some(hook) = spec.pre_stop()
    {
        let running = run(hook_runner, pod, &spec, &container.id, hook, timeout);
        match hook_runner.env.timeout(timeout, running).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => report_pre_stop_failure(hook_runner.events, pod, &spec, &why.0),
            Err(_) => report_pre_stop_timeout(hook_runner.events, pod, container),
        }
    }
}

pub(crate) fn report_pre_stop_timeout(events: &Events, pod: &Pod, container: &ContainerStatus) {
    if let Some(spec) = pod_container(pod, &container.name) {
        report_pre_stop_failure(events, pod, &spec, "the hook exceeded the grace period");
    }
}

fn report_pre_stop_failure(events: &Events, pod: &Pod, spec: &PodContainer<'_>, why: &str) {
    let note = format!("PreStopHook failed: {why}");
    events.about_container(pod, spec, true, "FailedPreStopHook", note);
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
    hook_runner: HookRunner<'_>,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    id: &ContainerId,
    hook: &LifecycleHandler,
    timeout: Duration,
) -> Result<(), CheckError> {
    let (check, origin) = if let Some(exec) = &hook.exec {
        (
            Check::command(exec.command.clone().unwrap_or_default()),
            None,
        )
    } else if let Some(get) = &hook.http_get {
        let check = network_check::http(&pod_container.container, get)?;
        (check, Some(hook_runner.dialer.origin(pod).await?))
    } else if let Some(sleep) = &hook.sleep {
        let time = crate::spec::grace_period(sleep.seconds);
        hook_runner.env.sleep(time).await;
        return Ok(());
    } else {
        return Err(check_error("lifecycle hook has no supported handler"));
    };

    let outcome = check.run_as_hook(hook_runner.runtime, id, origin.as_ref(), timeout);
    match outcome.await {
        Outcome::Failure(why) => return Err(CheckError(why)),
        Outcome::Warning(note) => {
            hook_runner
                .events
                .about_pod(pod, true, "LifecycleHTTPFallback", note);
        }
        _ => {}
    }
    Ok(())
}
