//! `luthier explain` and `luthier simulate`: read-only scheduling queries against any cluster.

use crate::{
    Outcome,
    args::{Explain, Simulate},
    components::scheduler_config,
    failure::Context,
    output::{print, remark},
};
use luthier::{
    env::Env,
    sched_kube::{ClusterSnapshot, DrainPlan, PodExplanation},
};

const UNREADABLE: &str = "cannot read the cluster's state";

/// Runs `luthier explain pod`.
pub(crate) async fn explain(command: Explain) -> Outcome {
    let Explain::Pod {
        name,
        namespace,
        query,
    } = command;
    let (_, profiles) = scheduler_config(query.config.as_deref())?;
    let client = query.api.client(&Env::real())?;
    // Prefer the server's own scheduler, which has the real configuration. Otherwise read the
    // cluster's state and evaluate it locally.
    let mut explanation = None;
    if query.config.is_none() {
        explanation = PodExplanation::get(&client, &namespace, &name)
            .await
            .unwrap_or_else(|e| {
                remark(&format!(
                    "cannot query the cluster's scheduler, using the default profile: {e}"
                ));
                None
            });
    }
    if explanation.is_none() {
        let snapshot = ClusterSnapshot::take_for(&client, &namespace, &name).await;
        let snapshot = snapshot.context(UNREADABLE)?;
        explanation = snapshot.and_then(|p| PodExplanation::of(&p, &profiles, &namespace, &name));
    }
    let explanation = explanation.ok_or_else(|| format!("pod {namespace}/{name} not found"))?;
    print(&explanation.to_string())?;
    Ok(())
}

/// Runs `luthier simulate drain`.
pub(crate) async fn simulate_drain(Simulate::Drain { nodes, query }: Simulate) -> Outcome {
    let (_, profiles) = scheduler_config(query.config.as_deref())?;
    let env = Env::real();
    let client = query.api.client(&env)?;
    match DrainPlan::read(&env, &client, &profiles, &nodes).await {
        Err(kube::Error::Api(status)) => return Err(status.message.into()),
        plan => print(&plan.context(UNREADABLE)?.to_string())?,
    }
    Ok(())
}
