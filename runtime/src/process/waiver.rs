//! The limits that the root of a user namespace accepts although it cannot enforce them.
//!
//! Most charts set limits, and few machines delegate every controller. So such a container runs,
//! and has a notice. See [`Capabilities::waived`](crate::Capabilities::waived).

use crate::{Feature, Resources};
use std::{collections::BTreeSet, path::Path};

/// The limits that a node is expected to enforce. Few have huge pages.
pub(super) const USUAL_LIMITS: [Feature; 3] =
    [Feature::MemoryLimit, Feature::CpuLimit, Feature::PidsLimit];

/// Returns the limits to waive, given those that the cgroups offer.
pub(super) fn waived(offered: &BTreeSet<Feature>) -> BTreeSet<Feature> {
    let all = USUAL_LIMITS.into_iter().chain([Feature::HugepageLimits]);
    let missing = all.filter(|limit| !offered.contains(limit));
    missing
        .chain(offered.is_empty().then_some(Feature::PodLimits))
        .collect()
}

/// Returns the sentence for the runtime's status, if a usual limit is waived.
pub(super) fn limitation(waived: &BTreeSet<Feature>) -> Option<String> {
    let names = names(&(waived & &BTreeSet::from(USUAL_LIMITS)))?;
    let start = if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        "Start"
    } else {
        "As cgroup v1 cannot be delegated, boot with systemd.unified_cgroup_hierarchy=1, start"
    };
    Some(format!(
        "limits are not enforced ({names}): no cgroup v2 with their controllers is delegated to \
         the node's user. {start} the node with `systemd-run --user --scope`, and set \
         `Delegate=cpu memory pids` for user@.service"
    ))
}

/// Returns the notice for a pod or container that asks for a waived limit.
pub(super) fn notice(waived: &BTreeSet<Feature>, asked: &Resources) -> Option<String> {
    let names = names(&(waived & &asked.features()))?;
    Some(format!(
        "limits are not enforced ({names}): this node runs without root, and their cgroup \
         controllers are not delegated to its user"
    ))
}

/// Returns `asked` without the settings whose controllers are missing.
pub(super) fn enforced(waived: &BTreeSet<Feature>, asked: &Resources) -> Resources {
    let mut kept = asked.clone();
    if waived.contains(&Feature::MemoryLimit) {
        kept.memory_limit = None;
    }
    if waived.contains(&Feature::CpuLimit) {
        kept.cpu_quota = None;
        kept.cpu_shares = None;
    }
    if waived.contains(&Feature::PidsLimit) {
        kept.pids_limit = None;
    }
    if waived.contains(&Feature::HugepageLimits) {
        kept.hugepage_limits.clear();
    }
    kept
}

fn names(limits: &BTreeSet<Feature>) -> Option<String> {
    let names = Vec::from_iter(limits.iter().map(Feature::to_string));
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_limits_of_missing_controllers_are_dropped_and_named() {
        // What systemd delegates before version 252
        let waived = waived(&[Feature::MemoryLimit, Feature::PidsLimit].into());
        let asked = Resources {
            memory_limit: Some(1 << 20),
            cpu_quota: Some(50_000),
            cpu_shares: Some(512),
            ..Resources::default()
        };

        let kept = enforced(&waived, &asked);
        assert_eq!(kept.features(), [Feature::MemoryLimit].into());
        assert_eq!(kept.cpu_shares, None);
        assert_eq!(notice(&waived, &kept), None);
        for text in [notice(&waived, &asked), limitation(&waived)] {
            let text = text.unwrap();
            assert!(text.starts_with("limits are not enforced (resources.limits.cpu): "));
        }
    }

    #[test]
    fn node_that_lacks_only_huge_pages_reports_no_limitation() {
        let waived = waived(&USUAL_LIMITS.into());
        assert_eq!(waived, [Feature::HugepageLimits].into());
        assert_eq!(limitation(&waived), None);
    }
}
