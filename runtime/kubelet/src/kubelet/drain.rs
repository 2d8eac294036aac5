//! Ends all pods of a node, their volumes and claims, while no pod worker runs. It needs no API.

use crate::{
    agent::{Agent, runtime_calls},
    containers::{
        checkpoint,
        termination::{exit_of_all, stop_in_turn},
    },
    network, spec, volumes,
};
use futures::future::{join, join_all};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::MonotonicTime;
use std::{collections::BTreeSet, fs, sync::Arc, time::Duration};

/// The time after a pod's grace period in which its sandbox and its volumes must end.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time in which a failed teardown is repeated. It covers a second wait for a slow CSI driver.
const RETRY_PERIOD: Duration = Duration::from_secs(11);

/// The time that containers get to exit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Grace {
    /// One deadline for all pods.
    Until(MonotonicTime),
    /// Each pod's own period from its turn on, up to this limit.
    OwnUpTo(Duration),
}

/// The fate of the pods' sandboxes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sandboxes {
    Stop,
    /// The caller has yet to detach them from their network.
    Keep,
}

/// Ends the pods. Possible drivers end after the pods that have claims or volumes of added plugins.
pub(super) async fn run(agent: &Agent, grace: Grace, sandboxes: Sandboxes) {
    let known = agent.pods.all();
    let claims = agent.pods.config.devices.of_claims();

    let mut users = Vec::new();
    let mut drivers = Vec::new();
    let mut others = Vec::new();
    for uid in pod_uids(agent).await {
        let mut pod = known.iter().find(|pod| spec::uid_of(pod) == uid).cloned();
        if pod.is_none() {
            let saved = checkpoint::load_pod(&agent.env, &agent.directories, &uid).await;
            pod = saved.map(|(pod, _)| Arc::new(pod));
        }

        let needs_driver = claims.holds(&uid)
            || volumes::in_use::uses_plugins(&agent.env, &agent.directories, &uid).await;
        let group = if needs_driver {
            &mut users
        } else if pod.as_deref().is_none_or(has_host_path) {
            &mut drivers
        } else {
            &mut others
        };
        group.push(async move { end_pod(agent, pod.as_deref(), &uid, grace, sandboxes).await });
    }

    let in_order = async {
        join_all(users).await;
        let plugins = agent.pods.config.volume_plugins.iter();
        let released = join_all(plugins.map(|plugin| plugin.release_unused()));
        if agent.env.timeout(CLEAN_UP_TIMEOUT, released).await.is_err() {
            tracing::warn!("a volume plugin has not released its volumes in time");
        }
        join_all(drivers).await;
    };
    join(in_order, join_all(others)).await;
}

/// Returns the pods that have a sandbox, or a directory or claims, which come before the sandbox.
async fn pod_uids(agent: &Agent) -> BTreeSet<String> {
    let mut uids = BTreeSet::from_iter(agent.pods.config.devices.of_claims().held_pods());
    let views = runtime_calls::views(&agent.env, &*agent.runtime);
    if let Ok(views) = agent.env.timeout(LIST_TIMEOUT, views).await {
        uids.extend(views.into_iter().map(|view| view.pod_uid));
    } else {
        // Any pod of the node may have containers, and the runtime may return in time to stop them.
        uids.extend(
            agent
                .pods
                .all()
                .iter()
                .map(|pod| spec::uid_of(pod).to_owned()),
        );
    }
    if let Some(root) = &agent.directories.root {
        let entries = fs::read_dir(root.join("pods"))
            .into_iter()
            .flatten()
            .flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        uids.extend(names.filter(|name| luthier_fstree::is_generated_name(name)));
    }
    uids
}

fn has_host_path(pod: &Pod) -> bool {
    spec::volumes(pod).any(|volume| volume.host_path.is_some())
}

async fn end_pod(agent: &Agent, pod: Option<&Pod>, uid: &str, grace: Grace, sandboxes: Sandboxes) {
    let env = &agent.env;
    let own = pod.and_then(|pod| pod.spec.as_ref()?.termination_grace_period_seconds);
    let deadline = match grace {
        Grace::Until(deadline) => deadline,
        Grace::OwnUpTo(limit) => env.now() + limit.min(spec::grace_period(own.unwrap_or(30))),
    };

    let ended = async {
        stop_containers(agent, pod, uid, deadline).await;
        if sandboxes == Sandboxes::Stop {
            stop_sandboxes(agent, uid).await;
        }
        // A driver must not take a volume from a container that still runs.
        exit_of_all(env, &*agent.runtime, uid).await;
        join(unmount(agent, uid), unprepare(agent, uid)).await;
    };
    let limit = (deadline - env.now()) + CLEAN_UP_TIMEOUT;
    if env.timeout(limit, ended).await.is_err() {
        tracing::warn!(pod = uid, "the pod and its volumes have not ended in time");
    }
}

async fn stop_containers(agent: &Agent, pod: Option<&Pod>, uid: &str, deadline: MonotonicTime) {
    // A container that the runtime fails to stop is killed with the sandbox.
    let view = runtime_calls::view(&agent.env, &*agent.runtime, uid).await;
    let live = view.containers.iter().filter(|c| c.state.exit().is_none());
    let stops = Vec::from_iter(live.map(|c| {
        stop_in_turn(
            &agent.env,
            &*agent.runtime,
            agent.hook_runner(),
            pod,
            uid,
            c,
            deadline,
        )
    }));
    join_all(stops).await;
}

async fn stop_sandboxes(agent: &Agent, uid: &str) {
    let view = runtime_calls::view(&agent.env, &*agent.runtime, uid).await;
    for ready in view.sandboxes.iter().filter(|s| s.ready) {
        if let Err(e) = network::detach(&agent.env, &agent.network, ready).await {
            tracing::warn!(sandbox = %ready.id, "cannot detach the sandbox: {e}");
        }
        if let Err(e) = agent.runtime.stop_sandbox(&ready.id).await {
            tracing::warn!(sandbox = %ready.id, "cannot stop the sandbox: {e}");
        }
    }
}

async fn unmount(agent: &Agent, uid: &str) {
    let last_attempt = agent.env.now() + RETRY_PERIOD;
    while let Err(e) = volumes::unmount(&agent.directories, &agent.pods, uid).await {
        if agent.env.now() >= last_attempt {
            tracing::warn!(pod = uid, "cannot unmount the volumes: {e}");
            return;
        }
        agent.env.sleep(RETRY_DELAY).await;
    }
}

/// Unprepares a pod's claims. It keeps the devices of device plugins, which have nothing to undo.
async fn unprepare(agent: &Agent, uid: &str) {
    let claims = agent.pods.config.devices.of_claims();
    let last_attempt = agent.env.now() + RETRY_PERIOD;
    while let Err(e) = claims.release(uid).await {
        if agent.env.now() >= last_attempt {
            tracing::warn!(pod = uid, "cannot release the claims: {}", e.message);
            return;
        }
        agent.env.sleep(RETRY_DELAY).await;
    }
}
