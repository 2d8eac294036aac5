//! The serialized form of `kubescheduler.config.k8s.io/v1`.
//!
//! Source: `k8s.io/kube-scheduler/config/v1/types.go`.

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct File {
    pub(crate) api_version: Option<String>,
    pub(crate) kind: Option<String>,
    pub(crate) parallelism: Option<i32>,
    pub(crate) leader_election: Option<Value>,
    pub(crate) client_connection: Option<Value>,
    pub(crate) enable_profiling: Option<bool>,
    pub(crate) enable_contention_profiling: Option<bool>,
    pub(crate) percentage_of_nodes_to_score: Option<i32>,
    pub(crate) pod_initial_backoff_seconds: Option<i64>,
    pub(crate) pod_max_backoff_seconds: Option<i64>,
    pub(crate) profiles: Vec<ProfileFile>,
    pub(crate) extenders: Vec<ExtenderFile>,
    pub(crate) delay_cache_until_active: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ProfileFile {
    pub(crate) scheduler_name: Option<String>,
    pub(crate) percentage_of_nodes_to_score: Option<i32>,
    pub(crate) plugins: Plugins,
    pub(crate) plugin_config: Vec<PluginConfig>,
}

impl ProfileFile {
    pub(crate) fn name(&self) -> &str {
        self.scheduler_name
            .as_deref()
            .unwrap_or(crate::DEFAULT_SCHEDULER)
    }

    /// Returns a plugin's arguments, or null if it has none.
    pub(crate) fn args(&self, plugin: &str) -> &Value {
        let own = self.plugin_config.iter().find(|c| c.name == plugin);
        own.map_or(&Value::Null, |c| &c.args)
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Plugins {
    pub(crate) multi_point: PluginSet,
    pub(crate) pre_enqueue: PluginSet,
    pub(crate) queue_sort: PluginSet,
    pub(crate) pre_filter: PluginSet,
    pub(crate) filter: PluginSet,
    pub(crate) post_filter: PluginSet,
    pub(crate) pre_score: PluginSet,
    pub(crate) score: PluginSet,
    pub(crate) reserve: PluginSet,
    pub(crate) permit: PluginSet,
    pub(crate) pre_bind: PluginSet,
    pub(crate) bind: PluginSet,
    pub(crate) post_bind: PluginSet,
    pub(crate) placement_generate: PluginSet,
    pub(crate) placement_score: PluginSet,
}

impl Plugins {
    /// Returns the plugin set of every extension point, with the point's name.
    pub(crate) fn points(&self) -> [(&'static str, &PluginSet); 15] {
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
pub(crate) struct PluginSet {
    pub(crate) enabled: Vec<PluginRef>,
    pub(crate) disabled: Vec<PluginRef>,
}

impl PluginSet {
    /// Returns whether the set disables a default plugin.
    pub(crate) fn disables(&self, name: &str) -> bool {
        let mut all = self.disabled.iter();
        all.any(|p| p.name == name || p.name == "*")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct PluginRef {
    pub(crate) name: String,
    pub(crate) weight: Option<i32>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct PluginConfig {
    pub(crate) name: String,
    pub(crate) args: Value,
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
        pub(crate) struct $name {
            api_version: Option<String>,
            kind: Option<String>,
            $(pub(crate) $field: $kind,)*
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
pub(crate) struct ResourceWeight {
    pub(crate) name: String,
    pub(crate) weight: i64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ScoringStrategy {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) resources: Vec<ResourceWeight>,
    pub(crate) requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Ratio {
    pub(crate) shape: Vec<Point>,
}

#[derive(Copy, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Point {
    pub(crate) utilization: i64,
    pub(crate) score: i64,
}

/// Applies the defaults: an empty list means cpu and memory, and a missing weight means 1.
pub(crate) fn weights(of: &[ResourceWeight]) -> Vec<ResourceWeight> {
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
