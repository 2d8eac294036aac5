//! The work and the driver of a job pool. `main.rs` has the command line, and `README.md` a tour.

mod driver;
mod job;
mod run_dir;
mod supervisor;

pub use driver::{LogRequest, Processes};
pub use job::{Job, slots};
pub use supervisor::supervise;
