use super::{cluster, compare, incoming, read, workloads};
use crate::explanation::code;
use luthier_sched::{
    Framework, PodInfo, PreemptionCandidate, Resolution, Scheduler, Snapshot, Verdict,
};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, sync::Arc};

/// Replays one pod in one cluster, comparing each plugin's result for each node.
pub(super) fn replay(case: &Value) -> Result<(), String> {
    let cluster = cluster(&case["objects"])?;
    let pod = incoming(&read(&case["pod"])?, &workloads(&case["objects"])?);
    let mut framework = super::framework(case)?;
    let explanation = framework.explain(&pod, &cluster);
    let expect = &case["expect"];
    if let Some((plugin, text)) = explanation.pod {
        let ours = json!({ "code": code(Resolution::None), "plugin": plugin, "reasons": [text] });
        return compare("prefilter", &ours, &expect["prefilter"]);
    }
    compare("prefilter", &Value::Null, &expect["prefilter"])?;

    let (mut filter, mut scores, mut totals) = (Map::new(), Map::new(), Map::new());
    let mut rejecting = BTreeSet::new();
    let mut max_score = i64::MIN;
    for (node, verdict) in explanation.nodes {
        let name = cluster.name(node).to_owned();
        match verdict {
            Verdict::Fits(points) => {
                let total: i64 = points.iter().map(|(_, p)| p).sum();
                max_score = max_score.max(total);
                totals.insert(name.clone(), total.into());
                let points = points
                    .into_iter()
                    .map(|(plugin, p)| (plugin.to_owned(), p.into()));
                scores.insert(name, Value::Object(points.collect()));
            }
            Verdict::Refused {
                plugin,
                mut reasons,
                cure,
                ..
            } => {
                rejecting.insert(plugin);
                reasons.sort();
                let mut refusal = json!({ "code": code(cure), "reasons": reasons });
                if !reasons[0].starts_with("node(s) didn't satisfy plugin(s)") {
                    refusal["plugin"] = plugin.into();
                }
                filter.insert(name, refusal);
            }
            other => return Err(format!("{name}: {other:?}")),
        }
    }
    let best = totals.iter().filter(|(_, total)| **total == max_score);
    let best: Vec<_> = best.map(|(name, _)| name.clone()).collect();

    let mut refused = expect["filter"].as_object().cloned().unwrap_or_default();
    if let Some(inside) = expect["prefilterNodes"].as_array() {
        for node in cluster.nodes().iter().map(|n| cluster.name(n)) {
            if !inside.iter().any(|n| n == node) {
                refused.insert(node.to_owned(), expect["absent"].clone());
            }
        }
    }
    compare("filter", &filter.into(), &refused.into())?;
    compare(
        "scores",
        &scores.into(),
        &without_devices(&expect["scores"]),
    )?;
    compare(
        "totals",
        &totals.into(),
        &or_empty(&expect["totals"], json!({})),
    )?;
    compare("best", &best.into(), &or_empty(&expect["best"], json!([])))?;
    let rejecting: Vec<_> = rejecting.into_iter().collect();
    let theirs = or_empty(&expect["unschedulablePlugins"], json!([]));
    compare("unschedulablePlugins", &rejecting.into(), &theirs)?;
    preemption(&mut framework, &pod, &cluster, &expect["preemption"])
}

/// Compares the preemption candidates, their victims and the nominated node.
fn preemption(
    framework: &mut Framework,
    pod: &PodInfo,
    cluster: &Snapshot,
    expect: &Value,
) -> Result<(), String> {
    let Err(rejection) = framework.feasible(pod, cluster) else {
        return Ok(());
    };
    if expect.is_null() {
        return Ok(());
    }
    let sorted = |mut names: Vec<&str>| {
        names.sort_unstable();
        json!(names)
    };
    if expect["eligible"] == true {
        let resolvable = rejection.resolvable_nodes();
        let possible = sorted(resolvable.iter().map(|n| cluster.name(n)).collect());
        compare(
            "preemption.potentialNodes",
            &possible,
            &expect["potentialNodes"],
        )?;
    }
    let mut rooms = framework.preemption_candidates(pod, cluster, &rejection);
    let mut reasons = expect["status"]["reasons"].as_array().into_iter().flatten();
    let theirs = reasons.find_map(|reason| reason.as_str()?.strip_prefix("preemption: "));
    if theirs.is_some() && rooms.is_empty() && !port_is_held_twice(pod, cluster) {
        let message = framework.describe(pod, &rejection, cluster);
        let ours = message
            .split_once("preemption: ")
            .map(|(_, rejection)| rejection);
        compare("preemption.status", &ours.into(), &theirs.into())?;
    }
    rooms.sort_by_key(|candidate| cluster.name(candidate.node));
    let candidates = rooms
        .iter()
        .map(|candidate| candidate_json(candidate, cluster));
    let candidates = candidates.collect::<Vec<_>>().into();
    let theirs = or_empty(&expect["candidates"], json!([]));
    compare("preemption.candidates", &candidates, &theirs)?;
    let best = Framework::best_candidates(&rooms).map(|candidate| cluster.name(candidate.node));
    let theirs = or_empty(&expect["nominated"], json!([]));
    compare("preemption.nominated", &sorted(best.collect()), &theirs)
}

/// Returns whether two pods on one node use a host port that `pod` needs, which no kubelet admits.
/// kube-scheduler then treats the port as free once either pod is removed and reports the next
/// failure, whereas this scheduler reports the port.
fn port_is_held_twice(pod: &PodInfo, cluster: &Snapshot) -> bool {
    pod.ports
        .iter()
        .any(|port| !cluster.port_taken(port).is_sorted_by(|a, b| a < b))
}

pub(super) fn candidate_json(candidate: &PreemptionCandidate, cluster: &Snapshot) -> Value {
    let name = |v: &Arc<PodInfo>| format!("{}/{}", v.namespace, v.name);
    let victims: Vec<_> = candidate.victims.iter().map(name).collect();
    json!({
        "node": cluster.name(candidate.node), "victims": victims, "pdbViolations": candidate.violations,
    })
}

fn or_empty(value: &Value, empty: Value) -> Value {
    if value.is_null() {
        empty
    } else {
        value.clone()
    }
}

/// Removes the `DynamicResources` score, which is always 0 because no recording has device claims.
fn without_devices(scores: &Value) -> Value {
    let mut scores = or_empty(scores, json!({}));
    for points in scores
        .as_object_mut()
        .into_iter()
        .flat_map(|s| s.values_mut())
    {
        if let Some(points) = points.as_object_mut() {
            points.remove("DynamicResources");
        }
    }
    scores
}
