//! The errors of a scheduling attempt.

use crate::panics::Panicked;
use luthier_sched::Decision;
use std::{error::Error, fmt, sync::Arc};

/// The reason why a workload could not be scheduled. Its text becomes the workload's message, so
/// it includes the cause.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The workload has no description.
    Undescribed(Arc<dyn Error + Send + Sync>),
    Panicked(Panicked),
    InvalidDecision(Box<Decision>),
    NeedsExtender,
}

impl Fault {
    pub(crate) fn undescribed(cause: impl Error + Send + Sync + 'static) -> Self {
        Self::Undescribed(Arc::new(cause))
    }
}

impl From<Panicked> for Fault {
    fn from(panic: Panicked) -> Self {
        Self::Panicked(panic)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undescribed(cause) => cause.fmt(f),
            Self::Panicked(panic) => panic.fmt(f),
            Self::InvalidDecision(decision) => {
                write!(f, "the scheduler made an invalid decision: {decision:?}")
            }
            Self::NeedsExtender => {
                f.write_str("the scheduler asked for an extender, which this loop does not call")
            }
        }
    }
}

impl Error for Fault {}
