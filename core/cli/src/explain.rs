//! `luthier explain` and `luthier simulate`: read-only queries against any cluster.

mod bound_pod;
mod waits;

pub(crate) use waits::last_seen;

use crate::{
    Outcome,
    args::{Explain, Simulate},
    components::scheduler_config,
    failure::Context,
    output::{print, remark},
    own_parts::OwnParts,
};
use kube::Client;
use luthier_env::Env;
use luthier_sched_kube::{ClusterSnapshot, DrainPlan, PodExplanation, Profiles};

const UNREADABLE: &str = "cannot read the cluster's state";

/// Runs `luthier explain pod`.
pub(crate) async fn explain(command: Explain, parts: &OwnParts) -> Outcome {
    let Explain::Pod {
        name,
        namespace,
        query,
    } = command;
    let (_, profiles) = scheduler_config(query.config.as_deref(), parts)?;
    let env = Env::real();
    let client = query.api.client(&env)?;

    let waits = bound_pod::describe(&env, &client, &namespace, &name).await;
    if let Some(text) = &waits {
        print(text)?;
    }

    let asks_server = query.config.is_none();
    match placement(&client, &profiles, asks_server, &namespace, &name).await {
        Ok(explanation) => print(&explanation.to_string())?,
        // A tenant may not list the cluster, and a pod that has ended has no placement.
        Err(failure) if waits.is_some() => {
            remark(&format!("other nodes are not evaluated: {failure}"));
        }
        Err(failure) => return Err(failure),
    }
    Ok(())
}

/// Evaluates a pod on every node.
async fn placement(
    client: &Client,
    profiles: &Profiles,
    asks_server: bool,
    namespace: &str,
    name: &str,
) -> Outcome<PodExplanation> {
    // Prefer the server's own scheduler, which has the real configuration. Otherwise read the
    // cluster's state and evaluate it locally.
    if asks_server {
        match PodExplanation::get(client, namespace, name).await {
            Ok(Some(explanation)) => return Ok(explanation),
            Ok(None) => {}
            Err(e) => remark(&format!(
                "cannot query the cluster's scheduler, using the default profile: {e}"
            )),
        }
    }

    let snapshot = ClusterSnapshot::take_for(client, namespace, name).await;
    let snapshot = snapshot.context(UNREADABLE)?;
    let explanation = snapshot.and_then(|p| PodExplanation::of(&p, profiles, namespace, name));
    Ok(explanation.ok_or_else(|| format!("pod {namespace}/{name} not found"))?)
}

/// Runs `luthier simulate drain`.
pub(crate) async fn simulate_drain(
    Simulate::Drain { nodes, query }: Simulate,
    parts: &OwnParts,
) -> Outcome {
    let (_, profiles) = scheduler_config(query.config.as_deref(), parts)?;
    let env = Env::real();
    let client = query.api.client(&env)?;
    match DrainPlan::read(&env, &client, &profiles, &nodes).await {
        Err(kube::Error::Api(status)) => return Err(status.message.into()),
        plan => print(&plan.context(UNREADABLE)?.to_string())?,
    }
    Ok(())
}
