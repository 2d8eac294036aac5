use super::{compare, incoming, one_pod::candidate_json, read, workloads};
use crate::{node_info, pod_info};
use k8s_openapi::api::core::v1::Pod;
use luthier_sched::{Framework, NodeId, PodInfo, Scheduler, Snapshot, Verdict};
use serde_json::{Value, json};
use std::sync::Arc;

/// Replays a sequence of scheduling decisions, interleaved with changes to nodes and pods.
pub(super) fn replay(case: &Value) -> Result<(), String> {
    let mut cluster = super::cluster(&case["objects"])?;
    let workloads = workloads(&case["objects"])?;
    let mut framework = super::framework(case)?;
    let steps = case["steps"].as_array().into_iter().flatten();
    let expected = case["expect"]["steps"].as_array().into_iter().flatten();
    for (i, (step, expect)) in steps.zip(expected).enumerate() {
        let got = match step["op"].as_str().unwrap_or_default() {
            "addNode" | "updateNode" => {
                cluster.set_node(node_info(&read(&step["node"])?));
                json!({ "ok": true })
            }
            "deleteNode" => {
                let name = step["name"].as_str().unwrap_or_default();
                json!({ "ok": cluster.remove_node(name).is_some() })
            }
            "deletePod" => {
                let part = |key: &str| step[key].as_str().unwrap_or_default();
                let named = |p: &Arc<PodInfo>| {
                    *p.namespace == *part("namespace") && *p.name == *part("name")
                };
                let on = |node| {
                    Some((
                        cluster.pods(node).iter().find(|p| named(p))?.uid.clone(),
                        node,
                    ))
                };
                let found = cluster.nodes().iter().find_map(on);
                let gone = found.and_then(|(uid, node)| cluster.remove_pod(&uid, node));
                json!({ "ok": gone.is_some() })
            }
            "schedule" => {
                let pod: Pod = read(&step["pod"])?;
                let info = incoming(&pod, &workloads);
                let explanation = framework.explain(&info, &cluster);
                let (mut got, mut chosen) = choose(&cluster, &explanation.nodes);
                if chosen.is_none() && step["preempt"] == true {
                    chosen = preempt(&mut framework, &info, &mut cluster, &mut got);
                }
                if let Some(node) = chosen {
                    // Reserves the claims as for an assumed pod, and then counts the pod as bound.
                    framework.reserve(&info, node, &mut cluster);
                    cluster.remove_pod(&info.uid, node);
                    let pod = bound(pod, cluster.name(node));
                    cluster.place(&pod, node);
                }
                got
            }
            other => return Err(format!("unknown step: {other}")),
        };
        let op = step["op"].as_str().unwrap_or_default();
        compare(&format!("step {i} ({op})"), &got, expect)?;
    }
    Ok(())
}

/// Removes the victims of the best candidate (ties broken by node name), and chooses the pod's
/// node.
fn preempt(
    framework: &mut Framework,
    pod: &Arc<PodInfo>,
    cluster: &mut Snapshot,
    got: &mut Value,
) -> Option<NodeId> {
    let rejection = framework.feasible(pod, cluster).err()?;
    let rooms = framework.preemption_candidates(pod, cluster, &rejection);
    let mut best: Vec<_> = Framework::best_candidates(&rooms).collect();
    best.sort_by_key(|candidate| cluster.name(candidate.node));
    let candidate = *best.first()?;
    let names: Vec<_> = best
        .iter()
        .map(|candidate| cluster.name(candidate.node))
        .collect();
    got["candidates"] = rooms.len().into();
    got["nominated"] = names.into();
    got["preempt"] = candidate_json(candidate, cluster);
    for victim in &candidate.victims {
        cluster.remove_pod(&victim.uid, candidate.node);
    }
    let nominated = (**pod).clone().with_nominated(cluster.name(candidate.node));
    let explanation = framework.explain(&Arc::new(nominated), cluster);
    let (now, chosen) = choose(cluster, &explanation.nodes);
    got["total"] = now["total"].clone();
    got["chosen"] = now["chosen"].clone();
    chosen
}

/// Converts `pod` as it would be after binding to `node`.
fn bound(mut pod: Pod, node: &str) -> Arc<PodInfo> {
    pod.spec.get_or_insert_default().node_name = Some(node.into());
    Arc::new(pod_info(&pod))
}

/// Chooses the node with the highest score, breaking ties by name.
fn choose(cluster: &Snapshot, explanation: &[(NodeId, Verdict)]) -> (Value, Option<NodeId>) {
    let (mut fits, mut rejecting) = (vec![], vec![]);
    for (node, verdict) in explanation {
        match verdict {
            Verdict::Fits(points) => {
                let total: i64 = points.iter().map(|(_, p)| p).sum();
                fits.push((total, *node));
            }
            Verdict::Refused { plugin, .. } => rejecting.push(*plugin),
            _ => {}
        }
    }
    rejecting.sort_unstable();
    rejecting.dedup();
    let Some(max_score) = fits.iter().map(|(total, _)| *total).max() else {
        let got = json!({ "feasible": 0, "chosen": "", "unschedulablePlugins": rejecting });
        return (got, None);
    };
    let mut best: Vec<_> = fits
        .iter()
        .filter(|(t, _)| *t == max_score)
        .map(|(_, n)| *n)
        .collect();
    best.sort_by_key(|n| cluster.name(*n));
    let names: Vec<_> = best.iter().map(|n| cluster.name(*n)).collect();
    let got = json!({
        "feasible": fits.len(), "best": names, "total": max_score, "chosen": names[0],
    });
    (got, Some(best[0]))
}
