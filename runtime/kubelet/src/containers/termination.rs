//! Stops containers. `lifecycle::stops` has the rules.
//!
//! Source: `killContainer` in `pkg/kubelet/kuberuntime/kuberuntime_container.go`.

use crate::{
    agent::runtime_calls,
    containers::hooks::{self, HookRunner},
    lifecycle::stops::{MIN_KILL_DELAY, has_turn},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, MonotonicTime};
use luthier_runtime::{
    ContainerId, ContainerRuntime, ContainerRuntimeExt, ContainerStatus, PodStatus,
};
use std::time::Duration;

/// The time after its deadline at which a container that still runs is stopped again. A daemon that
/// restarts forgets the kill that it had scheduled.
const REPEAT_STOP_DELAY: Duration = Duration::from_secs(10);
/// The time after its deadline for which [`stop_and_wait`] waits for a container's exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the stop signal, and has the container killed at the deadline. It repeats that until the
/// future is dropped, which the caller does when it sees the exit.
pub(crate) async fn signal(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    id: &ContainerId,
    deadline: MonotonicTime,
) {
    loop {
        let grace = (deadline - env.now()).max(MIN_KILL_DELAY);
        let delay = match runtime_calls::write(env, runtime.stop(id, grace)).await {
            Ok(()) => (deadline - env.now()) + REPEAT_STOP_DELAY,
            Err(e) => {
                tracing::warn!(container = %id, "cannot stop the container: {e}");
                runtime_calls::RETRY_DELAY
            }
        };
        env.sleep(delay).await;
    }
}

/// Takes a container of an ending pod through all stages of its stop, while no pod worker runs.
pub(crate) async fn stop_in_turn(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    hook_runner: HookRunner<'_>,
    pod: Option<&Pod>,
    uid: &str,
    container: &ContainerStatus,
    deadline: MonotonicTime,
) {
    if let Some(pod) = pod.filter(|_| container.state.is_running()) {
        hooks::pre_stop(hook_runner, pod, container, deadline - env.now()).await;
        let is_due = |view: &PodStatus| has_turn(pod, view, &container.name).then_some(());
        luthier_env::select! {
            () = until(env, runtime, uid, is_due) => {},
            () = env.sleep_until(deadline) => {},
        }
    }
    stop_and_wait(env, runtime, uid, &container.id, deadline).await;
}

/// Sends the stop signal, and waits a limited time for the exit.
pub(crate) async fn stop_and_wait(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    uid: &str,
    id: &ContainerId,
    deadline: MonotonicTime,
) {
    let has_exited = |view: &PodStatus| {
        view.by_id(id)
            .is_none_or(|c| c.state.exit().is_some())
            .then_some(())
    };
    luthier_env::select! {
        () = signal(env, runtime, id, deadline) => {},
        () = until(env, runtime, uid, has_exited) => {},
        () = env.sleep_until(deadline + EXIT_TIMEOUT) => {},
    }
}

/// Waits until no container of a pod runs.
pub(crate) async fn exit_of_all(env: &Env, runtime: &dyn ContainerRuntime, uid: &str) {
    let has_ended = |view: &PodStatus| {
        view.containers
            .iter()
            .all(|c| !c.state.is_running())
            .then_some(())
    };
    until(env, runtime, uid, has_ended).await;
}

/// Waits for a state of a pod. A failure of the runtime does not end the wait.
async fn until(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    uid: &str,
    test: impl Fn(&PodStatus) -> Option<()> + Copy + Send,
) {
    while runtime.until(uid, test).await.is_err() {
        env.sleep(runtime_calls::RETRY_DELAY).await;
    }
}
