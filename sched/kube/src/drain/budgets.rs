//! The decisions of the eviction API while pods go down and their replacements become ready.
//!
//! Source: `pkg/registry/core/pod/storage/eviction.go`.

use crate::affinity::selector;
use k8s_openapi::api::{core::v1::Pod, policy::v1::PodDisruptionBudget};
use kube::ResourceExt;
use luthier_sched::{PodInfo, PodSelector, PodUid};
use std::collections::BTreeSet;

pub(super) struct Budgets<'a>(Vec<Budget<'a>>);

struct Budget<'a> {
    object: &'a PodDisruptionBudget,
    selector: PodSelector,
    /// The pods that the status counts as healthy, and that now have no ready replacement.
    down: BTreeSet<PodUid>,
}

/// A rejected eviction.
pub(super) struct Refusal {
    pub(super) budget: String,
    pub(super) reason: String,
}

impl<'a> Budgets<'a> {
    pub(super) fn new(objects: &'a [PodDisruptionBudget]) -> Self {
        let budgets = objects.iter().map(|object| Budget {
            object,
            selector: selector(object.spec.as_ref().and_then(|s| s.selector.as_ref())),
            down: BTreeSet::new(),
        });
        Self(budgets.collect())
    }

    /// Decides whether a pod that is neither finished nor terminating may be evicted now.
    pub(super) fn admit(&self, pod: &Pod, info: &PodInfo) -> Result<(), Refusal> {
        if phase(pod) == "Pending" {
            return Ok(());
        }
        let matching = Vec::from_iter(self.0.iter().filter(|budget| budget.selects(info)));
        let budget = Vec::from_iter(matching.iter().map(|b| b.object.name_any())).join(", ");
        let reason = match matching[..] {
            [] => None,
            [only] => only.objection(is_ready(pod)),
            _ => Some(format!("it has more than one disruption budget: {budget}")),
        };
        reason.map_or(Ok(()), |reason| Err(Refusal { budget, reason }))
    }

    /// Records that a pod is gone, or that its replacement runs.
    pub(super) fn set_down(&mut self, pod: &Pod, info: &PodInfo, is_down: bool) {
        let counts = is_ready(pod) && pod.metadata.deletion_timestamp.is_none();
        for budget in self.0.iter_mut().filter(|b| counts && b.selects(info)) {
            if is_down {
                budget.down.insert(info.uid.clone());
            } else {
                budget.down.remove(&info.uid);
            }
        }
    }
}

impl Budget<'_> {
    /// Unlike in preemption, an empty selector selects every pod of the namespace.
    fn selects(&self, pod: &PodInfo) -> bool {
        self.object.metadata.namespace.as_deref() == Some(&*pod.namespace)
            && self.selector.matches(&pod.labels)
    }

    fn objection(&self, is_ready: bool) -> Option<String> {
        let name = self.object.name_any();
        let spec = self.object.spec.as_ref();
        let status = self.object.status.clone().unwrap_or_default();
        let down = self.down.len() as i32;
        let healthy = status.current_healthy.unwrap_or(0) - down;
        let desired = status.desired_healthy.unwrap_or(0);
        let policy = spec.and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref());
        if !is_ready && (policy == Some("AlwaysAllow") || healthy >= desired && desired > 0) {
            return None;
        }
        if status.observed_generation < self.object.metadata.generation {
            return Some(format!("the disruption budget {name} is not processed yet"));
        }
        (status.disruptions_allowed.unwrap_or(0) <= down).then(|| {
            format!(
                "the disruption budget {name} allows no disruption \
                 ({healthy} healthy, {desired} required)"
            )
        })
    }
}

pub(super) fn phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.unwrap_or_default()
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|s| &s.conditions).flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}
