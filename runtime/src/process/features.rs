//! Detects which features containers can have on this machine.

use crate::{Feature, MappedIds, confine::SeccompFilter, os};
use luthier_env::{Right, Rights};
use std::collections::BTreeSet;

/// Returns the features of `host:` programs, given the `limits` that cgroups offer, whether they
/// get mount namespaces, and their rights if they start as root.
pub(super) fn of_host_programs(
    limits: &BTreeSet<Feature>,
    mounts: bool,
    as_root: Option<Rights>,
) -> BTreeSet<Feature> {
    let can_set_groups = MappedIds::read().is_none_or(|ids| ids.can_set_groups());
    let has_any = as_root.is_some_and(|rights| rights.capabilities() != 0);
    let can_switch_user = as_root.is_some_and(|rights| rights.has(Right::OtherUsers));
    let own = [
        (Feature::PodLimits, !limits.is_empty()),
        (Feature::ReadOnlyMounts, mounts),
        (
            Feature::RecursiveReadOnly,
            mounts && os::has_mount_setattr(),
        ),
        (Feature::AddCapabilities, has_any),
        (Feature::DropCapabilities, true),
        (Feature::NoNewPrivileges, true),
        (Feature::Privileged, as_root.is_some()),
        (Feature::Seccomp, SeccompFilter::is_supported()),
        (Feature::UnmaskedProc, true),
        (Feature::StrictGroups, can_switch_user && can_set_groups),
    ];
    let own = own.into_iter().filter(|(_, has)| *has);
    own.map(|(feature, _)| feature)
        .chain(limits.iter().copied())
        .collect()
}

/// Returns the features of containers from other backends. This runtime provides limits and the
/// pod's namespaces; every backend must declare any other feature.
pub(super) fn of_images(
    limits: &BTreeSet<Feature>,
    declared: &[Option<BTreeSet<Feature>>],
) -> BTreeSet<Feature> {
    let all = Feature::ALL.iter().copied();
    all.filter(|feature| match feature {
        Feature::MemoryLimit
        | Feature::CpuLimit
        | Feature::PidsLimit
        | Feature::HugepageLimits
        | Feature::Swap => limits.contains(feature),
        Feature::PodLimits => !limits.is_empty(),
        _ => declared.iter().all(|of_backend| match of_backend {
            Some(features) => features.contains(feature),
            None => feature.is_assumed(),
        }),
    })
    .collect()
}
