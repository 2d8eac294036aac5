//! The level and the format of logs.

use clap::{Args, ValueEnum};
use std::io::{self, IsTerminal};
use tracing_subscriber::EnvFilter;

/// The log filter used when `LUTHIER_LOG` is unset. Targets match by prefix, so `luthier` covers
/// every Luthier crate. kube's client is silenced because it logs each failed request; the health
/// checks report those failures with a rate limit.
pub(crate) const DEFAULT_LOG_FILTER: &str =
    "error,luthier=warn,luthier_env::health=info,kube_client::client=off";
const DEBUG_LOG_FILTER: &str = "warn,luthier=debug";
/// The target of startup messages. It is enabled only for JSON; otherwise they are plain lines.
pub(crate) const PROGRESS_TARGET: &str = "progress";

#[derive(Args, Debug)]
#[command(next_help_heading = "Logging")]
pub(crate) struct Logging {
    /// Log at the debug level, whatever LUTHIER_LOG is
    #[arg(long, global = true)]
    debug: bool,
    /// Format of the logs on standard error
    #[arg(long, global = true, value_enum, value_name = "FORMAT", default_value_t = Format::Text, env = "LUTHIER_LOG_FORMAT", alias = "logging-format")]
    log_format: Format,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Lines for a terminal or the journal
    #[value(alias = "console")]
    Text,
    /// One object a line, with timestamp, level, target and message
    Json,
}

impl Logging {
    /// Installs the process's subscriber, with `default_filter` unless the user chose one.
    pub(crate) fn install(&self, default_filter: &str) {
        let chosen = match std::env::var("LUTHIER_LOG") {
            _ if self.debug => DEBUG_LOG_FILTER.to_owned(),
            Ok(filter) if !filter.is_empty() => filter,
            _ => default_filter.to_owned(),
        };
        let invalid = EnvFilter::try_new(&chosen).err();
        let chosen = if invalid.is_some() {
            default_filter
        } else {
            &chosen
        };
        let filter = |progress| EnvFilter::new(format!("{chosen},{PROGRESS_TARGET}={progress}"));
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let logs = tracing_subscriber::fmt().with_writer(io::stderr);
        // The report of a failed write would go to the same closed pipe, and panic.
        let logs = logs.log_internal_errors(false);
        let logs = logs.with_ansi(io::stderr().is_terminal() && !no_color);
        match self.log_format {
            Format::Text => logs.with_env_filter(filter("off")).init(),
            Format::Json => logs
                .json()
                .flatten_event(true)
                .with_env_filter(filter("info"))
                .init(),
        }
        if let Some(error) = invalid {
            warn!("LUTHIER_LOG is ignored: {error}");
        }
    }
}

/// Returns whether everything on standard error must be a log record.
pub(crate) fn is_structured() -> bool {
    tracing::enabled!(target: PROGRESS_TARGET, tracing::Level::INFO)
}
