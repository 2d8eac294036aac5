//! The label of CSI volumes and snapshots whose disks may be those of another cluster, from which
//! this one was copied or restored. A server sets it; the API and the nodes enforce it.

/// The label. Its value has no meaning.
pub const LABEL: &str = "luthier.dev/inherited";

/// The groups and plurals of the snapshots that a driver deletes together with their objects.
pub const SNAPSHOT_RESOURCES: [(&str, &str); 2] = [
    ("snapshot.storage.k8s.io", "volumesnapshotcontents"),
    (
        "groupsnapshot.storage.k8s.io",
        "volumegroupsnapshotcontents",
    ),
];

/// Returns the reason for which the labelled object `name` of `plural` is not used, with the remedy.
pub fn refusal(plural: &str, name: &str) -> String {
    format!(
        "{name} came with a copy or a backup of this cluster, whose original may still use its \
         data. Once the original is gone for good, run `kubectl label {plural} {name} {LABEL}-`"
    )
}
