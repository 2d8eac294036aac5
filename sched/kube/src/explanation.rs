//! The PodExplanation API object, which reports why a pod does or does not fit each node.

use crate::{ClusterSnapshot, Profiles};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Client, core::Request};
use luthier_kube::ApiError;
use luthier_macros::compiled_once;
use luthier_sched::{PodInfo, Remedy, Resolution, Scheduler, Verdict};
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc};

/// The filter and score results of one pod on every node, computed on request. `Display` formats it
/// for humans.
///
/// A control plane that runs the scheduler serves it as `podexplanations.scheduling.luthier.dev`,
/// under the pod's name. Extenders are not called.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PodExplanation {
    /// The pod's name and namespace.
    pub metadata: ObjectMeta,
    /// The pod's `schedulerName`.
    pub scheduler_name: String,
    /// The profile that was used: the pod's own if it exists, otherwise the first.
    pub profile: String,
    /// The node that the pod is bound to. The pod is evaluated as if it were unbound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The scheduling gates that block the pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gates: Vec<String>,
    /// A one-line summary, such as `fits on 0 of 3 nodes`.
    pub summary: String,
    /// The result for each node, highest score first.
    pub nodes: Vec<NodeVerdict>,
}

/// The filter and score results of a pod on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeVerdict {
    /// The name of the node.
    pub name: String,
    /// The status code: `Success`, `Unschedulable`, or `UnschedulableAndUnresolvable` if preemption
    /// cannot help.
    pub code: String,
    /// The weighted score of each plugin, if the pod fits.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scores: BTreeMap<String, i64>,
    /// The first filter plugin that rejected the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin: Option<String>,
    /// The reasons that the plugin reported.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
    /// The insufficient resources, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shortages: BTreeMap<String, Shortage>,
    /// Changes that together would let the pod pass that plugin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<String>,
    /// Lower-priority pods whose preemption would also let it pass, as `namespace/name`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<String>,
}

/// The amounts of an insufficient resource, in millicores, bytes or devices.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Shortage {
    /// The amount that the pod requests.
    #[doc(alias = "requested")]
    pub asked: i64,
    /// The amount that is still free on the node.
    pub free: i64,
    /// The node's allocatable amount.
    pub allocatable: i64,
}

impl PodExplanation {
    /// The kind's names, schema and columns, as the JSON of a CustomResourceDefinition.
    pub const DEFINITION: &'static str = include_str!("explanation.json");

    /// Fetches a pod's explanation from the API server. Returns `None` if the pod does not exist or
    /// the server does not serve explanations.
    ///
    /// # Errors
    /// If the request fails or is forbidden.
    #[compiled_once(Self)]
    pub async fn get(
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Self>, kube::Error> {
        let path =
            format!("/apis/scheduling.luthier.dev/v1alpha1/namespaces/{namespace}/podexplanations");
        let request = Request::new(path).get(name, &Default::default());
        match client
            .request(request.map_err(kube::Error::BuildRequest)?)
            .await
        {
            Err(e) if e.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Computes a pod's explanation locally with `profiles`. Returns `None` if the pod does not
    /// exist.
    pub fn of(
        snapshot: &ClusterSnapshot,
        profiles: &Profiles,
        namespace: &str,
        name: &str,
    ) -> Option<Self> {
        let (pod, node) = snapshot.pod(namespace, name)?;
        let mut scheduler = snapshot.dispatcher(profiles);
        let mut cluster = snapshot.cluster().fork();
        if let Some(node) = node {
            cluster.remove_pod(&pod.uid, node);
        }
        let mut unbound = PodInfo::clone(pod);
        let node_name = unbound.node_name.take();
        let explanation = scheduler.explain(&Arc::new(unbound), &cluster);
        let verdict = |(node, verdict)| NodeVerdict::new(cluster.name(node), verdict);
        let mut nodes: Vec<_> = explanation.nodes.into_iter().map(verdict).collect();
        nodes.sort_by_cached_key(|node| (Reverse(node.total()), node.name.clone()));
        let fitting = nodes.iter().filter_map(NodeVerdict::total).count();
        Some(Self {
            metadata: ObjectMeta {
                name: Some(name.into()),
                namespace: Some(namespace.into()),
                ..ObjectMeta::default()
            },
            scheduler_name: snapshot.scheduler_name(&pod.uid).into(),
            profile: scheduler.profile_name(&pod.uid).into(),
            node_name: node_name.map(|name| name.to_string()),
            gates: pod.gates.iter().map(ToString::to_string).collect(),
            summary: match explanation.pod {
                Some((plugin, message)) => format!("fits nowhere. {plugin}: {message}"),
                None => format!("fits on {fitting} of {} nodes", nodes.len()),
            },
            nodes,
        })
    }
}

impl NodeVerdict {
    fn new(name: &str, verdict: Verdict) -> Self {
        let mut new = Self {
            name: name.into(),
            code: "Success".into(),
            ..Self::default()
        };
        match verdict {
            Verdict::Fits(points) => {
                new.scores = points
                    .into_iter()
                    .map(|(plugin, p)| (plugin.into(), p))
                    .collect();
            }
            Verdict::Refused {
                plugin,
                reasons,
                cure,
                remedies,
            } => {
                new.code = code(cure).into();
                new.plugin = Some(plugin.into());
                new.reasons = reasons.into_iter().map(Into::into).collect();
                remedies.into_iter().for_each(|remedy| new.add(remedy));
            }
            _ => {}
        }
        new
    }

    fn add(&mut self, remedy: Remedy) {
        if let Remedy::End(pods) = remedy {
            return self
                .victims
                .extend(pods.iter().map(|p| format!("{}/{}", p.namespace, p.name)));
        }
        self.remedies.push(remedy.to_string());
        if let Remedy::Room {
            resource,
            asked,
            free,
            capacity: allocatable,
        } = remedy
        {
            self.shortages.insert(
                resource.to_string(),
                Shortage {
                    asked,
                    free,
                    allocatable,
                },
            );
        }
    }

    /// Returns the sum of the scores, or `None` if the pod does not fit.
    pub fn total(&self) -> Option<i64> {
        self.plugin.is_none().then(|| self.scores.values().sum())
    }
}

/// Returns kube-scheduler's status code for a rejection.
pub(crate) fn code(cure: Resolution) -> &'static str {
    match cure {
        Resolution::Preemption => "Unschedulable",
        _ => "UnschedulableAndUnresolvable",
    }
}

impl fmt::Display for PodExplanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pod = [&self.metadata.namespace, &self.metadata.name]
            .map(|part| part.as_deref().unwrap_or_default())
            .join("/");
        let Self {
            scheduler_name,
            profile,
            ..
        } = self;
        if scheduler_name != profile {
            writeln!(
                f,
                "{pod} uses the scheduler {scheduler_name}; evaluated with the profile {profile}."
            )?;
        }
        if let Some(node) = &self.node_name {
            writeln!(f, "{pod} is bound to {node}. If it were scheduled again:")?;
        }
        if !self.gates.is_empty() {
            writeln!(
                f,
                "{pod} is blocked by scheduling gates: {}",
                self.gates.join(", ")
            )?;
        }
        writeln!(f, "{pod} {}.", self.summary)?;
        self.nodes
            .iter()
            .try_for_each(|node| writeln!(f, "  {node}"))
    }
}

impl fmt::Display for NodeVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(plugin) = &self.plugin else {
            let given = self.scores.iter().filter(|(_, p)| **p != 0);
            let each: Vec<_> = given.map(|(plugin, p)| format!("{plugin} {p}")).collect();
            return write!(
                f,
                "{}  yes, {} points: {}",
                self.name,
                self.total().unwrap_or(0),
                each.join(", ")
            );
        };
        write!(
            f,
            "{}  no: {} ({plugin})",
            self.name,
            self.reasons.join(", ")
        )?;
        let change = (!self.remedies.is_empty()).then(|| self.remedies.join(" and "));
        let end =
            (!self.victims.is_empty()).then(|| format!("preempting {}", self.victims.join(", ")));
        match Vec::from_iter(change.into_iter().chain(end)) {
            ways if ways.is_empty() => Ok(()),
            ways => write!(f, "\n      would help: {}", ways.join("; or ")),
        }
    }
}
