//! `luthier explain` and `luthier simulate`: what the scheduler would say, asked of any cluster, with nothing touched.

use crate::{
    Outcome,
    args::{Explain, Simulate},
    parts::{client, scheduler_config},
};
use luthier::{
    sched::{Hypothesis, PodInfo, simulate},
    sched_kube::{Picture, PodExplanation},
};

pub(crate) async fn explain(
    Explain::Pod {
        name,
        namespace,
        question,
    }: Explain,
) -> Outcome {
    let (_, profiles) = scheduler_config(question.config.as_deref())?;
    let client = client(&question.api)?;
    // A master that runs the scheduler knows its configuration; any other cluster is read and judged here
    let mut said = None;
    if question.config.is_none() {
        said = PodExplanation::get(&client, &namespace, &name).await.unwrap_or_else(|e| {
            eprintln!("judging by the default profile, since the cluster's scheduler cannot be asked: {e}");
            None
        });
    }
    if said.is_none() {
        let picture = Picture::take_for(&client, &namespace, &name)
            .await
            .map_err(unreadable)?;
        said = picture.and_then(|p| PodExplanation::of(&p, &profiles, &namespace, &name));
    }
    print!(
        "{}",
        said.ok_or_else(|| format!("there is no pod {namespace}/{name}"))?
    );
    Ok(())
}

fn unreadable(e: kube::Error) -> String {
    format!("the cluster cannot be read: {e}")
}

pub(crate) async fn what_if(Simulate::Drain { nodes, question }: Simulate) -> Outcome {
    let (_, profiles) = scheduler_config(question.config.as_deref())?;
    let picture = Picture::take(&client(&question.api)?)
        .await
        .map_err(unreadable)?;
    let cluster = picture.cluster();
    if let Some(name) = nodes.iter().find(|name| cluster.node(name).is_none()) {
        return Err(format!("there is no node {name}"));
    }
    let drained = nodes
        .iter()
        .map(|name| Hypothesis::Drained((&**name).into()));
    let got = simulate(&mut picture.scheduler(&profiles), cluster, drained);
    let name = |pod: &PodInfo| format!("{}/{}", pod.namespace, pod.name);
    for (pod, node) in &got.placed {
        println!("{} goes to {node}", name(pod));
    }
    for (pod, why) in &got.pending {
        println!("{} has to wait: {why}", name(pod));
    }
    for (pod, node) in &got.preempted {
        println!("{} on {node} has to make room", name(pod));
    }
    for pod in &got.ended {
        println!("{} ends with its node", name(pod));
    }
    println!(
        "{} would move, {} would wait, {} would end",
        got.placed.len(),
        got.pending.len(),
        got.ended.len()
    );
    Ok(())
}
