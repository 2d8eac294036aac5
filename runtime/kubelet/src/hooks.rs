//! postStart and preStop: what a container's author wants done beside its program.

use crate::{
    agent::Agent,
    check::{self, Origin, Purpose},
    members::Member,
};
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use luthier_runtime::ContainerId;
use std::time::Duration;

/// Returns the container's postStart hook.
pub(crate) fn post_start<'a>(member: &'a Member<'_>) -> Option<&'a LifecycleHandler> {
    member.container.lifecycle.as_ref()?.post_start.as_ref()
}

/// Runs a hook to its end.
///
/// # Errors
/// Why it failed, for people.
pub(crate) async fn run(
    agent: &Agent,
    pod: &Pod,
    member: &Member<'_>,
    id: &ContainerId,
    hook: &LifecycleHandler,
    limit: Duration,
) -> Result<(), String> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let out = agent
            .runtime
            .exec_sync(id, &command, limit)
            .await
            .map_err(|e| e.to_string())?;
        return match out.code {
            0 => Ok(()),
            code => {
                let said = [out.stdout, out.stderr].concat();
                let said = String::from_utf8_lossy(&said[..said.len().min(1024)]).into_owned();
                Err(format!("command exited with {code}: {said}"))
            }
        };
    }
    if let Some(get) = &hook.http_get {
        let origin = Origin::of(agent, pod).await.map_err(|e| e.0)?;
        let status = check::http(&origin, &member.container, get, Purpose::Hook, limit).await;
        // As in Kubernetes, a hook was delivered whatever the status of the response.
        return status.map(drop).map_err(|e| e.0);
    }
    if let Some(sleep) = &hook.sleep {
        let time = crate::ending::grace_period(sleep.seconds);
        agent.env.sleep(time).await;
        return Ok(());
    }
    Err("the hook says nothing that can be done".to_owned())
}
