//! Why a pod runs where it does, or waits, as an object of the API.

use crate::{ClusterSnapshot, Profiles};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Client, core::Request};
use luthier_kube::ApiError;
use luthier_sched::{PodInfo, Remedy, Resolution, Scheduler, Verdict};
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc};

/// What speaks for and against each node for one pod, worked out when it is asked for. `Display` writes it for people.
///
/// A control plane that runs the scheduler serves it as `podexplanations.scheduling.luthier.dev`, under the pod's name. Extenders are not asked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PodExplanation {
    /// The pod's name and namespace.
    pub metadata: ObjectMeta,
    /// The pod's `schedulerName`.
    pub scheduler_name: String,
    /// The profile that judged: the pod's own if it is known, else the first.
    pub profile: String,
    /// Where the pod is. It is judged as if it were not there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The scheduling gates that hold it back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gates: Vec<String>,
    /// One line, such as `fits on 0 of 3 nodes`.
    pub summary: String,
    /// The best first.
    pub nodes: Vec<NodeVerdict>,
}

/// What speaks for or against one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeVerdict {
    /// The node's.
    pub name: String,
    /// `Success`, `Unschedulable`, or `UnschedulableAndUnresolvable` where preemption cannot help.
    pub code: String,
    /// Where the pod fits: weighted points by plugin.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scores: BTreeMap<String, i64>,
    /// The first plugin that refuses the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin: Option<String>,
    /// That plugin's reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
    /// By resource, what the node has too little of.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shortages: BTreeMap<String, Shortage>,
    /// Changes that together get the pod past that plugin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<String>,
    /// Pods of lower priority whose end would do so too, as `namespace/name`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<String>,
}

/// Thousandths of a core, bytes, or numbers of a device.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Shortage {
    /// By the pod.
    pub asked: i64,
    /// Left on the node.
    pub free: i64,
    /// What the node has for pods.
    pub allocatable: i64,
}

impl PodExplanation {
    /// The kind's names, schema and columns, as the JSON of a CustomResourceDefinition.
    pub const DEFINITION: &'static str = include_str!("explanation.json");

    /// Asks the scheduler of a cluster. `None`: there is no such pod, or the server does not explain.
    ///
    /// # Errors
    /// When the server does not answer, or does not allow it.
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

    /// What `profiles` make of a pod in a picture. `None`: there is no such pod.
    pub fn of(
        picture: &ClusterSnapshot,
        profiles: &Profiles,
        namespace: &str,
        name: &str,
    ) -> Option<Self> {
        let (pod, node) = picture.pod(namespace, name)?;
        let (mut scheduler, mut cluster) = (picture.dispatcher(profiles), picture.cluster().fork());
        if let Some(node) = node {
            cluster.remove_pod(&pod.uid, node);
        }
        let mut unbound = PodInfo::clone(pod);
        let node_name = unbound.node_name.take();
        let said = scheduler.explain(&Arc::new(unbound), &cluster);
        let verdict = |(node, verdict)| NodeVerdict::new(cluster.name(node), verdict);
        let mut nodes: Vec<_> = said.nodes.into_iter().map(verdict).collect();
        nodes.sort_by_cached_key(|node| (Reverse(node.total()), node.name.clone()));
        let fitting = nodes.iter().filter_map(NodeVerdict::total).count();
        Some(Self {
            metadata: ObjectMeta {
                name: Some(name.into()),
                namespace: Some(namespace.into()),
                ..ObjectMeta::default()
            },
            scheduler_name: picture.scheduler_name(&pod.uid).into(),
            profile: scheduler.profile_name(&pod.uid).into(),
            node_name: node_name.map(|name| name.to_string()),
            gates: pod.gates.iter().map(ToString::to_string).collect(),
            summary: match said.pod {
                Some((plugin, why)) => format!("fits nowhere. {plugin}: {why}"),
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

    /// The sum of the scores. `None`: the pod does not fit.
    pub fn total(&self) -> Option<i64> {
        self.plugin.is_none().then(|| self.scores.values().sum())
    }
}

/// A refusal's status code in kube-scheduler.
pub(crate) fn code(cure: Resolution) -> &'static str {
    match cure {
        Resolution::Preemption => "Unschedulable",
        _ => "UnschedulableAndUnresolvable",
    }
}

impl fmt::Display for PodExplanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = [&self.metadata.namespace, &self.metadata.name]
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
                "{who} is for the scheduler {scheduler_name}; this is what {profile} would say."
            )?;
        }
        if let Some(node) = &self.node_name {
            writeln!(f, "{who} is on {node}. Anew:")?;
        }
        if !self.gates.is_empty() {
            writeln!(
                f,
                "{who} is not to be placed before these gates are gone: {}",
                self.gates.join(", ")
            )?;
        }
        writeln!(f, "{who} {}.", self.summary)?;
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
            (!self.victims.is_empty()).then(|| format!("the end of {}", self.victims.join(", ")));
        match Vec::from_iter(change.into_iter().chain(end)) {
            ways if ways.is_empty() => Ok(()),
            ways => write!(f, "\n      would help: {}", ways.join("; or ")),
        }
    }
}
