//! A bound on the work of a patch, which can visit one large value again and again.

use std::cell::Cell;

use crate::limits::too_large;
use crate::status::Result;

/// The maximum number of steps of one patch; a step is about one visit of a value. A JSON patch
/// that adds its 10,000 fields to one object takes 50 million.
const MAX_STEPS: usize = 64_000_000;

/// The steps that a patch has taken.
#[derive(Debug, Default)]
pub(super) struct Budget(Cell<usize>);

impl Budget {
    /// Counts steps. Fails with 413 once there are too many.
    pub(super) fn spend(&self, steps: usize) -> Result<()> {
        self.0.set(self.0.get().saturating_add(steps));
        if self.0.get() > MAX_STEPS {
            Err(too_large(format!(
                "the patch takes too many steps to apply, limit is {MAX_STEPS}"
            )))
        } else {
            Ok(())
        }
    }
}
