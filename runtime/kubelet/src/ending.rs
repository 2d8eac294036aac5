//! How a pod's containers end: in which order, and when at the latest.

use crate::{
    agent::Agent,
    hooks,
    members::{Member, Role, members},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Mono;
use luthier_runtime::{ContainerId, ContainerView, PodView};
use std::time::Duration;

/// What every container gets to end by itself, even when the pod's grace period is used up.
const LEAST: Duration = Duration::from_secs(2);

/// Which containers are to end now. Sidecars serve the others to the end: they go when those have ended, the last one first.
pub(crate) fn next_to_end<'a>(pod: Option<&Pod>, view: &'a PodView) -> Vec<&'a ContainerView> {
    let alive = |c: &&ContainerView| c.state.exit().is_none();
    let sidecars: Vec<String> = pod
        .map(members)
        .unwrap_or_default()
        .iter()
        .filter(|m| m.role == Role::Sidecar)
        .map(|m| m.name().to_owned())
        .collect();
    let (late, now): (Vec<_>, Vec<_>) = view
        .containers
        .iter()
        .filter(alive)
        .partition(|c| sidecars.contains(&c.name));
    if !now.is_empty() {
        return now;
    }
    let position = |c: &ContainerView| sidecars.iter().position(|name| *name == c.name);
    late.into_iter()
        .max_by_key(|c| position(c))
        .into_iter()
        .collect()
}

/// How long the pod may take: what was said when it was deleted, else what its spec says.
pub(crate) fn grace(pod: &Pod) -> Duration {
    let of_spec = || pod.spec.as_ref()?.termination_grace_period_seconds;
    let seconds = pod.metadata.deletion_grace_period_seconds.or_else(of_spec);
    grace_period(seconds.unwrap_or(30))
}

/// Converts the API's seconds, which may be more than a clock can add.
pub(crate) fn grace_period(seconds: i64) -> Duration {
    Duration::from_secs(seconds.clamp(0, i32::MAX.into()).unsigned_abs())
}

/// Ends one container: its preStop hook, then the stop signal, and a kill at the deadline. The exit is seen in the view.
/// False if the runtime did not take it.
pub(crate) async fn end_container(
    agent: &Agent,
    pod: Option<&Pod>,
    container: &ContainerView,
    hook: bool,
    deadline: Mono,
) -> bool {
    let member = pod.and_then(|p| members(p).into_iter().find(|m| m.name() == container.name));
    if let (Some(pod), Some(member)) = (pod, &member)
        && hook
        && container.state.is_running()
    {
        pre_stop(agent, pod, member, &container.id, deadline).await;
    }
    let left = deadline - agent.env.now();
    // Only a pod that is to go at once gets less.
    let grace = match pod.map(grace) {
        Some(Duration::ZERO) => Duration::ZERO,
        _ => left.max(LEAST),
    };
    let done = agent.runtime.stop(&container.id, grace).await;
    if let Err(e) = &done {
        tracing::warn!(container = %container.id, "not stopped: {e}");
        agent.env.sleep(Duration::from_secs(1)).await;
    }
    done.is_ok()
}

async fn pre_stop(agent: &Agent, pod: &Pod, member: &Member<'_>, id: &ContainerId, deadline: Mono) {
    let hook = member.container.lifecycle.as_ref();
    let Some(hook) = hook.and_then(|l| l.pre_stop.as_ref()) else {
        return;
    };
    let left = deadline - agent.env.now();
    let run = hooks::run(agent, pod, member, id, hook, left);
    let failed = match agent.env.timeout(left, run).await {
        Ok(Ok(())) => return,
        Ok(Err(e)) => e,
        Err(_) => "it took longer than the grace period".to_owned(),
    };
    agent.say_of(
        pod,
        member,
        true,
        "FailedPreStopHook",
        format!("PreStopHook failed: {failed}"),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{pod, view};

    #[test]
    fn sidecars_end_last_and_in_reverse() {
        let pod = pod("Always", "sidecar/s sidecar/t init/i a b");
        for (is, then) in [
            ("box0 s t i=0 a b", "a b"),
            ("box0 s t a b=0", "a"),
            ("box0 s t a=0 b=0", "t"),
            ("box0 s t=0 a=0 b=0", "s"),
            ("box0 s t i", "i"),
            ("box0 s=0 t=0 a=0 b=0", ""),
            ("box0 a?", "a"),
        ] {
            let view = view(is);
            let names: Vec<_> = next_to_end(Some(&pod), &view)
                .into_iter()
                .map(|c| c.name.clone())
                .collect();
            assert_eq!(names.join(" "), then, "{is}");
        }
    }
}
