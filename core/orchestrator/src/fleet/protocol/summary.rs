//! The figures of a status page.

use crate::fleet::{
    spec::Json,
    work::{Phase, Work},
};
use serde::{Deserialize, Serialize};

/// The works of one summary, and the agents of one request for their usage.
pub(in crate::fleet) const MAX_SUMMARY_ITEMS: usize = 100;

/// The counts of the caller's work, with one page of it.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Summary<W = Json> {
    /// The number of works in each phase, in the order of [`Phase::ALL`].
    pub counts: [usize; Phase::ALL.len()],
    /// At most 100 works of the selected phase, sorted by name.
    pub works: Vec<Work<W>>,
    /// The name after which the next page begins, if there is one.
    pub next: Option<String>,
}

/// The requests of the work that takes room on one agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// The number of works.
    pub works: i64,
    /// Thousandths of a core.
    pub cpu: i64,
    /// Bytes.
    pub memory: i64,
}
