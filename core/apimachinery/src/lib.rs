//! Parsers for the small grammars of the Kubernetes API.
//!
//! Each grammar has one implementation here, shared by the API server that validates a value and
//! the controller that acts on it, so the two cannot disagree.
//!
//! | module | grammar | compatible with |
//! |---|---|---|
//! | [`duration`] | `1h30m`, `-1.5s` | Go's `time.ParseDuration` |
//! | [`cron`] | `*/5 8-18 * * mon-fri`, `@daily` | `robfig/cron` v3, as CronJobs use it |
//! | [`quantity`] | `100m`, `1.5Gi`, `2e3` | Kubernetes' `resource.Quantity` |
//!
//! ```
//! use luthier_apimachinery::{cron, duration};
//!
//! assert_eq!(duration::parse("1h30m")?.as_secs(), 5400);
//!
//! let schedule: cron::Schedule = "30 4 * * mon".parse()?;
//! let next = schedule.next("2026-03-01T12:00:00Z".parse()?, &cron::time_zone("UTC")?);
//! assert_eq!(next, Some("2026-03-02T04:30:00Z".parse()?));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees
//! - Parsing takes time linear in the input and does not panic.
//! - An [`Error`] has the text that Kubernetes reports for the same input.
//! - The crate never reads a clock.
//!
//! # Caveats
//! Time zones other than UTC come from the machine's database, usually `/usr/share/zoneinfo`.

// Every crate with Kubernetes types depends on this one, so the user sees one error.
#[cfg(feature = "version-check")]
k8s_openapi::k8s_if_le_1_35! {
    compile_error!(
        "Luthier needs the types of Kubernetes 1.36 or later, and would drop fields with older \
         ones: replace the version feature of k8s-openapi with `v1_36` or `latest`"
    );
}

pub mod cron;
pub mod duration;
mod error;
#[doc(hidden)]
pub mod inherited;
#[doc(hidden)]
pub mod local_path;
#[doc(hidden)]
pub mod name;
#[doc(hidden)]
pub mod pod;
pub mod quantity;

pub use error::{Error, ErrorKind};
