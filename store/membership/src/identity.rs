//! The content of a server's folder.

use crate::{Keys, Loss};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    #[serde(rename = "secrets")]
    pub(crate) keys: Keys,
    /// The servers that it joined, from which it can get its store again.
    pub(crate) seeds: Vec<String>,
    #[serde(default)]
    pub(crate) stage: Stage,
    /// The losses that the last successful start was told to accept.
    #[serde(default)]
    pub(crate) accepted: Vec<Loss>,
    /// Whether it is that of a [`SharedMember`](crate::SharedMember).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shares_store: bool,
}

impl Identity {
    pub(crate) fn new(keys: Keys, stage: Stage) -> Self {
        Self {
            keys,
            seeds: vec![],
            stage,
            accepted: vec![],
            shares_store: false,
        }
    }
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The first start of a new cluster has not ended, so there may be no store yet.
    Founding,
    Serving,
    /// An earlier release wrote the file, at some point before it created the store.
    #[default]
    Unknown,
}
