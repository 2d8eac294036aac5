//! Servers that have a say in where pods go, by the extender protocol of kube-scheduler (`k8s.io/kube-scheduler/extender/v1`).

use crate::{
    config::ExtenderFile,
    order::{Choices, Question},
    scheduling::caches::Caches,
};
use connection::Connection;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_kube::ObjectKey;
use luthier_sched::{
    ExtenderResponse, Framework, NodeId, NodeSet, PodInfo, PreemptionCandidate, Reason, Rejection,
    Resolution, Snapshot,
};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, sync::Arc};

mod connection;

/// Extenders score from 0 to 10, plugins from 0 to 100.
const SCALE: i64 = 10;

/// In the order in which they are asked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extenders(Arc<[Extender]>);

#[derive(Debug)]
pub(crate) struct Extender {
    file: ExtenderFile,
    connection: Connection,
}

/// What a question is about.
struct Case<'a> {
    env: &'a Env,
    caches: &'a Caches,
    pod: &'a Pod,
    cluster: &'a Snapshot,
}

impl Extenders {
    /// # Errors
    /// With the field at fault, when an address, a time or a certificate cannot be read.
    pub(crate) fn new(files: &[ExtenderFile]) -> Result<Self, String> {
        let mut all = vec![];
        for (i, file) in files.iter().enumerate() {
            let connection = Connection::new(file).map_err(|e| format!("extenders[{i}].{e}"))?;
            all.push(Extender {
                file: file.clone(),
                connection,
            });
        }
        all.sort_by_key(|extender| extender.file.ignorable);
        Ok(Self(all.into()))
    }

    /// Whether any has a say in where this pod goes.
    pub(crate) fn concern(&self, pod: &PodInfo) -> bool {
        self.of(pod).next().is_some()
    }

    /// The one that binds this pod, if the scheduler does not.
    pub(crate) fn binder(&self, pod: &PodInfo) -> Option<&Extender> {
        self.of(pod).find(|e| !e.file.bind_verb.is_empty())
    }

    /// # Errors
    /// When one fails that is not `ignorable`.
    pub(crate) async fn answer(
        &self,
        env: &Env,
        caches: &Caches,
        question: Question,
    ) -> Result<ExtenderResponse, String> {
        let pod = caches.pod(&question.pod).ok_or("the pod was deleted")?;
        let case = Case {
            env,
            caches,
            pod: &pod,
            cluster: &question.cluster,
        };
        let concerned: Vec<_> = self.of(&question.pod).collect();
        match question.choices {
            Choices::Nodes(nodes) => choose(&concerned, &case, nodes.into_iter().collect()).await,
            Choices::Rooms(mut rooms) => {
                for extender in concerned {
                    if !extender.file.preempt_verb.is_empty() && !rooms.is_empty() {
                        let left = extender.preempt(&case, &rooms).await;
                        rooms = extender.unless_ignorable(left)?.unwrap_or(rooms);
                    }
                }
                Ok(ExtenderResponse::Rooms(rooms))
            }
        }
    }

    fn of<'a>(&'a self, pod: &PodInfo) -> impl Iterator<Item = &'a Extender> {
        self.0.iter().filter(|extender| {
            let managed = &extender.file.managed_resources;
            managed.is_empty()
                || managed
                    .iter()
                    .any(|r| pod.requests.others.contains_key(&*r.name))
        })
    }
}

async fn choose(
    extenders: &[&Extender],
    case: &Case<'_>,
    mut nodes: NodeSet,
) -> Result<ExtenderResponse, String> {
    let mut why = Rejection::default();
    for extender in extenders {
        if !extender.file.filter_verb.is_empty() {
            let left = extender.filter(case, &nodes, &mut why).await;
            nodes = extender.unless_ignorable(left)?.unwrap_or(nodes);
        }
        if nodes.is_empty() {
            return Ok(ExtenderResponse::Rejected(why));
        }
    }
    let mut points: BTreeMap<_, _> = nodes.iter().map(|node| (node, 0)).collect();
    for extender in extenders {
        if !extender.file.prioritize_verb.is_empty()
            && points.len() > 1
            && let Err(e) = extender.prioritize(case, &nodes, &mut points).await
        {
            tracing::warn!("going on without the scores of {}", extender.blame(e));
        }
    }
    Ok(ExtenderResponse::Nodes(points.into_iter().collect()))
}

impl Extender {
    /// # Errors
    /// When the extender does not answer, or says that it failed.
    pub(crate) async fn bind(&self, env: &Env, pod: &PodInfo, node: &str) -> Result<(), String> {
        let args = json!({ "PodName": *pod.name, "PodNamespace": *pod.namespace, "PodUID": *pod.uid.0, "Node": node });
        let bound = self.connection.post(env, &self.file.bind_verb, args).await;
        bound.map(drop).map_err(|e| self.blame(e))
    }

    /// The nodes that it accepts; `why` is told of the others.
    async fn filter(
        &self,
        case: &Case<'_>,
        nodes: &NodeSet,
        why: &mut Rejection,
    ) -> Result<NodeSet, String> {
        let args = self.args(case, nodes);
        let result = self
            .connection
            .post(case.env, &self.file.filter_verb, args)
            .await?;
        let names: Vec<_> = match field(&result, "NodeNames").as_array() {
            Some(names) if self.file.node_cache_capable => names.iter().collect(),
            _ => items(&field(&result, "Nodes")["items"])
                .map(|node| &node["metadata"]["name"])
                .collect(),
        };
        let candidate = |name: &Value| {
            let node = name.as_str().and_then(|name| case.cluster.node(name));
            let node = node.filter(|node| nodes.contains(*node));
            node.ok_or_else(|| format!("node {name} was not among the candidates"))
        };
        let left: NodeSet = names.into_iter().map(candidate).collect::<Result<_, _>>()?;
        for node in nodes.iter().filter(|node| !left.contains(*node)) {
            let said = |list| field(&result, list)[case.cluster.name(node)].as_str();
            let reason = match (said("FailedAndUnresolvableNodes"), said("FailedNodes")) {
                (Some(text), _) => Reason::new(text.to_owned(), Resolution::None),
                (None, Some(text)) => Reason::new(text.to_owned(), Resolution::Preemption),
                (None, None) => {
                    Reason::fixed("node(s) were filtered out by an extender", Resolution::None)
                }
            };
            why.refuse(Framework::EXTENDER, &reason, &NodeSet::from_iter([node]));
        }
        Ok(left)
    }

    async fn prioritize(
        &self,
        case: &Case<'_>,
        nodes: &NodeSet,
        points: &mut BTreeMap<NodeId, i64>,
    ) -> Result<(), String> {
        let args = self.args(case, nodes);
        let result = self
            .connection
            .post(case.env, &self.file.prioritize_verb, args)
            .await?;
        for host in items(&result) {
            let node = field(host, "Host")
                .as_str()
                .and_then(|name| case.cluster.node(name));
            if let Some(sum) = node.and_then(|node| points.get_mut(&node)) {
                let score = field(host, "Score").as_i64().unwrap_or(0);
                *sum = sum
                    .saturating_add(score.saturating_mul(self.file.weight).saturating_mul(SCALE));
            }
        }
        Ok(())
    }

    /// The rooms that it agrees to, with the victims that it names.
    async fn preempt(
        &self,
        case: &Case<'_>,
        rooms: &[PreemptionCandidate],
    ) -> Result<Vec<PreemptionCandidate>, String> {
        let victim = |pod: &Arc<PodInfo>| match self.file.node_cache_capable {
            true => Some(json!({ "UID": *pod.uid.0 })),
            false => case.caches.pod(pod).map(|pod| json!(*pod)),
        };
        let mut offered = Map::new();
        for room in rooms {
            let pods: Value = room.victims.iter().filter_map(victim).collect();
            let victims = json!({ "Pods": pods, "NumPDBViolations": room.violations });
            offered.insert(case.cluster.name(room.node).into(), victims);
        }
        let args = match self.file.node_cache_capable {
            true => json!({ "Pod": case.pod, "NodeNameToMetaVictims": offered }),
            false => json!({ "Pod": case.pod, "NodeNameToVictims": offered }),
        };
        let result = self
            .connection
            .post(case.env, &self.file.preempt_verb, args)
            .await?;
        let mut left = vec![];
        for mut room in rooms.iter().cloned() {
            let (name, there) = (case.cluster.name(room.node), case.cluster.pods(room.node));
            let Some(victims) = field(&result, "NodeNameToMetaVictims").get(name) else {
                continue;
            };
            let pods = items(field(victims, "Pods")).map(|pod| {
                let uid = field(pod, "UID");
                let pod = there.iter().find(|pod| *uid == *pod.uid.0).cloned();
                pod.ok_or_else(|| {
                    format!("the victim with the uid {uid} is not on node \"{name}\"")
                })
            });
            room.victims = pods.collect::<Result<_, _>>()?;
            room.victims
                .sort_by_key(|pod| std::cmp::Reverse(pod.priority));
            room.violations = field(victims, "NumPDBViolations").as_u64().unwrap_or(0) as usize;
            left.push(room);
        }
        Ok(left)
    }

    fn args(&self, case: &Case<'_>, nodes: &NodeSet) -> Value {
        let names = nodes.iter().map(|node| case.cluster.name(node));
        if self.file.node_cache_capable {
            return json!({ "Pod": case.pod, "Nodes": null, "NodeNames": names.collect::<Value>() });
        }
        let nodes = names.filter_map(|name| case.caches.nodes.get(&ObjectKey::new("", name)));
        let nodes: Value = nodes.map(|node| json!(*node)).collect();
        json!({ "Pod": case.pod, "Nodes": { "metadata": {}, "items": nodes }, "NodeNames": null })
    }

    fn unless_ignorable<T>(&self, result: Result<T, String>) -> Result<Option<T>, String> {
        match result.map_err(|e| self.blame(e)) {
            Err(e) if self.file.ignorable => {
                tracing::warn!("going on without {e}");
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn blame(&self, error: String) -> String {
        format!("extender \"{}\": {error}", self.file.url_prefix)
    }
}

/// A field whatever the case of its name: Go reads JSON so, and extenders rely on it.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    let found = fields.find(|(own, _)| own.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
