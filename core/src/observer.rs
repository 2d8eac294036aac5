//! The report of a finished reconcile.

use std::{fmt::Debug, sync::Arc, time::Duration};

/// The outcome of one reconcile.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReconcileOutcome {
    /// The reconcile succeeded.
    Done,
    /// The reconcile returned this error, formatted with its sources.
    Error(String),
    /// The reconcile panicked with this message.
    Panic(String),
    /// The reconcile exceeded [`Options::limit`](crate::Options::limit) and was dropped.
    #[doc(alias = "Timeout")]
    TimeLimit,
}

/// A finished reconcile, as passed to an [`Observer`].
#[derive(Debug)]
#[non_exhaustive]
pub struct ReconcileEvent<'a> {
    /// The name of the loop.
    pub name: &'static str,
    /// The reconciled key.
    pub key: &'a dyn Debug,
    /// The outcome of the reconcile.
    pub outcome: &'a ReconcileOutcome,
    /// The duration of the reconcile.
    pub took: Duration,
}

/// A callback that is invoked after every reconcile.
pub type Observer = Arc<dyn Fn(&ReconcileEvent<'_>) + Send + Sync>;
