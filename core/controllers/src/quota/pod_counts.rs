//! The usage of a quota's pods, which is kept until one of them changes.

use super::usage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuotaSpec;
use luthier_apimachinery::quantity::Quantity as Amount;
use luthier_kube::{ParsedQuantity, TrimmedPod};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Debug)]
pub(super) struct PodCount {
    spec: ResourceQuotaSpec,
    /// The usage of each limited resource that pods use.
    pub(super) used: BTreeMap<String, Amount>,
    /// The time at which a terminating pod stops counting, which causes no event.
    pub(super) expires_at: Option<Timestamp>,
}

impl PodCount {
    /// Counts those of a namespace's `pods` that are in the quota's scopes.
    pub(super) fn new(
        spec: &ResourceQuotaSpec,
        mut pods: Vec<Arc<TrimmedPod>>,
        at: Timestamp,
    ) -> Self {
        pods.retain(|pod| usage::matches_scopes(spec, pod));
        let stored = usage::number(pods.len());
        pods.retain(|pod| usage::is_charged(pod, at));

        let mut used = BTreeMap::new();
        for name in usage::limited(spec).filter(|name| usage::is_pod_resource(name)) {
            let total: ParsedQuantity = if name == "count/pods" {
                stored
            } else {
                pods.iter().filter_map(|pod| usage::of_pod(pod, name)).sum()
            };
            let terms = pods.iter().flat_map(|pod| usage::terms(pod, name));
            used.insert(name.to_owned(), usage::in_format_of(terms, total));
        }

        Self {
            spec: spec.clone(),
            used,
            expires_at: pods
                .iter()
                .filter_map(|pod| usage::charged_until(pod))
                .min(),
        }
    }

    /// Returns whether the count still holds, provided that no pod has changed.
    pub(super) fn is_valid(&self, spec: &ResourceQuotaSpec, at: Timestamp) -> bool {
        self.spec == *spec && self.expires_at.is_none_or(|end| at < end)
    }
}
