//! Directory work that the master asks of a node, stored in an annotation of the Node.

use crate::{error::Result, writer::Writer};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

/// Followed by the volume's name. An annotation exists only while its work is in progress.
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
    /// Holds the directory's path.
    Done(String),
    /// Holds the cause. The node keeps trying.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    /// Written by the master.
    pub(super) work: Work,
    /// Written by the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) outcome: Option<Outcome>,
}

impl Task {
    pub(super) fn new(work: Work) -> Self {
        let outcome = None;
        Self { work, outcome }
    }

    /// Returns a node's task for a volume. An annotation that is not one counts as absent.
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

/// Sets or removes a task, unless it is no longer the one in `node`. In that case the change that
/// came first queues the volume again.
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
    let text = new.map(|task| serde_json::to_string(&task).expect("a task has only strings"));
    let written = writer.amend(node, |node| {
        let unchanged = Task::of(node, volume) == old;
        let key = format!("{PREFIX}{volume}");
        match &text {
            Some(text) => node.annotations_mut().insert(key, text.clone()),
            None => node.annotations_mut().remove(&key),
        };
        unchanged
    });
    match written.await {
        Err(error) if error.is_gone() => Ok(()),
        result => result.map(drop),
    }
}
