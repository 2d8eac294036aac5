//! The rules by which the command line, the console and a server's events judge a cluster.
//!
//! They are public only so that those crates agree, and are not covered by the release promises.

mod checks;
mod nodes;
mod standing;
#[cfg(test)]
mod tests;
mod unserved;

pub use checks::{Blame, CheckList, FailedCheck, MachineFault};
pub use nodes::{NOT_READY, NodeProblem, Severity, condition_severity, node_problems};
pub use standing::{Fault, Judged, Standing, container_fault};
pub use unserved::{
    ANNOUNCER_ANNOTATION, UNCONFIRMED_ADDRESS, Unserved, has_pool_address, is_announcer,
};
