//! The work and the driver of a job pool. `main.rs` has the command line, and `README.md` a tour.

mod driver;
mod job;

pub use driver::{LogRequest, driver};
pub use job::{Gang, Job, slots};
