//! The [`Key`] of a cached or reconciled object.

use std::{fmt::Debug, hash::Hash};

/// The identifier of a unit of work in a control loop. Implemented for all suitable types.
pub trait Key: Ord + Hash + Clone + Debug + Send + Sync + 'static {}

impl<T: Ord + Hash + Clone + Debug + Send + Sync + 'static> Key for T {}
