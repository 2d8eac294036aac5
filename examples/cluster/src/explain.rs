//! `luthier explain` and `luthier simulate`: read-only scheduling queries against any cluster.

use crate::{
    Outcome,
    args::{Explain, Simulate},
    components::scheduler_config,
    failure::Context,
};
use luthier::{
    env::Env,
    sched::{PodInfo, SimulatedChange, simulate},
    sched_kube::{ClusterSnapshot, PodExplanation},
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
                eprintln!("cannot query the cluster's scheduler, using the default profile: {e}");
                None
            });
    }
    if explanation.is_none() {
        let snapshot = ClusterSnapshot::take_for(&client, &namespace, &name).await;
        let snapshot = snapshot.context(UNREADABLE)?;
        explanation = snapshot.and_then(|p| PodExplanation::of(&p, &profiles, &namespace, &name));
    }
    let explanation = explanation.ok_or_else(|| format!("pod {namespace}/{name} not found"))?;
    print!("{explanation}");
    Ok(())
}

/// Runs `luthier simulate drain`.
pub(crate) async fn simulate_drain(Simulate::Drain { nodes, query }: Simulate) -> Outcome {
    let (_, profiles) = scheduler_config(query.config.as_deref())?;
    let client = query.api.client(&Env::real())?;
    let snapshot = ClusterSnapshot::take(&client).await.context(UNREADABLE)?;
    let cluster = snapshot.cluster();
    if let Some(name) = nodes.iter().find(|name| cluster.node(name).is_none()) {
        return Err(format!("node {name} not found").into());
    }
    let drained = nodes
        .iter()
        .map(|name| SimulatedChange::Drained((&**name).into()));
    let result = simulate(&mut snapshot.scheduler(&profiles), cluster, drained);
    let name = |pod: &PodInfo| format!("{}/{}", pod.namespace, pod.name);
    for (pod, node) in &result.placed {
        println!("{} goes to {node}", name(pod));
    }
    for (pod, why) in &result.pending {
        println!("{} has to wait: {why}", name(pod));
    }
    for (pod, node) in &result.preempted {
        println!("{} on {node} would be preempted", name(pod));
    }
    for pod in &result.ended {
        println!("{} would be terminated with its node", name(pod));
    }
    println!(
        "{} would move, {} would wait, {} would end",
        result.placed.len(),
        result.pending.len(),
        result.ended.len()
    );
    Ok(())
}
