//! A fleet's driver for plain processes, which outlive their agent.
//!
//! Implement [`ProcessSpec`] for your work, give the agent a [`Processes`], and call
//! [`run_if_asked`] first in `main`. It needs no root, and builds for Linux and macOS.
//! `docs/sdk/fleet-processes.md` is the guide.
//!
//! ```standalone_crate
//! use futures::StreamExt;
//! use luthier_env::Env;
//! use luthier_orchestrator::fleet::{Driver, DriverError, State};
//! use luthier_processes::{ProcessConfig, ProcessSpec, Processes, run_if_asked};
//!
//! struct Script(&'static str);
//!
//! impl ProcessSpec for Script {
//!     fn process(&self) -> ProcessConfig {
//!         ProcessConfig::new(["sh", "-c", self.0]).with_env("ANSWER", "42")
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), DriverError> {
//!     run_if_asked();
//!     let directory = tempfile::tempdir()?;
//!     let driver = Processes::new(&Env::real(), directory.path())?;
//!
//!     // An agent makes these calls.
//!     let mut changes = driver.changes();
//!     driver.start("run", &Script(r#"echo $ANSWER >"$JOB_RESULT""#)).await?;
//!     while !matches!(driver.list().await?["run"], State::Exited(_)) {
//!         changes.next().await;
//!     }
//!     assert_eq!(driver.detail("run"), "42");
//!     driver.stop("run").await
//! }
//! ```
//!
//! The process runtime's shim is not used here, because it needs Linux.

mod driver;
mod group;
mod run_dir;
mod spec;
mod supervisor;
mod terms;

pub use driver::Processes;
pub use spec::{ProcessConfig, ProcessSpec};
pub use supervisor::run_if_asked;
