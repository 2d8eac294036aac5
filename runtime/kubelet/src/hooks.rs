//! The postStart and preStop lifecycle hooks.

use crate::{
    agent::Agent,
    check::{self, Origin, Purpose},
    pod_containers::PodContainer,
};
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use luthier_runtime::ContainerId;
use std::time::Duration;

/// Returns the container's postStart hook.
pub(crate) fn post_start<'a>(pod_container: &'a PodContainer<'_>) -> Option<&'a LifecycleHandler> {
    pod_container
        .container
        .lifecycle
        .as_ref()?
        .post_start
        .as_ref()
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
pub(crate) async fn run(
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
        let time = crate::pod_spec::grace_period(sleep.seconds);
        agent.env.sleep(time).await;
        return Ok(());
    }
    Err("lifecycle hook has no supported handler".to_owned())
}
