use super::{
    known::{Known, lock},
    look::Look,
};
use crate::{
    actions::Memory,
    agent::Agent,
    members::{member, members},
    probe::{Asking, Question, ask},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Mono, Wall};
use luthier_runtime::{ContainerId, State};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// Sees to it that just the questions are asked that have to be.
pub(super) fn tend(look: &Look<'_>, pod: &Arc<Pod>, memory: &Memory, ends: bool, wall: Wall) {
    let child = |q: Question, id: &ContainerId| format!("probe {q} {id}");
    for member in members(pod) {
        let c = &member.container;
        if !Question::ALL.iter().any(|q| q.of(c).is_some()) {
            continue;
        }
        let Some(newest) = look.view.container(member.name()) else {
            continue;
        };
        let State::Running { started } = newest.state else {
            continue;
        };
        let probed = memory.probes.get(&newest.id).copied().unwrap_or_default();
        for q in Question::ALL {
            let name = child(q, &newest.id);
            if !q.is_asked(c, probed, ends) {
                look.cx.stop_child(&name);
            } else if !look.cx.running(&name) {
                let (agent, known) = (look.agent.clone(), look.known.clone());
                let (pod, id, of) = (pod.clone(), newest.id.clone(), newest.name.clone());
                let ago = Duration::from_nanos(wall.0.saturating_sub(started.0));
                let started = Mono(agent.env.now() - Mono(ago));
                look.cx.child(name, async move {
                    run(&agent, &known, &pod, &of, &id, q, started).await;
                });
            }
        }
    }
    let gone: Vec<_> = {
        let mut known = lock(&look.known);
        let runs = |id| look.view.by_id(id).is_some_and(|c| c.state.is_running());
        let keys = known.asking.keys().filter(|(id, _)| !runs(id));
        let gone: Vec<_> = keys.cloned().collect();
        for key in &gone {
            known.asking.remove(key);
        }
        gone
    };
    for (id, q) in gone {
        look.cx.stop_child(&child(q, &id));
    }
}

/// Asks until the probe's word changes; the pod is looked at then.
async fn run(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: &Pod,
    name: &str,
    id: &ContainerId,
    q: Question,
    started: Mono,
) {
    let Some(member) = member(pod, name) else {
        return;
    };
    let Some(probe) = q.of(&member.container) else {
        return;
    };
    let key = (id.clone(), q);
    loop {
        let next = {
            let mut known = lock(known);
            let asking = known.asking.entry(key.clone());
            asking.or_insert_with(|| Asking::new(probe, started)).next
        };
        agent.env.sleep_until(next).await;
        let answer = ask(agent, pod, &member, id, probe).await;
        if let Some(Err(why)) = &answer {
            let note = format!("{q} probe failed: {why}");
            agent.say_of(pod, &member, true, "Unhealthy", note);
        }
        let now = agent.env.now();
        let mut known = lock(known);
        let Some(asking) = known.asking.get_mut(&key) else {
            return; // the container is gone
        };
        let Some(answer) = answer else {
            asking.unanswered(probe, now);
            continue;
        };
        let word = asking.answered(probe, answer.is_ok(), now);
        let probed = known.memory.probes.entry(id.clone()).or_default();
        let before = q.answer(probed);
        if word.is_some() && *before != word {
            *before = word;
            return;
        }
    }
}
