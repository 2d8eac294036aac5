//! The accounting of one evaluation.

use crate::error::Error;

/// The cost of one evaluation. A call costs 1, unless it charges something itself.
#[derive(Debug)]
pub(crate) struct Meter {
    pub(crate) spent: u64,
    pub(crate) limit: u64,
    pub(crate) charges: u64,
    /// Bytes that may still be allocated or scanned, whatever the cost says.
    pub(crate) work: u64,
}

impl Meter {
    /// Charges Kubernetes' cost, before the work is done.
    pub(crate) fn charge(&mut self, cost: u64) -> Result<(), Error> {
        self.charges += 1;
        self.spent = self.spent.saturating_add(cost);
        if self.spent > self.limit {
            Err(Error::cost_limit())
        } else {
            Ok(())
        }
    }

    /// Charges a tenth for each unit of `size`, rounded up.
    pub(crate) fn traverse(&mut self, size: u64) -> Result<(), Error> {
        self.charge(size.div_ceil(10))
    }

    /// Accounts for memory or time that Kubernetes' cost underrates.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        self.work = self.work.checked_sub(bytes).ok_or_else(Error::cost_limit)?;
        Ok(())
    }
}
