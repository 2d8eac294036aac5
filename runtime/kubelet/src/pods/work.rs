//! The slow operations of a pod sync. Each can be cancelled at any point and started again.

use super::{
    admit,
    files::{self, RunHistory},
    worker_state::{PodWorkerState, lock},
};
use crate::{
    actions::PodActions,
    admission,
    agent::Agent,
    checkpoint, hooks,
    launch::{SandboxContext, has_run},
    network,
    pod_containers::pod_container,
    sandbox, tree, volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::{PodStatus, SandboxStatus};
use std::{path::Path, sync::Mutex, time::Duration};

/// The time that a pod waits for the node's network before an event is recorded.
const NETWORK_EVENT_DELAY: Duration = Duration::from_secs(2);
/// The delay before a failed teardown is tried again.
const TEARDOWN_RETRY: Duration = Duration::from_secs(1);

/// The reason and message of the event for a failed setup.
type SetupError = (&'static str, String);

/// Performs the actions: removes old containers, creates the sandbox, attaches its network and
/// starts containers.
pub(super) async fn work(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    view: &PodStatus,
    actions: &PodActions,
) {
    let done = steps(agent, state, pod, view, actions).await;
    let failure = done.as_ref().err().map(|(_, note)| note.as_str());
    lock(state).record(agent, "pod-setup", failure);
    match done {
        Ok(()) => lock(state).setup_back_off = None,
        Err((reason, note)) => {
            agent.record_event(pod, true, reason, note);
            lock(state).failed(agent.env.now());
        }
    }
}

async fn steps(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    view: &PodStatus,
    actions: &PodActions,
) -> Result<(), SetupError> {
    for old in &actions.remove {
        if let Err(e) = agent.runtime.remove(&old.id).await {
            tracing::warn!(container = %old.id, "cannot remove the container: {e}");
        } else if let Some(disk) = agent.runtime.memory_disk() {
            let (uid, name) = (&view.pod_uid, &old.name);
            disk.remove(crate::logs::in_memory(uid, name, old.attempt));
            let directory = volumes::simulated::pod_dir(uid);
            disk.remove(volumes::termination_file(&directory, name, old.attempt));
        } else if let Some(logs) = agent.pod_log_dir(pod) {
            let (name, attempt) = (old.name.clone(), old.attempt);
            let remove = move |directory: &Path| {
                crate::logs::remove(&logs.join(&name), attempt);
                tree::remove(&volumes::termination_file(directory, &name, attempt))
            };
            if let Err(e) = volumes::in_pod_directory(agent, &view.pod_uid, remove).await {
                tracing::warn!(container = %old.id, "cannot remove the termination log: {e}");
            }
        }
    }
    if let Some(attempt) = actions.sandbox {
        let fails = |e: String| {
            (
                "FailedCreatePodSandBox",
                format!("Failed to create pod sandbox: {e}"),
            )
        };
        if let Some(rejection) = admission::check_runtime_class(agent, pod)
            .await
            .map_err(fails)?
        {
            if view.sandbox().is_some() {
                return Err(fails(rejection.message));
            }
            let rejected = admit::reject(agent, pod, rejection);
            lock(state).admission = rejected;
            return Ok(());
        }
        if let Some(old) = view.sandbox() {
            agent.record_event(
                pod,
                false,
                "SandboxChanged",
                "Pod sandbox changed, it will be killed and re-created.",
            );
            network::detach(agent, old).await.map_err(fails)?;
        } else if has_reported_containers(pod) {
            let note = "Pod sandbox is gone, as after a reboot of the node. It will be re-created.";
            agent.record_event(pod, false, "SandboxChanged", note);
        }
        let config = sandbox::config(agent, pod, attempt).await.map_err(fails)?;
        let made = agent.runtime.create_sandbox(&config).await;
        made.map_err(|e| fails(e.to_string()))?;
        return Ok(()); // the next sync continues with the new sandbox
    }
    let Some(ready) = view.sandbox().filter(|s| s.ready) else {
        return Ok(());
    };
    if network::addresses(agent, ready).is_none() && !agent.network.is_ready() {
        wait_for_network(agent, pod).await;
        return Ok(()); // the pod may have changed meanwhile, so the next sync continues
    }
    let is_in_use = view.containers.iter().any(|c| c.sandbox == ready.id);
    let attached = network::attach(agent, pod, ready, is_in_use).await;
    let addresses = attached.map_err(|e| {
        let note = format!("Failed to set up the pod's network: {e}");
        ("FailedCreatePodSandBox", note)
    })?;
    if actions.start.is_empty() {
        return Ok(());
    }
    let history = if actions.start.iter().any(|s| has_run(view, &s.name)) {
        RunHistory::SameContainer
    } else if is_in_use {
        RunHistory::OtherContainers
    } else {
        RunHistory::Nothing
    };
    let (refs, from_checkpoint) = files::prepare(agent, state, pod, addresses, history)
        .await
        .map_err(|e| ("FailedMount", format!("Unable to mount volumes: {e}")))?;
    checkpoint::save_pod(agent, pod, &refs.pod_ips).await;
    let context = SandboxContext {
        agent,
        pod,
        sandbox: ready,
        refs: &refs,
        from_checkpoint,
    };
    for start in &actions.start {
        let Some(pod_container) = pod_container(pod, &start.name) else {
            continue;
        };
        let before = lock(state).sync_state.failures.get(&start.name).cloned();
        if hooks::post_start(&pod_container).is_some() {
            let pending = &mut lock(state).post_start_pending;
            pending.insert(start.name.clone(), start.attempt);
        }
        if view
            .container(&start.name)
            .is_none_or(|c| c.attempt != start.attempt)
        {
            lock(state)
                .resize
                .created(&pod_container.container, start.attempt);
        }
        let done = context.start(&pod_container, start, before.as_ref()).await;
        let mut state = lock(state);
        if done == Ok(true) {
            state.post_start_pending.remove(&start.name);
        }
        let failures = &mut state.sync_state.failures;
        match done {
            Ok(_) => drop(failures.remove(&start.name)),
            Err(failure) => drop(failures.insert(start.name.clone(), failure)),
        }
        let failure = failures.values().next().map(|f| f.first.message.clone());
        state.record(agent, "container-start", failure.as_deref());
    }
    Ok(())
}

/// Waits until the node's network is ready, and records an event for each new cause of the delay.
async fn wait_for_network(agent: &Agent, pod: &Pod) {
    let Agent { env, network, .. } = agent;
    let mut reported = None;
    while env
        .timeout(NETWORK_EVENT_DELAY, network.until_ready())
        .await
        .is_err()
    {
        let fault = network.fault();
        let fault = fault.unwrap_or_else(|| "the network plugin has not responded".to_owned());
        if reported.as_ref() != Some(&fault) {
            let note = format!("network is not ready: {fault}");
            agent.record_event(pod, true, "NetworkNotReady", note);
            reported = Some(fault);
        }
    }
}

/// Returns whether the pod's status shows a container that was created.
fn has_reported_containers(pod: &Pod) -> bool {
    let lists = pod
        .status
        .iter()
        .flat_map(|s| [&s.init_container_statuses, &s.container_statuses]);
    lists.flatten().flatten().any(|c| c.container_id.is_some())
}

/// Tears down a pod's network, mounts and sandbox. The containers' exit statuses remain. The
/// sandbox stops last, so an agent that is killed here repeats the teardown.
pub(super) async fn stop_sandbox(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: Option<&Pod>,
    uid: &str,
    sandbox: &SandboxStatus,
) {
    let steps = async {
        network::detach(agent, sandbox).await?;
        volumes::unmount(agent, uid).await?;
        let stopped = agent.runtime.stop_sandbox(&sandbox.id).await;
        stopped.map_err(|e| e.to_string())
    };
    let failure = steps.await.err();
    lock(state).record(agent, "pod-teardown", failure.as_deref());
    if let Some(e) = failure {
        if let Some(pod) = pod {
            agent.record_event(
                pod,
                true,
                "FailedKillPod",
                format!("error killing pod: {e}"),
            );
        }
        agent.env.sleep(TEARDOWN_RETRY).await; // then the next sync retries
    }
}

/// Removes the sandboxes, volumes and logs of a pod whose containers have all exited.
pub(super) async fn remove(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: Option<&Pod>,
    view: &PodStatus,
) {
    for sandbox in &view.sandboxes {
        if let Err(e) = agent.runtime.remove_sandbox(&sandbox.id).await {
            lock(state).record(agent, "pod-teardown", Some(&e.to_string()));
            agent.env.sleep(TEARDOWN_RETRY).await;
            return;
        }
    }
    let of_view = || {
        let sandbox = view.sandbox()?;
        agent.log_dir(&sandbox.namespace, &sandbox.name, &view.pod_uid)
    };
    let logs = pod.and_then(|p| agent.pod_log_dir(p)).or_else(of_view);
    if let Err(e) = volumes::remove(agent, &view.pod_uid, logs).await {
        lock(state).record(agent, "pod-teardown", Some(&e));
        return agent.env.sleep(TEARDOWN_RETRY).await;
    }
    if let Some(disk) = agent.runtime.memory_disk() {
        disk.remove(volumes::simulated::log_dir(&view.pod_uid));
    }
    agent.id_ranges.release(&view.pod_uid);
    lock(state).clean = true;
}
