//! The request that replaces a spec.

use crate::fleet::{policy::Policy, spec::Json, work::Spec};
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize};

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
    pub(in crate::fleet) policies: [Policy; 2],
}

impl Effect {
    pub(in crate::fleet) fn of<W: Spec>(name: &str, before: &W, after: &W) -> Self {
        Self {
            needs_placement: placement(name, before) != placement(name, after),
            is_exclusive: [before, after].map(W::is_exclusive),
            policies: [before, after].map(W::policy),
        }
    }

    /// Returns whether it ends with the policy and the exclusivity that this version gives `after`.
    pub(in crate::fleet) fn leads_to(&self, after: &impl Spec) -> bool {
        self.policies[1] == after.policy() && self.is_exclusive[1] == after.is_exclusive()
    }
}

/// Returns the part of a description that decides where the work may run.
fn placement(name: &str, spec: &impl Spec) -> PodInfo {
    let pod = spec.describe(PodInfo::new(name));
    let mut pod = pod.with_priority(0).with_never_preempt(false);
    pod.preferred.clear();
    pod.company.clear();
    pod.images.clear();
    pod
}
