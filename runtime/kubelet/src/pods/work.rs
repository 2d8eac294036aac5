//! What takes time for one pod. Each of these may be dropped where it stands and started over.

use super::{
    admit,
    files::{self, Past},
    known::{Known, lock},
};
use crate::{
    actions::Actions,
    admission,
    agent::Agent,
    checkpoint, hooks,
    launch::{Ground, has_run},
    members::member,
    network, sandbox, tree, volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::{PodView, SandboxView};
use std::{path::Path, sync::Mutex, time::Duration};

/// How long a pod waits for the node's network before an event reports it.
const NETWORK_EVENT_DELAY: Duration = Duration::from_secs(2);
/// The delay before a failed teardown is tried again.
const TEARDOWN_RETRY: Duration = Duration::from_secs(1);

/// Reason and note of the event that tells it.
type Trouble = (&'static str, String);

/// Brings a pod nearer to running: forgets old containers, makes the sandbox, connects it, starts containers.
pub(super) async fn work(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: &Pod,
    view: &PodView,
    actions: &Actions,
) {
    let done = steps(agent, known, pod, view, actions).await;
    let failure = done.as_ref().err().map(|(_, note)| note.as_str());
    lock(known).record(agent, "pod-setup", failure);
    match done {
        Ok(()) => lock(known).trouble = None,
        Err((reason, note)) => {
            agent.say(pod, true, reason, note);
            lock(known).failed(agent.env.now());
        }
    }
}

async fn steps(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: &Pod,
    view: &PodView,
    actions: &Actions,
) -> Result<(), Trouble> {
    for old in &actions.remove {
        if let Err(e) = agent.runtime.remove(&old.id).await {
            tracing::warn!(container = %old.id, "not removed: {e}");
        } else if let Some(logs) = agent.logs_of(pod) {
            let (name, attempt) = (old.name.clone(), old.attempt);
            let remove = move |folder: &Path| {
                crate::logs::remove(&logs.join(&name), attempt);
                tree::remove(&volumes::termination_file(folder, &name, attempt))
            };
            if let Err(e) = volumes::in_pod_directory(agent, &view.pod_uid, remove).await {
                tracing::warn!(container = %old.id, "termination log not removed: {e}");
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
            lock(known).admission = rejected;
            return Ok(());
        }
        if let Some(old) = view.sandbox() {
            agent.say(
                pod,
                false,
                "SandboxChanged",
                "Pod sandbox changed, it will be killed and re-created.",
            );
            network::detach(agent, old).await.map_err(fails)?;
        }
        let config = sandbox::config(agent, pod, attempt).await.map_err(fails)?;
        let made = agent.runtime.create_sandbox(&config).await;
        made.map_err(|e| fails(e.to_string()))?;
        return Ok(()); // the next look sees it, and goes on
    }
    let Some(ready) = view.sandbox().filter(|s| s.ready) else {
        return Ok(());
    };
    if network::addresses(agent, ready).is_none() && !agent.network.is_ready() {
        wait_for_network(agent, pod).await;
        return Ok(()); // the pod may have changed meanwhile: the next look goes on
    }
    let addresses = network::attach(agent, pod, ready).await.map_err(|e| {
        let note = format!("Failed to set up the pod's network: {e}");
        ("FailedCreatePodSandBox", note)
    })?;
    if actions.start.is_empty() {
        return Ok(());
    }
    let past = if actions.start.iter().any(|s| has_run(view, &s.name)) {
        Past::SameContainer
    } else if view.containers.iter().any(|c| c.sandbox == ready.id) {
        Past::OtherContainers
    } else {
        Past::Nothing
    };
    let (refs, from_checkpoint) = files::prepare(agent, known, pod, addresses, past)
        .await
        .map_err(|e| ("FailedMount", format!("Unable to mount volumes: {e}")))?;
    checkpoint::save_pod(agent, pod, &refs.pod_ips).await;
    let ground = Ground {
        agent,
        pod,
        sandbox: ready,
        refs: &refs,
        from_checkpoint,
    };
    for start in &actions.start {
        let Some(member) = member(pod, &start.name) else {
            continue;
        };
        let before = lock(known).memory.failures.get(&start.name).cloned();
        if hooks::post_start(&member).is_some() {
            let pending = &mut lock(known).post_start_pending;
            pending.insert(start.name.clone(), start.attempt);
        }
        if view
            .container(&start.name)
            .is_none_or(|c| c.attempt != start.attempt)
        {
            lock(known).resize.created(&member.container, start.attempt);
        }
        let done = ground.start(&member, start, before.as_ref()).await;
        let mut known = lock(known);
        if done == Ok(true) {
            known.post_start_pending.remove(&start.name);
        }
        let failures = &mut known.memory.failures;
        match done {
            Ok(_) => drop(failures.remove(&start.name)),
            Err(failure) => drop(failures.insert(start.name.clone(), failure)),
        }
        let failure = failures.values().next().map(|f| f.first.message.clone());
        known.record(agent, "container-start", failure.as_deref());
    }
    Ok(())
}

async fn wait_for_network(agent: &Agent, pod: &Pod) {
    let Agent { env, network, .. } = agent;
    let soon = env
        .timeout(NETWORK_EVENT_DELAY, network.until_ready())
        .await;
    if soon.is_err()
        && let Err(e) = network.status(env).await
    {
        agent.say(
            pod,
            true,
            "NetworkNotReady",
            format!("network is not ready: {e}"),
        );
    }
    network.until_ready().await;
}

/// Takes a pod's network, mounts and sandbox away; how its containers ended stays to be seen. The
/// sandbox goes last, so an agent that is killed here starts over.
pub(super) async fn stop_sandbox(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: Option<&Pod>,
    uid: &str,
    sandbox: &SandboxView,
) {
    let steps = async {
        network::detach(agent, sandbox).await?;
        volumes::unmount(agent, uid).await?;
        let stopped = agent.runtime.stop_sandbox(&sandbox.id).await;
        stopped.map_err(|e| e.to_string())
    };
    let failure = steps.await.err();
    lock(known).record(agent, "pod-teardown", failure.as_deref());
    if let Some(e) = failure {
        if let Some(pod) = pod {
            agent.say(
                pod,
                true,
                "FailedKillPod",
                format!("error killing pod: {e}"),
            );
        }
        agent.env.sleep(TEARDOWN_RETRY).await; // then the pod is looked at again
    }
}

/// Forgets a pod whose containers have all ended: sandboxes, volumes, logs.
pub(super) async fn remove(agent: &Agent, known: &Mutex<Known>, pod: Option<&Pod>, view: &PodView) {
    for sandbox in &view.sandboxes {
        if let Err(e) = agent.runtime.remove_sandbox(&sandbox.id).await {
            lock(known).record(agent, "pod-teardown", Some(&e.to_string()));
            agent.env.sleep(TEARDOWN_RETRY).await;
            return;
        }
    }
    let of_view = || {
        let sandbox = view.sandbox()?;
        agent.log_folder(&sandbox.namespace, &sandbox.name, &view.pod_uid)
    };
    let logs = pod.and_then(|p| agent.logs_of(p)).or_else(of_view);
    if let Err(e) = volumes::remove(agent, &view.pod_uid, logs).await {
        lock(known).record(agent, "pod-teardown", Some(&e));
        return agent.env.sleep(TEARDOWN_RETRY).await;
    }
    agent.id_ranges.release(&view.pod_uid);
    lock(known).clean = true;
}
