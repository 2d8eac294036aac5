//! Container logs in the CRI format: lines of `<RFC 3339 time> <stdout|stderr> <P|F> <text>`.
//!
//! A runtime appends to a [`LogFile`]. Its agent rotates a full one to `<name>.<YYYYMMDD-hhmmss>`,
//! and the runtime opens a new one. A [`LogReader`] reads the files in order, also those with a
//! plain number as their suffix, and follows rotations.
//!
//! Sources: `k8s.io/cri-client/pkg/logs/logs.go` and `pkg/kubelet/logs/container_log_manager.go`.

mod file;
mod filter;
mod options;
mod read;
mod reader;
mod rotate;
mod tail;

pub use file::LogFile;
pub use options::{LogOptions, OutputStream};
pub use reader::{LogReader, LogStream};
pub use rotate::{Rotation, rotate_all};
