//! The quality-of-service class of a pod.
//!
//! Source: `ComputePodQOS` in `pkg/apis/core/v1/helper/qos/qos.go`.

use super::{Requirements, View};

/// A value of `status.qosClass`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// No request or limit of CPU or memory.
    BestEffort,
    /// Neither of the other classes.
    Burstable,
    /// Limits of CPU and memory throughout, equal to the requests.
    Guaranteed,
}

impl QosClass {
    /// Returns the name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::BestEffort => "BestEffort",
            Self::Burstable => "Burstable",
            Self::Guaranteed => "Guaranteed",
        }
    }

    /// Returns the class that has this name in the API.
    pub fn named(name: &str) -> Option<Self> {
        [Self::BestEffort, Self::Burstable, Self::Guaranteed]
            .into_iter()
            .find(|class| class.name() == name)
    }
}

/// Computes the class from a pod's spec. Pod-level resources take the place of the containers',
/// even if they are empty.
pub fn qos_class<'a, V: View<'a>>(pod: &V) -> QosClass {
    let cpu = class_for(pod, "cpu");
    let memory = class_for(pod, "memory");
    if cpu == memory {
        cpu
    } else {
        QosClass::Burstable
    }
}

/// Returns the class that the pod would have if only `resource` counted.
fn class_for<'a, V: View<'a>>(pod: &V, resource: &str) -> QosClass {
    let amount_in = |list| {
        let (_, amount) = pod.amounts(list).find(|(name, _)| *name == resource)?;
        Some(amount.nano().max(0))
    };

    let mut requests = 0_i128;
    let mut limits = 0_i128;
    let mut is_limited = true;
    let mut count = |declared: Requirements<V::List>| {
        let limit = amount_in(declared.limits).unwrap_or(0);
        // The API server has set this default, except in a pod that never passed it.
        let request = amount_in(declared.requests).unwrap_or(limit);
        requests = requests.saturating_add(request);
        limits = limits.saturating_add(limit);
        is_limited &= limit > 0;
    };
    match pod.pod_level() {
        Some(declared) => count(declared),
        None => pod
            .containers()
            .for_each(|container| count(container.declared)),
    }

    if requests == 0 && limits == 0 {
        QosClass::BestEffort
    } else if is_limited && requests == limits {
        QosClass::Guaranteed
    } else {
        QosClass::Burstable
    }
}
