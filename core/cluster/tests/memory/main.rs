//! The live heap of a cluster over time. The counting allocator affects a whole binary, so these
//! tests have their own.

mod churn;
mod heap;
mod restarts;
