//! The request that replaces a spec.

use crate::fleet::{
    policy::{Policy, PolicyError},
    spec::Json,
    work::Spec,
};
use luthier_sched::{LabelMap, PodInfo};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A client's request to replace a spec.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::fleet) struct Update {
    pub(in crate::fleet) uid: u64,
    pub(in crate::fleet) revision: u64,
    /// A random number, by which a repeated request is told from a rival's.
    pub(in crate::fleet) nonce: u64,
    pub(in crate::fleet) spec: Json,
    /// The client's version of the type may know fields that the server's does not.
    pub(in crate::fleet) effect: Effect,
}

/// The meaning of an update to one version of the spec's type.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::fleet) struct Effect {
    pub(in crate::fleet) needs_placement: bool,
    pub(in crate::fleet) is_exclusive: [bool; 2],
    /// They lack the fixed settings, which a server of an earlier release would store.
    pub(in crate::fleet) policies: [Policy; 2],
    /// The new length of the lease, if that changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::fleet) lease: Option<Duration>,
}

impl Effect {
    pub(in crate::fleet) fn of<W: Spec>(
        name: &str,
        before: &W,
        after: &W,
    ) -> Result<Self, PolicyError> {
        let [old, new] = [before, after].map(W::policy);
        old.check_change(&new)?;
        Ok(Self {
            needs_placement: placement(name, before) != placement(name, after),
            is_exclusive: [before, after].map(W::is_exclusive),
            lease: new.lease.filter(|_| new.lease != old.lease),
            policies: [old, new].map(Policy::without_fixed_settings),
        })
    }

    /// Returns whether it ends with the policy and the exclusivity that this version gives `after`.
    pub(in crate::fleet) fn leads_to(&self, after: &impl Spec) -> bool {
        let policy = after.policy();
        (self.lease.is_none() || self.lease == policy.lease)
            && self.policies[1] == policy.without_fixed_settings()
            && self.is_exclusive[1] == after.is_exclusive()
    }
}

/// Returns the part of a description that decides where the work may run. As in Kubernetes, the
/// labels only count when a work is placed.
pub(in crate::fleet) fn placement(name: &str, spec: &impl Spec) -> PodInfo {
    let pod = spec.describe(PodInfo::new(name));
    let mut pod = pod.with_priority(0).with_never_preempt(false);
    pod.preferred.clear();
    pod.company.clear();
    pod.images.clear();
    pod.labels = LabelMap::default();
    pod.annotations = LabelMap::default();
    pod
}
