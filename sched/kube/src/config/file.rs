//! The serialized form of `kubescheduler.config.k8s.io/v1`.

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct File {
    pub(super) api_version: Option<String>,
    pub(super) kind: Option<String>,
    pub(super) parallelism: Option<i32>,
    pub(super) leader_election: Option<Value>,
    pub(super) client_connection: Option<Value>,
    pub(super) enable_profiling: Option<bool>,
    pub(super) enable_contention_profiling: Option<bool>,
    pub(super) percentage_of_nodes_to_score: Option<i32>,
    pub(super) pod_initial_backoff_seconds: Option<i64>,
    pub(super) pod_max_backoff_seconds: Option<i64>,
    pub(super) profiles: Vec<ProfileFile>,
    pub(super) extenders: Vec<ExtenderFile>,
    pub(super) delay_cache_until_active: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ProfileFile {
    pub(super) scheduler_name: Option<String>,
    pub(super) percentage_of_nodes_to_score: Option<i32>,
    pub(super) plugins: Plugins,
    pub(super) plugin_config: Vec<PluginConfig>,
}

impl ProfileFile {
    pub(super) fn name(&self) -> &str {
        self.scheduler_name
            .as_deref()
            .unwrap_or(crate::DEFAULT_SCHEDULER)
    }

    /// Returns a plugin's arguments, or null if it has none.
    pub(super) fn args(&self, plugin: &str) -> &Value {
        let own = self.plugin_config.iter().find(|c| c.name == plugin);
        own.map_or(&Value::Null, |c| &c.args)
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Plugins {
    pub(super) multi_point: PluginSet,
    pub(super) pre_enqueue: PluginSet,
    pub(super) queue_sort: PluginSet,
    pub(super) pre_filter: PluginSet,
    pub(super) filter: PluginSet,
    pub(super) post_filter: PluginSet,
    pub(super) pre_score: PluginSet,
    pub(super) score: PluginSet,
    pub(super) reserve: PluginSet,
    pub(super) permit: PluginSet,
    pub(super) pre_bind: PluginSet,
    pub(super) bind: PluginSet,
    pub(super) post_bind: PluginSet,
    pub(super) placement_generate: PluginSet,
    pub(super) placement_score: PluginSet,
}

impl Plugins {
    /// Returns the plugin set of every extension point, with the point's name.
    pub(super) fn points(&self) -> [(&'static str, &PluginSet); 15] {
        [
            ("multiPoint", &self.multi_point),
            ("preEnqueue", &self.pre_enqueue),
            ("queueSort", &self.queue_sort),
            ("preFilter", &self.pre_filter),
            ("filter", &self.filter),
            ("postFilter", &self.post_filter),
            ("preScore", &self.pre_score),
            ("score", &self.score),
            ("reserve", &self.reserve),
            ("permit", &self.permit),
            ("preBind", &self.pre_bind),
            ("bind", &self.bind),
            ("postBind", &self.post_bind),
            ("placementGenerate", &self.placement_generate),
            ("placementScore", &self.placement_score),
        ]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PluginSet {
    pub(super) enabled: Vec<PluginRef>,
    pub(super) disabled: Vec<PluginRef>,
}

impl PluginSet {
    /// Returns whether the set disables a default plugin.
    pub(super) fn disables(&self, name: &str) -> bool {
        let mut all = self.disabled.iter();
        all.any(|p| p.name == name || p.name == "*")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PluginRef {
    pub(super) name: String,
    pub(super) weight: Option<i32>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PluginConfig {
    pub(super) name: String,
    pub(super) args: Value,
}

/// The configuration of a scheduler extender.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ExtenderFile {
    pub(crate) url_prefix: String,
    pub(crate) filter_verb: String,
    pub(crate) preempt_verb: String,
    pub(crate) prioritize_verb: String,
    pub(crate) weight: i64,
    pub(crate) bind_verb: String,
    #[serde(rename = "enableHTTPS")]
    pub(crate) enable_https: bool,
    pub(crate) tls_config: Option<TlsFile>,
    pub(crate) http_timeout: Option<String>,
    pub(crate) node_cache_capable: bool,
    pub(crate) managed_resources: Vec<ManagedResource>,
    pub(crate) ignorable: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ManagedResource {
    pub(crate) name: String,
    pub(crate) ignored_by_scheduler: bool,
}

/// The TLS settings of an extender: its CA and the client certificate. The `*Data` fields are
/// base64-encoded PEM, and take precedence over the files.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TlsFile {
    pub(crate) insecure: bool,
    pub(crate) server_name: Option<String>,
    pub(crate) cert_file: Option<String>,
    pub(crate) key_file: Option<String>,
    pub(crate) ca_file: Option<String>,
    pub(crate) cert_data: Option<k8s_openapi::ByteString>,
    pub(crate) key_data: Option<k8s_openapi::ByteString>,
    pub(crate) ca_data: Option<k8s_openapi::ByteString>,
}

impl std::fmt::Debug for TlsFile {
    /// Omits all fields, to keep the private key out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsFile").finish_non_exhaustive()
    }
}

/// Defines the arguments of a plugin, with the optional fields `apiVersion` and `kind`.
macro_rules! args {
    ($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(rename_all = "camelCase", default)]
        pub(super) struct $name {
            api_version: Option<String>,
            kind: Option<String>,
            $(pub(super) $field: $kind,)*
        }
    };
}

args!(PreemptionArgs {
    min_candidate_nodes_percentage: Option<i64>,
    min_candidate_nodes_absolute: Option<i64>,
});
args!(PodAffinityArgs {
    hard_pod_affinity_weight: Option<i64>,
    ignore_preferred_terms_of_existing_pods: bool,
});
args!(NodeAffinityArgs {
    added_affinity: Option<NodeAffinity>,
});
args!(BalancedArgs {
    resources: Vec<ResourceWeight>,
});
args!(FitArgs {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Option<ScoringStrategy>,
});
args!(SpreadArgs {
    default_constraints: Vec<TopologySpreadConstraint>,
    defaulting_type: String,
});
args!(VolumeArgs {
    bind_timeout_seconds: Option<i64>,
    shape: Option<Vec<Point>>,
});
args!(DeviceArgs {
    filter_timeout: Option<String>,
    binding_timeout: Option<String>,
});

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ResourceWeight {
    pub(super) name: String,
    pub(super) weight: i64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ScoringStrategy {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) resources: Vec<ResourceWeight>,
    pub(super) requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Ratio {
    pub(super) shape: Vec<Point>,
}

#[derive(Copy, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Point {
    pub(super) utilization: i64,
    pub(super) score: i64,
}

/// Applies the defaults: an empty list means cpu and memory, and a missing weight means 1.
pub(super) fn weights(of: &[ResourceWeight]) -> Vec<ResourceWeight> {
    let one = |name: &str| ResourceWeight {
        name: name.into(),
        weight: 1,
    };
    if of.is_empty() {
        return vec![one("cpu"), one("memory")];
    }
    let with_default = |r: &ResourceWeight| match r.weight {
        0 => one(&r.name),
        _ => r.clone(),
    };
    of.iter().map(with_default).collect()
}
