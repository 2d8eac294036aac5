//! The check of a task against its PersistentVolume, before a node removes anything.
//!
//! A task only points a node to a volume. It may be forged, outdated, or part of a Node that was
//! restored from a backup, so the volume decides.

use super::{
    task::Work,
    volume::{is_due, location},
};
use crate::{error::Result, writer::Writer};
use k8s_openapi::api::core::v1::PersistentVolume;
use std::fmt;

/// The reason why a node does not perform a task.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    InvalidName,
    UnknownVolume,
    OtherPath,
    NotDue,
    VolumeExists,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InvalidName => "the task does not have the name of a PersistentVolume",
            Self::UnknownVolume => {
                "the node can read no PersistentVolume of its own with this name; if there is one, \
                 upgrade the servers or allow the node to get persistentvolumes"
            }
            Self::OtherPath => "the PersistentVolume has another path",
            Self::NotDue => "the PersistentVolume is not Released with the reclaim policy Delete",
            Self::VolumeExists => "the directory belongs to a PersistentVolume",
        })
    }
}

/// Returns why `node` must not do `work` for the volume `name`, as the API server has it now.
pub(super) async fn refusal(
    writer: &Writer,
    node: &str,
    name: &str,
    work: &Work,
) -> Result<Option<Refusal>> {
    // A directory is named `<volume>_<namespace>_<claim>`, so it would also pass for one of the
    // absent volume `<volume>_<namespace>`.
    if name.contains('_') {
        return Ok(Some(Refusal::InvalidName));
    }
    // Creating loses nothing, and the provisioner discards a directory that gets no volume.
    if matches!(work, Work::Create(_)) {
        return Ok(None);
    }

    let volume = match writer.get::<PersistentVolume>(None, name).await {
        // The Node authorizer does not reveal whether a volume is absent or another node's.
        Err(error) if error.has_code(403) => None,
        result => result?,
    };
    Ok(judge(node, work, volume.as_ref()))
}

fn judge(node: &str, work: &Work, volume: Option<&PersistentVolume>) -> Option<Refusal> {
    let own_path = volume
        .and_then(location)
        .and_then(|(owner, path)| (owner == node).then_some(path));
    match (work, own_path) {
        (Work::Create(_), _) | (Work::Discard(_), None) => None,
        (Work::Discard(_), Some(_)) => Some(Refusal::VolumeExists),
        // A store that was lost or restored lacks volumes whose data is still wanted.
        (Work::Delete(_), None) => Some(Refusal::UnknownVolume),
        (Work::Delete(given), Some(path)) if given != path => Some(Refusal::OtherPath),
        (Work::Delete(_), Some(_)) => (!volume.is_some_and(is_due)).then_some(Refusal::NotDue),
    }
}
