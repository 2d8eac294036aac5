//! The order in which pods are evicted, and the message that each gets.
//!
//! Source: `pkg/kubelet/eviction/helpers.go`.

use crate::{
    agent::capacity,
    settings::{
        machine::{format_bytes, procfs::Level},
        thresholds::{Signal, Threshold},
    },
    spec::{
        containers::{ContainerRole, pod_containers},
        quantity::whole,
    },
};
use k8s_openapi::{
    api::core::v1::{Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// A pod that may be evicted, with its usage of the starved resource.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) pod: Arc<Pod>,
    /// `None` if there are no stats for the pod.
    pub(super) usage: Option<u64>,
    pub(super) containers: BTreeMap<String, u64>,
}

impl Candidate {
    /// Returns a key that is smallest for the first pod to evict: pods without stats, then those
    /// above their request, each by lowest priority and then by largest excess. For PIDs, priority
    /// comes first.
    pub(super) fn rank(&self, signal: Signal) -> impl Ord + use<> {
        let request = capacity::requests(&self.pod).remove(signal.resource());
        let excess = self
            .usage
            .map(|usage| i128::from(usage) - request.unwrap_or(0));
        let within_request = excess.map(|excess| excess <= 0);
        let priority = self.pod.spec.as_ref().and_then(|spec| spec.priority);
        (
            within_request.filter(|_| signal != Signal::Pids),
            priority.unwrap_or(0),
            excess.map(Reverse),
        )
    }

    /// Returns the message for the pod's status and event.
    pub(super) fn message(&self, threshold: &Threshold, level: Level) -> String {
        let (signal, resource) = (threshold.signal, threshold.signal.resource());
        let format = |amount: u64| {
            if signal.is_in_bytes() {
                format_bytes(amount)
            } else {
                amount.to_string()
            }
        };
        let mut message = format!(
            "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
            format(threshold.amount.of(level.capacity)),
            format(level.available)
        );
        if !signal.is_in_bytes() {
            return message;
        }
        let request = |resources: Option<&ResourceRequirements>| {
            resources?.requests.as_ref()?.get(resource).cloned()
        };
        let mut blame = |kind: &str, name: &str, usage: u64, Quantity(request): Quantity| {
            message += &format!(
                "{kind} {name} was using {}, request is {request}, has larger consumption of \
                 {resource}. ",
                format(usage)
            );
        };
        let of_pod = request(self.pod.spec.as_ref().and_then(|s| s.resources.as_ref()));
        if let Some((usage, request)) = self.usage.zip(of_pod) {
            blame(
                "Pod",
                self.pod.metadata.name.as_deref().unwrap_or_default(),
                usage,
                request,
            );
        }
        for each in pod_containers(&self.pod) {
            let request = request(each.container.resources.as_ref());
            let request = request.unwrap_or_else(|| Quantity("0".to_owned()));
            if each.role != ContainerRole::Ephemeral
                && let Some(usage) = self.containers.get(each.name())
                && whole(&request).is_some_and(|request| *usage > request.unsigned_abs())
            {
                blame("Container", each.name(), *usage, request);
            }
        }
        message
    }
}
