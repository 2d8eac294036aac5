//! Graceful termination of a pod's containers: their order, preStop hooks and the grace period.

use crate::{
    agent::Agent,
    hooks,
    pod_containers::{ContainerRole, PodContainer, pod_containers},
    pod_spec::grace_period,
    runtime_calls,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::MonotonicTime;
use luthier_runtime::{ContainerId, ContainerStatus, PodStatus};
use std::time::Duration;

/// The minimum time between the stop signal and the kill, even if the grace period has expired.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Returns the containers to stop now. Sidecars stop after all other containers have exited, in
/// reverse order.
pub(crate) fn next_to_stop<'a>(pod: Option<&Pod>, view: &'a PodStatus) -> Vec<&'a ContainerStatus> {
    let alive = |c: &&ContainerStatus| c.state.exit().is_none();
    let sidecars: Vec<String> = pod
        .map(pod_containers)
        .unwrap_or_default()
        .iter()
        .filter(|m| m.role == ContainerRole::Sidecar)
        .map(|m| m.name().to_owned())
        .collect();
    let (alive_sidecars, now): (Vec<_>, Vec<_>) = view
        .containers
        .iter()
        .filter(alive)
        .partition(|c| sidecars.contains(&c.name));
    if !now.is_empty() {
        return now;
    }
    let position = |c: &ContainerStatus| sidecars.iter().position(|name| *name == c.name);
    alive_sidecars
        .into_iter()
        .max_by_key(|c| position(c))
        .into_iter()
        .collect()
}

/// Returns the pod's grace period: that of its deletion, else that of its spec, else 30 s.
pub(crate) fn grace(pod: &Pod) -> Duration {
    let of_spec = || pod.spec.as_ref()?.termination_grace_period_seconds;
    let seconds = pod.metadata.deletion_grace_period_seconds.or_else(of_spec);
    grace_period(seconds.unwrap_or(30))
}

/// Stops one container: runs its preStop hook, sends the stop signal, and kills it at the deadline.
/// The exit appears later in the runtime status. Returns false if the runtime's `stop` failed.
pub(crate) async fn stop_container(
    agent: &Agent,
    pod: Option<&Pod>,
    container: &ContainerStatus,
    hook: bool,
    deadline: MonotonicTime,
) -> bool {
    let pod_container = pod.and_then(|p| {
        pod_containers(p)
            .into_iter()
            .find(|m| m.name() == container.name)
    });
    if let (Some(pod), Some(pod_container)) = (pod, &pod_container)
        && hook
        && container.state.is_running()
    {
        pre_stop(agent, pod, pod_container, &container.id, deadline).await;
    }
    let left = deadline - agent.env.now();
    // Only a pod with a grace period of zero gets less than the minimum.
    let grace = match pod.map(grace) {
        Some(Duration::ZERO) => Duration::ZERO,
        _ => left.max(MIN_GRACE_PERIOD),
    };
    let done = runtime_calls::write(agent, agent.runtime.stop(&container.id, grace)).await;
    if let Err(e) = &done {
        tracing::warn!(container = %container.id, "cannot stop the container: {e}");
        agent.env.sleep(Duration::from_secs(1)).await;
    }
    done.is_ok()
}

async fn pre_stop(
    agent: &Agent,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    id: &ContainerId,
    deadline: MonotonicTime,
) {
    let hook = pod_container.container.lifecycle.as_ref();
    let Some(hook) = hook.and_then(|l| l.pre_stop.as_ref()) else {
        return;
    };
    let left = deadline - agent.env.now();
    let run = hooks::run(agent, pod, pod_container, id, hook, left);
    let failed = match agent.env.timeout(left, run).await {
        Ok(Ok(())) => return,
        Ok(Err(e)) => e,
        Err(_) => "the hook exceeded the grace period".to_owned(),
    };
    agent.record_container_event(
        pod,
        pod_container,
        true,
        "FailedPreStopHook",
        format!("PreStopHook failed: {failed}"),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{pod, view};

    #[test]
    fn sidecars_stop_last_and_in_reverse_order() {
        let pod = pod("Always", "sidecar/s sidecar/t init/i a b");
        for (runtime_words, expected) in [
            ("box0 s t i=0 a b", "a b"),
            ("box0 s t a b=0", "a"),
            ("box0 s t a=0 b=0", "t"),
            ("box0 s t=0 a=0 b=0", "s"),
            ("box0 s t i", "i"),
            ("box0 s=0 t=0 a=0 b=0", ""),
            ("box0 a?", "a"),
        ] {
            let view = view(runtime_words);
            let names: Vec<_> = next_to_stop(Some(&pod), &view)
                .into_iter()
                .map(|c| c.name.clone())
                .collect();
            assert_eq!(names.join(" "), expected, "{runtime_words}");
        }
    }
}
