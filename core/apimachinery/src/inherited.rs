//! The label of CSI volumes and snapshots whose disks may be those of another cluster, from which
//! this one was copied or restored. A server sets it; the API and the nodes enforce it.

/// The label, whose value is a [`Hold`].
pub const LABEL: &str = "luthier.dev/inherited";

/// The operations that wait until the label is removed. A greater hold includes a lesser one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// The deletion of the data.
    Deletion,
    /// Also mounting, attaching, detaching and resizing.
    Everything,
}

impl Hold {
    /// Parses a value of the label. An unknown one holds everything.
    pub fn of(value: &str) -> Self {
        if value == Self::Deletion.value() {
            Self::Deletion
        } else {
            Self::Everything
        }
    }

    /// Returns the value of the label.
    pub fn value(self) -> &'static str {
        match self {
            Self::Deletion => "usable",
            Self::Everything => "true",
        }
    }
}

/// The names in one API of external-snapshotter.
#[derive(Copy, Clone, Debug)]
pub struct SnapshotApi {
    /// The API group.
    pub group: &'static str,
    /// The plural of the objects by which users request a snapshot.
    pub requests: &'static str,
    /// The plural of the objects with which a driver deletes a snapshot.
    pub contents: &'static str,
    /// The field of a request's status that names its content.
    pub content_field: &'static str,
    /// The field of a content's spec that refers to its request.
    pub request_field: &'static str,
}

/// The APIs for the snapshots of one volume, and of several.
pub const SNAPSHOT_APIS: [SnapshotApi; 2] = [
    SnapshotApi {
        group: "snapshot.storage.k8s.io",
        requests: "volumesnapshots",
        contents: "volumesnapshotcontents",
        content_field: "boundVolumeSnapshotContentName",
        request_field: "volumeSnapshotRef",
    },
    SnapshotApi {
        group: "groupsnapshot.storage.k8s.io",
        requests: "volumegroupsnapshots",
        contents: "volumegroupsnapshotcontents",
        content_field: "boundVolumeGroupSnapshotContentName",
        request_field: "volumeGroupSnapshotRef",
    },
];

/// Returns the reason for which the labelled object `name` of `plural` is held, with the remedy.
pub fn refusal(plural: &str, name: &str) -> String {
    format!(
        "{name} is from before this cluster was copied or restored, and the original may still use \
         its data. Once the original is gone for good, run `kubectl label {plural} {name} {LABEL}-`"
    )
}
