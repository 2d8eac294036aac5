//! The PodGroup of Kubernetes 1.36, which `k8s-openapi` has only with the feature `v1_36`.

use k8s_openapi::{
    NamespaceResourceScope,
    apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta},
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A `scheduling.k8s.io/v1alpha2` PodGroup. Fields without an accessor are kept as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PodGroup {
    /// The object's metadata.
    pub metadata: ObjectMeta,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl PodGroup {
    /// Returns the number of pods that must be scheduled together, if the group is a gang.
    pub fn min_count(&self) -> Option<i64> {
        let gang = self.fields.get("spec")?.pointer("/schedulingPolicy/gang")?;
        Some(gang["minCount"].as_i64().unwrap_or(0))
    }

    /// Returns the status condition of this type.
    pub fn condition(&self, type_: &str) -> Option<Condition> {
        let all = self.fields.get("status")?["conditions"].as_array()?;
        Condition::deserialize(all.iter().find(|c| c["type"] == type_)?).ok()
    }
}

impl k8s_openapi::Resource for PodGroup {
    const API_VERSION: &'static str = "scheduling.k8s.io/v1alpha2";
    const GROUP: &'static str = "scheduling.k8s.io";
    const KIND: &'static str = "PodGroup";
    const VERSION: &'static str = "v1alpha2";
    const URL_PATH_SEGMENT: &'static str = "podgroups";
    type Scope = NamespaceResourceScope;
}

impl k8s_openapi::Metadata for PodGroup {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
