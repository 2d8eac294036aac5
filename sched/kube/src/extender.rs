//! A client for kube-scheduler's extender protocol (`k8s.io/kube-scheduler/extender/v1`).
//!
//! Source: `pkg/scheduler/extender.go`.

use crate::{
    action::{Candidates, ExtenderRequest},
    config_file::ExtenderFile,
    informer_caches::{InformerCaches, StaleCache},
};
use connection::Connection;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_kube::ObjectKey;
use luthier_outbound::Proxies;
use luthier_sched::{
    ExtenderResponse, Framework, NodeId, NodeSet, PodInfo, PreemptionCandidate, Reason, Rejection,
    Resolution, Snapshot,
};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, sync::Arc};

mod connection;

/// Extenders score from 0 to 10, plugins from 0 to 100.
const SCORE_SCALE: i64 = 10;

/// The configured extenders, in call order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extenders(Arc<[Extender]>);

#[derive(Debug)]
pub(crate) struct Extender {
    file: ExtenderFile,
    connection: Connection,
}

/// The context of one extender call.
struct CallContext<'a> {
    env: &'a Env,
    caches: &'a InformerCaches,
    pod: &'a Pod,
    cluster: &'a Snapshot,
}

impl Extenders {
    /// Creates the clients of the configured extenders.
    ///
    /// # Errors
    /// If a URL, timeout or certificate is invalid. The message names the field.
    pub(crate) fn new(files: &[ExtenderFile], proxies: &Proxies) -> Result<Self, String> {
        let mut all = vec![];
        for (i, file) in files.iter().enumerate() {
            let connection =
                Connection::new(file, proxies).map_err(|e| format!("extenders[{i}].{e}"))?;
            all.push(Extender {
                file: file.clone(),
                connection,
            });
        }
        all.sort_by_key(|extender| extender.file.ignorable);
        Ok(Self(all.into()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any extender is interested in `pod`.
    pub(crate) fn any_interested(&self, pod: &PodInfo) -> bool {
        self.of(pod).next().is_some()
    }

    /// Returns the extender that binds `pod` instead of the scheduler, if any.
    pub(crate) fn binder(&self, pod: &PodInfo) -> Option<&Extender> {
        self.of(pod).find(|e| !e.file.bind_verb.is_empty())
    }

    /// Calls the interested extenders and combines their responses.
    ///
    /// # Errors
    /// If the pod cannot be read, or an extender that is not `ignorable` fails.
    pub(crate) async fn call(
        &self,
        env: &Env,
        caches: &InformerCaches,
        request: ExtenderRequest,
    ) -> Result<ExtenderResponse, String> {
        let cached = caches.whole_pod(env, &request.pod).await;
        let pod = cached
            .map_err(|e| e.to_string())?
            .ok_or("the pod was deleted")?;
        let cx = CallContext {
            env,
            caches,
            pod: &pod,
            cluster: &request.cluster,
        };
        let interested: Vec<_> = self.of(&request.pod).collect();
        match request.candidates {
            Candidates::Nodes(nodes) => choose(&interested, &cx, nodes.into_iter().collect()).await,
            Candidates::Preemption(mut rooms) => {
                for extender in interested {
                    if !extender.file.preempt_verb.is_empty() && !rooms.is_empty() {
                        let accepted = extender.preempt(&cx, &rooms).await;
                        rooms = extender.unless_ignorable(accepted)?.unwrap_or(rooms);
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
    cx: &CallContext<'_>,
    mut nodes: NodeSet,
) -> Result<ExtenderResponse, String> {
    let mut why = Rejection::default();
    for extender in extenders {
        if !extender.file.filter_verb.is_empty() {
            let accepted = extender.filter(cx, &nodes, &mut why).await;
            nodes = extender.unless_ignorable(accepted)?.unwrap_or(nodes);
        }
        if nodes.is_empty() {
            return Ok(ExtenderResponse::Rejected(why));
        }
    }
    let mut points: BTreeMap<_, _> = nodes.iter().map(|node| (node, 0)).collect();
    for extender in extenders {
        if !extender.file.prioritize_verb.is_empty()
            && points.len() > 1
            && let Err(e) = extender.prioritize(cx, &nodes, &mut points).await
        {
            tracing::warn!("ignoring the scores of {}", extender.error_message(e));
        }
    }
    Ok(ExtenderResponse::Nodes(points.into_iter().collect()))
}

impl Extender {
    /// Calls the bind verb.
    ///
    /// # Errors
    /// If the request fails or the extender reports an error.
    pub(crate) async fn bind(&self, env: &Env, pod: &PodInfo, node: &str) -> Result<(), String> {
        let args = json!({ "PodName": *pod.name, "PodNamespace": *pod.namespace, "PodUID": *pod.uid.0, "Node": node });
        let bound = self.connection.post(env, &self.file.bind_verb, args).await;
        bound.map(drop).map_err(|e| self.error_message(e))
    }

    /// Calls the filter verb. Returns the accepted nodes, and records the others in `why`.
    async fn filter(
        &self,
        cx: &CallContext<'_>,
        nodes: &NodeSet,
        why: &mut Rejection,
    ) -> Result<NodeSet, String> {
        let args = self.args(cx, nodes);
        let result = self
            .connection
            .post(cx.env, &self.file.filter_verb, args)
            .await?;
        let names: Vec<_> = match field(&result, "NodeNames").as_array() {
            Some(names) if self.file.node_cache_capable => names.iter().collect(),
            _ => items(&field(&result, "Nodes")["items"])
                .map(|node| &node["metadata"]["name"])
                .collect(),
        };
        let candidate = |name: &Value| {
            let node = name.as_str().and_then(|name| cx.cluster.node(name));
            let node = node.filter(|node| nodes.contains(*node));
            node.ok_or_else(|| format!("node {name} was not among the candidates"))
        };
        let accepted: NodeSet = names.into_iter().map(candidate).collect::<Result<_, _>>()?;
        for node in nodes.iter().filter(|node| !accepted.contains(*node)) {
            let failure_in = |list| field(&result, list)[cx.cluster.name(node)].as_str();
            let reason = match (
                failure_in("FailedAndUnresolvableNodes"),
                failure_in("FailedNodes"),
            ) {
                (Some(text), _) => Reason::new(text.to_owned(), Resolution::None),
                (None, Some(text)) => Reason::new(text.to_owned(), Resolution::Preemption),
                (None, None) => {
                    Reason::fixed("node(s) were filtered out by an extender", Resolution::None)
                }
            };
            why.refuse(Framework::EXTENDER, &reason, &NodeSet::from_iter([node]));
        }
        Ok(accepted)
    }

    async fn prioritize(
        &self,
        cx: &CallContext<'_>,
        nodes: &NodeSet,
        points: &mut BTreeMap<NodeId, i64>,
    ) -> Result<(), String> {
        let args = self.args(cx, nodes);
        let result = self
            .connection
            .post(cx.env, &self.file.prioritize_verb, args)
            .await?;
        for host in items(&result) {
            let node = field(host, "Host")
                .as_str()
                .and_then(|name| cx.cluster.node(name));
            if let Some(sum) = node.and_then(|node| points.get_mut(&node)) {
                let score = field(host, "Score").as_i64().unwrap_or(0);
                *sum = sum.saturating_add(
                    score
                        .saturating_mul(self.file.weight)
                        .saturating_mul(SCORE_SCALE),
                );
            }
        }
        Ok(())
    }

    /// Returns the victims in the form that this extender takes: as UIDs or as whole pods.
    async fn victims(
        &self,
        cx: &CallContext<'_>,
        pods: &[Arc<PodInfo>],
    ) -> Result<Value, StaleCache> {
        if self.file.node_cache_capable {
            return Ok(pods
                .iter()
                .map(|pod| json!({ "UID": *pod.uid.0 }))
                .collect());
        }

        let mut objects = vec![];
        for pod in pods {
            let cached = cx.caches.whole_pod(cx.env, pod).await?;
            objects.extend(cached.map(|pod| to_value(&*pod)));
        }
        Ok(objects.into())
    }

    /// Calls the preempt verb. Returns the accepted candidates, with the victims that the extender
    /// chose.
    async fn preempt(
        &self,
        cx: &CallContext<'_>,
        rooms: &[PreemptionCandidate],
    ) -> Result<Vec<PreemptionCandidate>, String> {
        let mut offered = Map::new();
        for candidate in rooms {
            let pods = self.victims(cx, &candidate.victims).await;
            let pods = pods.map_err(|e| e.to_string())?;
            let victims = json!({ "Pods": pods, "NumPDBViolations": candidate.violations });
            offered.insert(cx.cluster.name(candidate.node).into(), victims);
        }
        let args = if self.file.node_cache_capable {
            json!({ "Pod": cx.pod, "NodeNameToMetaVictims": offered })
        } else {
            json!({ "Pod": cx.pod, "NodeNameToVictims": offered })
        };
        let result = self
            .connection
            .post(cx.env, &self.file.preempt_verb, args)
            .await?;
        let mut accepted = vec![];
        for mut candidate in rooms.iter().cloned() {
            let (name, node_pods) = (
                cx.cluster.name(candidate.node),
                cx.cluster.pods(candidate.node),
            );
            let Some(victims) = field(&result, "NodeNameToMetaVictims").get(name) else {
                continue;
            };
            let pods = items(field(victims, "Pods")).map(|pod| {
                let uid = field(pod, "UID");
                let pod = node_pods.iter().find(|pod| *uid == *pod.uid.0).cloned();
                pod.ok_or_else(|| {
                    format!("the victim with the uid {uid} is not on node \"{name}\"")
                })
            });
            candidate.victims = pods.collect::<Result<_, _>>()?;
            candidate
                .victims
                .sort_by_key(|pod| std::cmp::Reverse(pod.priority));
            candidate.violations =
                field(victims, "NumPDBViolations").as_u64().unwrap_or(0) as usize;
            accepted.push(candidate);
        }
        Ok(accepted)
    }

    fn args(&self, cx: &CallContext<'_>, nodes: &NodeSet) -> Value {
        let names = nodes.iter().map(|node| cx.cluster.name(node));
        if self.file.node_cache_capable {
            return json!({ "Pod": cx.pod, "Nodes": null, "NodeNames": names.collect::<Value>() });
        }
        let nodes = names.filter_map(|name| cx.caches.nodes.get(&ObjectKey::new("", name)));
        let nodes: Value = nodes.map(|node| to_value(&*node)).collect();
        json!({ "Pod": cx.pod, "Nodes": { "metadata": {}, "items": nodes }, "NodeNames": null })
    }

    fn unless_ignorable<T>(&self, result: Result<T, String>) -> Result<Option<T>, String> {
        match result.map_err(|e| self.error_message(e)) {
            Err(e) if self.file.ignorable => {
                tracing::warn!("skipping ignorable {e}");
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn error_message(&self, error: String) -> String {
        format!("extender \"{}\": {error}", self.file.url_prefix)
    }
}

/// Looks up a field case-insensitively. Go decodes JSON that way, and extenders rely on it.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    let found = fields.find(|(own, _)| own.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Converts a cached object through text. `json!` would compile a second encoder for every type
/// within a pod and a node.
fn to_value(object: &impl serde::Serialize) -> Value {
    let text = serde_json::to_string(object).expect("API objects always serialize to JSON");
    serde_json::from_str(&text).expect("the object was decoded from JSON as deep as this")
}
