use super::{incoming, one_pod::room_of, read, same, workloads};
use crate::{node_info, pod_info};
use k8s_openapi::api::core::v1::Pod;
use luthier_sched::{Framework, NodeId, PodInfo, Scheduler, Snapshot, Verdict};
use serde_json::{Value, json};
use std::sync::Arc;

/// Pods placed one after another, each beside those before it, while nodes come and change.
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
                let said = framework.explain(&info, &cluster);
                let (mut got, mut chosen) = choose(&cluster, &said.nodes);
                if chosen.is_none() && step["preempt"] == true {
                    chosen = make_room(&mut framework, &info, &mut cluster, &mut got);
                }
                if let Some(node) = chosen {
                    // Its claims are met as for one that is on its way, and it counts as one that is there
                    framework.reserve(&info, node, &mut cluster);
                    cluster.remove_pod(&info.uid, node);
                    let pod = bound(pod, cluster.name(node));
                    cluster.place(&pod, node);
                }
                got
            }
            other => return Err(format!("no such step: {other}")),
        };
        let op = step["op"].as_str().unwrap_or_default();
        same(&format!("step {i} ({op})"), &got, expect)?;
    }
    Ok(())
}

/// Ends the victims on the first by name of the best nodes, and places the pod there.
fn make_room(
    framework: &mut Framework,
    pod: &Arc<PodInfo>,
    cluster: &mut Snapshot,
    got: &mut Value,
) -> Option<NodeId> {
    let why = framework.feasible(pod, cluster).err()?;
    let rooms = framework.preemption_candidates(pod, cluster, &why);
    let mut best: Vec<_> = Framework::best_candidates(&rooms).collect();
    best.sort_by_key(|room| cluster.name(room.node));
    let room = *best.first()?;
    let names: Vec<_> = best.iter().map(|room| cluster.name(room.node)).collect();
    got["candidates"] = rooms.len().into();
    got["nominated"] = names.into();
    got["preempt"] = room_of(room, cluster);
    for victim in &room.victims {
        cluster.remove_pod(&victim.uid, room.node);
    }
    let nominated = (**pod).clone().with_nominated(cluster.name(room.node));
    let said = framework.explain(&Arc::new(nominated), cluster);
    let (now, chosen) = choose(cluster, &said.nodes);
    got["total"] = now["total"].clone();
    got["chosen"] = now["chosen"].clone();
    chosen
}

/// As the API has it once it is on its node.
fn bound(mut pod: Pod, node: &str) -> Arc<PodInfo> {
    pod.spec.get_or_insert_default().node_name = Some(node.into());
    Arc::new(pod_info(&pod))
}

/// The first by name of the nodes with the most points.
fn choose(cluster: &Snapshot, said: &[(NodeId, Verdict)]) -> (Value, Option<NodeId>) {
    let (mut fits, mut blamed) = (vec![], vec![]);
    for (node, verdict) in said {
        match verdict {
            Verdict::Fits(points) => {
                let total: i64 = points.iter().map(|(_, p)| p).sum();
                fits.push((total, *node));
            }
            Verdict::Refused { plugin, .. } => blamed.push(*plugin),
            _ => {}
        }
    }
    blamed.sort_unstable();
    blamed.dedup();
    let Some(most) = fits.iter().map(|(total, _)| *total).max() else {
        let got = json!({ "feasible": 0, "chosen": "", "unschedulablePlugins": blamed });
        return (got, None);
    };
    let mut best: Vec<_> = fits
        .iter()
        .filter(|(t, _)| *t == most)
        .map(|(_, n)| *n)
        .collect();
    best.sort_by_key(|n| cluster.name(*n));
    let names: Vec<_> = best.iter().map(|n| cluster.name(*n)).collect();
    let got = json!({
        "feasible": fits.len(), "best": names, "total": most, "chosen": names[0],
    });
    (got, Some(best[0]))
}
