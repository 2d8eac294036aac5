//! The few fields that the driver reads, of objects of any kind. The decoder skips all others.

use super::plan::Kind;
use serde::{Deserialize, de::IgnoredAny};

#[derive(Debug, Deserialize)]
pub(super) struct List<T = Object> {
    pub(super) metadata: Metadata,
    /// Go encodes an empty list of metadata as null.
    pub(super) items: Option<Vec<T>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Object {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    status: Status,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) resource_version: String,
    pub(super) generation: u64,
    /// Set once the object is being deleted.
    pub(super) deletion_grace_period_seconds: Option<u64>,
    #[serde(rename = "continue")]
    pub(super) continue_token: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) node_name: String,
    replicas: usize,
    restart_policy: Word,
    volumes: Vec<Volume>,
    taints: Vec<IgnoredAny>,
    #[serde(rename = "podCIDR")]
    pod_cidr: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    config_map: Option<VolumeSource>,
    secret: Option<VolumeSource>,
}

#[derive(Debug, Deserialize)]
struct VolumeSource {
    #[serde(alias = "secretName")]
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: Word,
    conditions: Vec<Condition>,
    observed_generation: u64,
    replicas: usize,
    updated_replicas: usize,
    ready_replicas: usize,
    desired_number_scheduled: usize,
    updated_number_scheduled: usize,
    number_ready: usize,
}

#[derive(Debug, Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: Word,
    status: Word,
}

/// A value of a field that is only compared. Unlike a `String`, it costs no allocation.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
enum Word {
    Complete,
    Never,
    Ready,
    Succeeded,
    True,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    conditions: EndpointConditions,
}

#[derive(Debug, Default, Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

impl Object {
    /// Returns whether a pod or a node is Ready.
    pub(super) fn is_ready(&self) -> bool {
        self.has_condition(Word::Ready)
    }

    /// Returns whether a node is Ready, and the controllers have prepared it for pods.
    pub(super) fn is_schedulable(&self) -> bool {
        self.is_ready() && self.spec.taints.is_empty() && !self.spec.pod_cidr.is_empty()
    }

    /// Returns whether a pod is one of a Job.
    pub(super) fn runs_once(&self) -> bool {
        self.spec.restart_policy == Word::Never
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.status.phase == Word::Succeeded
    }

    /// Returns the resource and the name of each ConfigMap and Secret that a pod mounts.
    pub(super) fn mounts(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let volumes = self.spec.volumes.iter();
        let sources = volumes.flat_map(|v| [("configmaps", &v.config_map), ("secrets", &v.secret)]);
        sources.filter_map(|(resource, source)| Some((resource, source.as_ref()?.name.as_str())))
    }

    /// Returns the number of ready endpoints in an EndpointSlice.
    pub(super) fn ready_endpoints(&self) -> usize {
        let endpoints = self.endpoints.iter().flatten();
        endpoints
            .filter(|endpoint| endpoint.conditions.ready != Some(false))
            .count()
    }

    /// Returns whether a workload's status shows that its current spec is fulfilled.
    pub(super) fn is_settled(&self, kind: Kind) -> bool {
        let status = &self.status;
        let is_current = status.observed_generation >= self.metadata.generation;
        match kind {
            Kind::Deployment | Kind::StatefulSet => {
                let counts = [
                    status.replicas,
                    status.updated_replicas,
                    status.ready_replicas,
                ];
                is_current && counts == [self.spec.replicas; 3]
            }
            Kind::DaemonSet => {
                let desired = status.desired_number_scheduled;
                let counts = [status.updated_number_scheduled, status.number_ready];
                is_current && desired > 0 && counts == [desired; 2]
            }
            Kind::Job => self.has_condition(Word::Complete),
        }
    }

    fn has_condition(&self, kind: Word) -> bool {
        let mut conditions = self.status.conditions.iter();
        conditions.any(|condition| condition.kind == kind && condition.status == Word::True)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn deployment_with_a_stale_status_or_old_pods_is_not_settled() {
        for (observed, replicas, updated, ready, is_settled) in [
            (2, 5, 5, 5, true),
            (1, 5, 5, 5, false),
            (2, 6, 5, 5, false),
            (2, 5, 4, 5, false),
            (2, 5, 5, 4, false),
        ] {
            let status = json!({ "observedGeneration": observed, "replicas": replicas,
                "updatedReplicas": updated, "readyReplicas": ready });
            let text = json!({ "metadata": { "generation": 2 }, "spec": { "replicas": 5 },
                "status": status });
            let object: Object = serde_json::from_str(&text.to_string()).unwrap();
            assert_eq!(object.is_settled(Kind::Deployment), is_settled, "{status}");
        }
    }
}
