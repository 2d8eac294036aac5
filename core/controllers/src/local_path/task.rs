//! Directory operations that the provisioner requests from a node, stored in annotations of the
//! Node.

use crate::{error::Result, writer::Writer};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

/// The prefix of a task's annotation, followed by the volume's name. The annotation exists only
/// while the task is in progress.
const PREFIX: &str = "local-path.luthier.dev/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Work {
    /// Creates the directory of this name.
    Create(String),
    /// Removes the directory of this name if it is empty: its volume was never created.
    Discard(String),
    /// Removes the directory at this path with its contents.
    Delete(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Outcome {
    /// The work succeeded. Holds the directory's path.
    Done(String),
    /// The work failed, and the node retries it. Holds the cause.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    /// The requested operation, written by the provisioner.
    pub(super) work: Work,
    /// The result, written by the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) outcome: Option<Outcome>,
}

impl Task {
    pub(super) fn new(work: Work) -> Self {
        let outcome = None;
        Self { work, outcome }
    }

    /// Returns a node's task for a volume. A malformed annotation counts as absent.
    pub(super) fn of(node: &Node, volume: &str) -> Option<Self> {
        let text = node.annotations().get(&format!("{PREFIX}{volume}"))?;
        serde_json::from_str(text).ok()
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Done(_)))
    }
}

/// Returns the volumes for which a node has a task.
pub(super) fn volumes(node: &Node) -> Vec<String> {
    let names = node.annotations().keys();
    let names = names.filter_map(|key| key.strip_prefix(PREFIX));
    names.map(ToOwned::to_owned).collect()
}

/// Sets or removes a task, unless it has changed since `node` was read. In that case the other
/// change enqueues the volume again.
pub(super) async fn replace(
    writer: &Writer,
    node: &Node,
    volume: &str,
    new: Option<Task>,
) -> Result<()> {
    let old = Task::of(node, volume);
    if old == new {
        return Ok(());
    }
    let text =
        new.map(|task| serde_json::to_string(&task).expect("a task always serializes to JSON"));
    let written = writer.update(node, "a volume's task on the node has changed", |node| {
        let unchanged = Task::of(node, volume) == old;
        let key = format!("{PREFIX}{volume}");
        match &text {
            Some(text) => node.annotations_mut().insert(key, text.clone()),
            None => node.annotations_mut().remove(&key),
        };
        unchanged
    });
    match written.await {
        Err(error) if error.is_obsolete() => Ok(()),
        result => result.map(drop),
    }
}
