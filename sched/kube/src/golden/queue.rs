use super::{compare, incoming, read, workloads};
use crate::{node_info, pod_info, workloads::Workloads};
use k8s_openapi::{
    api::core::v1::{Pod, Toleration},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_env::MonotonicTime;
use luthier_sched::{
    Decision, Event, Framework, NodeId, PodInfo, PodUid, Queue, QueueState, Rejection, Scheduler,
    Snapshot, Verdict,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// A scheduler with its queue, and a clock that the recording advances.
struct QueueReplay {
    now: MonotonicTime,
    cluster: Snapshot,
    workloads: Workloads,
    framework: Framework,
    queue: Queue,
    pods: BTreeMap<String, Pod>,
    placed: BTreeMap<PodUid, NodeId>,
    /// Pods in flight, each with the best nodes at the time of its decision.
    in_flight: Vec<(Arc<PodInfo>, Result<Vec<NodeId>, Rejection>)>,
}

/// Replays pod and node events, comparing the state of the queue after each step.
pub(super) fn replay(case: &Value) -> Result<(), String> {
    let mut replay = QueueReplay {
        now: MonotonicTime::default(),
        cluster: super::cluster(&case["objects"])?,
        workloads: workloads(&case["objects"])?,
        framework: super::framework(case)?,
        queue: Queue::default(),
        pods: BTreeMap::new(),
        placed: BTreeMap::new(),
        in_flight: vec![],
    };
    let steps = case["steps"].as_array().into_iter().flatten();
    let expected = case["expect"]["steps"].as_array().into_iter().flatten();
    for (i, (step, expect)) in steps.zip(expected).enumerate() {
        replay.now = replay.now + Duration::from_millis(1);
        let mut got = replay.step(step)?;
        got["queues"] = replay.queues();
        let op = step["op"].as_str().unwrap_or_default();
        compare(&format!("step {i} ({op})"), &got, expect)?;
    }
    Ok(())
}

impl QueueReplay {
    fn step(&mut self, step: &Value) -> Result<Value, String> {
        let name = || {
            let part = |key: &str| step[key].as_str().unwrap_or_default();
            format!("{}/{}", part("namespace"), part("name"))
        };
        match step["op"].as_str().unwrap_or_default() {
            "addNode" | "updateNode" => {
                let new = Arc::new(node_info(&read(&step["node"])?));
                let known = self.cluster.node(&new.name);
                let old = known.and_then(|id| self.cluster.info(id).cloned());
                self.cluster.set_node(new.clone());
                let event = match old {
                    Some(old) => Event::NodeChanged { old, new },
                    None => Event::NodeAdded(new),
                };
                self.queue.event(self.now, event, &self.framework);
            }
            "addPod" => {
                let pod: Pod = read(&step["pod"])?;
                let info = incoming(&pod, &self.workloads);
                self.pods
                    .insert(format!("{}/{}", info.namespace, info.name), pod);
                match info.node_name.clone() {
                    Some(node) => {
                        let node = self.cluster.slot(&node);
                        self.placed(&info, node);
                    }
                    None => self.queue.put(self.now, info, &self.framework),
                }
            }
            "deletePod" => {
                let Some(pod) = self.pods.remove(&name()) else {
                    return Ok(json!({}));
                };
                let uid = PodUid(pod.metadata.uid.unwrap_or_default().into());
                self.queue.remove(&uid);
                if let Some(node) = self.placed.remove(&uid)
                    && let Some(gone) = self.cluster.remove_pod(&uid, node)
                {
                    self.queue
                        .event(self.now, Event::PodRemoved(gone), &self.framework);
                }
            }
            "advance" => {
                self.now = self.now + Duration::from_millis(step["ms"].as_u64().unwrap_or(0));
            }
            "flushBackoff" => self.queue.flush_backoff(self.now),
            "flushUnschedulable" => self.queue.flush_unschedulable(self.now),
            "pop" => {
                let mut got = self.pop();
                if got["pod"] != "" {
                    let end = self.finish(self.in_flight.len() - 1);
                    merge(&mut got, end);
                }
                return Ok(got);
            }
            "popStart" => return Ok(self.pop()),
            "finish" if self.in_flight.is_empty() => return Ok(json!({ "pod": "" })),
            "finish" => return Ok(self.finish(0)),
            change => self.change(&name(), change, step)?,
        }
        Ok(json!({}))
    }

    fn change(&mut self, name: &str, change: &str, step: &Value) -> Result<(), String> {
        let Some(pod) = self.pods.get_mut(name) else {
            return Ok(());
        };
        let spec = pod.spec.get_or_insert_default();
        match change {
            "ungate" => spec.scheduling_gates = None,
            "relabel" => pod.metadata.labels = Some(read(&step["labels"])?),
            "tolerate" => spec.tolerations.get_or_insert_default().push(Toleration {
                operator: Some("Exists".into()),
                ..Default::default()
            }),
            "resize" => {
                let container = spec.containers.first_mut().ok_or("no container")?;
                let resources = container.resources.get_or_insert_default();
                let cpu = Quantity(read(&step["cpu"])?);
                let requests = resources.requests.get_or_insert_default();
                requests.insert("cpu".into(), cpu);
            }
            other => return Err(format!("unknown step: {other}")),
        }
        let mut new = pod_info(pod);
        let Some(node) = self.placed.get(&new.uid).copied() else {
            self.queue.put(self.now, Arc::new(new), &self.framework);
            return Ok(());
        };
        new.node_name = Some(self.cluster.name(node).into());
        let new = Arc::new(new);
        if let Some(old) = self.cluster.remove_pod(&new.uid, node) {
            self.cluster.place(&new, node);
            self.queue
                .event(self.now, Event::PodResized { old, new }, &self.framework);
        }
        Ok(())
    }

    fn pop(&mut self) -> Value {
        let Some(attempt) = self.queue.pop() else {
            return json!({ "pod": "" });
        };
        let pod = attempt.pod;
        let name = format!("{}/{}", pod.namespace, pod.name);
        let decision = match self
            .framework
            .schedule(std::slice::from_ref(&pod), &self.cluster)
        {
            Decision::Wait(rejection) => Err(rejection),
            _ => Ok(self.best(&pod)),
        };
        self.in_flight.push((pod, decision));
        json!({ "pod": name, "attempts": attempt.number })
    }

    /// Returns the nodes with the highest score, sorted by name.
    fn best(&mut self, pod: &Arc<PodInfo>) -> Vec<NodeId> {
        let explanation = self.framework.explain(pod, &self.cluster);
        let total = |v: &Verdict| match v {
            Verdict::Fits(points) => Some(points.iter().map(|(_, p)| p).sum::<i64>()),
            _ => None,
        };
        let max_score = explanation.nodes.iter().filter_map(|(_, v)| total(v)).max();
        let best = explanation
            .nodes
            .iter()
            .filter(|(_, v)| total(v) == max_score);
        let mut best: Vec<_> = best.map(|(n, _)| *n).collect();
        best.sort_by_key(|n| self.cluster.name(*n));
        best
    }

    fn finish(&mut self, which: usize) -> Value {
        let (pod, decision) = self.in_flight.remove(which);
        match decision {
            Ok(best) => {
                let node = best[0];
                let names: Vec<_> = best.iter().map(|n| self.cluster.name(*n)).collect();
                let got = json!({
                    "result": "bound", "node": self.cluster.name(node), "best": names,
                });
                self.queue.remove(&pod.uid);
                self.placed(&pod, node);
                got
            }
            Err(rejection) => {
                let mut plugins: Vec<_> = rejection.plugins().collect();
                plugins.sort();
                let got = if plugins.is_empty() {
                    json!({ "result": "noNodes" })
                } else {
                    json!({ "result": "unschedulable", "plugins": plugins })
                };
                self.queue
                    .refused(self.now, &pod.uid, rejection, &self.framework);
                got
            }
        }
    }

    fn placed(&mut self, pod: &Arc<PodInfo>, node: NodeId) {
        self.cluster.place(pod, node);
        self.placed.insert(pod.uid.clone(), node);
        self.queue
            .event(self.now, Event::PodPlaced(pod.clone()), &self.framework);
    }

    fn queues(&self) -> Value {
        let (mut active, mut backoff, mut waiting) = (vec![], vec![], vec![]);
        let mut pods: Vec<_> = self.queue.iter().collect();
        pods.sort_by_key(|(p, _)| (p.namespace.clone(), p.name.clone()));
        for (pod, state) in pods {
            let name = format!("{}/{}", pod.namespace, pod.name);
            match state {
                QueueState::Active => active.push(json!(name)),
                QueueState::Resting(until) | QueueState::Failed(until) => {
                    let until = until.0.as_millis() as u64;
                    backoff.push(json!({ "pod": name, "backoffUntilMs": until }));
                }
                QueueState::Gated => waiting.push(json!({
                    "pod": name, "gatedBy": "SchedulingGates", "plugins": ["SchedulingGates"],
                })),
                QueueState::Waiting => {
                    let rejection = self.queue.state(&pod.uid).map(|(_, rejection)| rejection);
                    let mut plugins: Vec<_> =
                        rejection.into_iter().flat_map(|w| w.plugins()).collect();
                    plugins.sort();
                    waiting.push(json!({ "pod": name, "plugins": plugins }));
                }
                _ => {}
            }
        }
        json!({ "active": active, "backoff": backoff, "unschedulable": waiting })
    }
}

fn merge(into: &mut Value, more: Value) {
    if let (Value::Object(into), Value::Object(more)) = (into, more) {
        into.extend(more);
    }
}
