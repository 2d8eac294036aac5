use super::{cluster, incoming, read, same, workloads};
use crate::explanation::code;
use luthier_sched::{
    Framework, PodInfo, PreemptionCandidate, Resolution, Scheduler, Snapshot, Verdict,
};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, sync::Arc};

/// One pod, one cluster: every plugin's word on every node.
pub(super) fn replay(case: &Value) -> Result<(), String> {
    let cluster = cluster(&case["objects"])?;
    let pod = incoming(&read(&case["pod"])?, &workloads(&case["objects"])?);
    let mut framework = super::framework(case)?;
    let said = framework.explain(&pod, &cluster);
    let expect = &case["expect"];
    if let Some((plugin, text)) = said.pod {
        let ours = json!({ "code": code(Resolution::None), "plugin": plugin, "reasons": [text] });
        return same("prefilter", &ours, &expect["prefilter"]);
    }
    same("prefilter", &Value::Null, &expect["prefilter"])?;

    let (mut filter, mut scores, mut totals) = (Map::new(), Map::new(), Map::new());
    let (mut blamed, mut most) = (BTreeSet::new(), i64::MIN);
    for (node, verdict) in said.nodes {
        let name = cluster.name(node).to_owned();
        match verdict {
            Verdict::Fits(points) => {
                let total: i64 = points.iter().map(|(_, p)| p).sum();
                most = most.max(total);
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
                blamed.insert(plugin);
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
    let best = totals.iter().filter(|(_, total)| **total == most);
    let best: Vec<_> = best.map(|(name, _)| name.clone()).collect();

    let mut refused = expect["filter"].as_object().cloned().unwrap_or_default();
    if let Some(inside) = expect["prefilterNodes"].as_array() {
        for node in cluster.nodes().iter().map(|n| cluster.name(n)) {
            if !inside.iter().any(|n| n == node) {
                refused.insert(node.to_owned(), expect["absent"].clone());
            }
        }
    }
    same("filter", &filter.into(), &refused.into())?;
    same(
        "scores",
        &scores.into(),
        &without_devices(&expect["scores"]),
    )?;
    same(
        "totals",
        &totals.into(),
        &or_empty(&expect["totals"], json!({})),
    )?;
    same("best", &best.into(), &or_empty(&expect["best"], json!([])))?;
    let blamed: Vec<_> = blamed.into_iter().collect();
    let theirs = or_empty(&expect["unschedulablePlugins"], json!([]));
    same("unschedulablePlugins", &blamed.into(), &theirs)?;
    preemption(&mut framework, &pod, &cluster, &expect["preemption"])
}

/// Where room could be made, whom it would take, and which place is best.
fn preemption(
    framework: &mut Framework,
    pod: &PodInfo,
    cluster: &Snapshot,
    expect: &Value,
) -> Result<(), String> {
    let Err(why) = framework.feasible(pod, cluster) else {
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
        let curable = why.resolvable_nodes();
        let possible = sorted(curable.iter().map(|n| cluster.name(n)).collect());
        same(
            "preemption.potentialNodes",
            &possible,
            &expect["potentialNodes"],
        )?;
    }
    let mut rooms = framework.preemption_candidates(pod, cluster, &why);
    let mut reasons = expect["status"]["reasons"].as_array().into_iter().flatten();
    let theirs = reasons.find_map(|reason| reason.as_str()?.strip_prefix("preemption: "));
    if theirs.is_some() && rooms.is_empty() && !port_is_held_twice(pod, cluster) {
        let told = framework.describe(pod, &why, cluster);
        let ours = told.split_once("preemption: ").map(|(_, why)| why);
        same("preemption.status", &ours.into(), &theirs.into())?;
    }
    rooms.sort_by_key(|room| cluster.name(room.node));
    let candidates = rooms.iter().map(|room| room_of(room, cluster));
    let candidates = candidates.collect::<Vec<_>>().into();
    let theirs = or_empty(&expect["candidates"], json!([]));
    same("preemption.candidates", &candidates, &theirs)?;
    let best = Framework::best_candidates(&rooms).map(|room| cluster.name(room.node));
    let theirs = or_empty(&expect["nominated"], json!([]));
    same("preemption.nominated", &sorted(best.collect()), &theirs)
}

/// Two pods of a node hold a port that `pod` wants, which no kubelet admits. kube-scheduler takes the port for free once either is gone and
/// names the next obstacle; we name the port.
fn port_is_held_twice(pod: &PodInfo, cluster: &Snapshot) -> bool {
    pod.ports
        .iter()
        .any(|port| !cluster.port_taken(port).is_sorted_by(|a, b| a < b))
}

pub(super) fn room_of(room: &PreemptionCandidate, cluster: &Snapshot) -> Value {
    let name = |v: &Arc<PodInfo>| format!("{}/{}", v.namespace, v.name);
    let victims: Vec<_> = room.victims.iter().map(name).collect();
    json!({
        "node": cluster.name(room.node), "victims": victims, "pdbViolations": room.violations,
    })
}

fn or_empty(value: &Value, empty: Value) -> Value {
    if value.is_null() {
        empty
    } else {
        value.clone()
    }
}

/// Device claims are in no record, and always score 0.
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
