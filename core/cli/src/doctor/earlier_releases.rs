//! The reading of a Node that an earlier release runs, as it does between an upgrade of the binary
//! and the restart. Only here does the doctor classify a message by its words.

use luthier_runtime::LimitationCause;

/// The reason that those releases give to the condition `RuntimeLimited`, whatever its causes.
pub(super) const LIMITED_REASON: &str = "MachineRefuses";

/// The words by which they report each limitation. The first row that fits applies.
const LIMITATIONS: [(&str, LimitationCause); 7] = [
    (
        "limits are not enforced",
        LimitationCause::NoCgroupDelegation,
    ),
    ("no cgroups", LimitationCause::NoCgroups),
    ("its cgroup controller", LimitationCause::NoCgroupController),
    ("subordinate IDs", LimitationCause::NoSubordinateIds),
    ("needs Linux", LimitationCause::OldKernel),
    ("only host programs", LimitationCause::NoPrivileges),
    ("are not allowed here", LimitationCause::NoPrivileges),
];

pub(super) fn limitation_cause(sentence: &str) -> LimitationCause {
    let known = LIMITATIONS
        .iter()
        .find(|(words, _)| sentence.contains(words));
    known.map_or(LimitationCause::Other, |(_, cause)| *cause)
}
