//! Restarts containers from their checkpoints while a starting agent waits for the API.
//!
//! Only containers that already ran in a live sandbox are restarted, as an agent that was merely cut
//! off would do. No sandbox is created, because its pod may have been replaced elsewhere.

use crate::{
    actions::{Memory, compute_pod_actions},
    agent::Agent,
    checkpoint::{self, Item},
    launch::{self, Ground},
    members::member,
    pods,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use std::{convert::Infallible, net::IpAddr, time::Duration};

/// How long the API may take to answer before checkpoints are used, and the time between rounds.
const PERIOD: Duration = Duration::from_secs(2);

/// Runs until it is dropped.
pub(crate) async fn restart_containers(agent: &Agent) -> Infallible {
    agent.env.sleep(PERIOD).await;
    match agent.runtime.views().await {
        Ok(views) => drop(join_all(views.iter().map(|view| tend(agent, &view.pod_uid))).await),
        Err(e) => tracing::warn!("cannot list the runtime's pods: {e}"),
    }
    std::future::pending().await
}

async fn tend(agent: &Agent, uid: &str) {
    let saved = checkpoint::load::<(Pod, Vec<IpAddr>)>(agent, uid, Item::Pod).await;
    let Some((pod, addresses)) = saved else {
        return;
    };
    let mut refs = pods::node_references(agent, &pod);
    refs.pod_ips = addresses;
    let mut memory = Memory::default();
    while pods::deadline(&pod, agent.env.wall()).0.is_none() {
        let view = agent.runtime.view(uid).await.unwrap_or_default();
        let actions = compute_pod_actions(&pod, &view, &memory, agent.env.wall());
        for start in actions
            .start
            .iter()
            .filter(|s| launch::has_run(&view, &s.name))
        {
            let (Some(sandbox), Some(member)) = (view.sandbox(), member(&pod, &start.name)) else {
                continue;
            };
            let ground = Ground {
                agent,
                pod: &pod,
                sandbox,
                refs: &refs,
                from_checkpoint: true,
            };
            let before = memory.failures.remove(&start.name);
            if let Err(failure) = ground.start(&member, start, before.as_ref()).await {
                let why = &failure.first.message;
                tracing::warn!(pod = uid, container = start.name, "not restarted: {why}");
                memory.failures.insert(start.name.clone(), failure);
            }
        }
        agent.env.sleep(PERIOD).await;
    }
}
