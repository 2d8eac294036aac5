//! The rules for expiry and rotation that servers and agents share.

use crate::{Error, ErrorKind, terms::CHANGE_KEYS};
use k8s_openapi::jiff::Timestamp;
use luthier_env::{WallTime, message};
use luthier_pki::Validity;
#[cfg(any(feature = "server", feature = "worker"))]
use std::time::Duration;

/// The interval at which certificates are compared with the wall clock. One long sleep would miss
/// a jump of that clock, and the time for which the machine was suspended.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failure to renew a certificate.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A file in the `pki` directory that requests new certificates. It is removed once they are in use.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) const ROTATE_FILE: &str = "rotate";

/// Returns whether there is a [`ROTATE_FILE`] at `path`. A file with content is the user's.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) fn is_requested(path: &std::path::Path) -> bool {
    std::fs::read(path).is_ok_and(|content| content.trim_ascii().is_empty())
}

pub(crate) fn timestamp(time: WallTime) -> Timestamp {
    Timestamp::from_second((time.0 / 1_000_000_000).cast_signed()).unwrap_or(Timestamp::MAX)
}

/// Returns the time at which an agent renews its client certificate: after a quarter of its
/// lifetime, because an agent that is off until the certificate expires cannot get another.
#[cfg(any(feature = "server", feature = "worker"))]
pub(crate) fn early_renewal(validity: Validity) -> WallTime {
    /// Certificates are backdated, so a short-lived one would be due as soon as it is issued.
    const MIN_AGE_NANOS: u64 = 3600 * 1_000_000_000;
    let age = validity.until.0.saturating_sub(validity.from.0) / 4;
    validity
        .renew_at()
        .min(WallTime(validity.from.0 + age.max(MIN_AGE_NANOS)))
}

/// Rejects a CA that has expired.
pub(crate) fn require_unexpired(authority: Validity, now: WallTime) -> Result<(), Error> {
    if now < authority.until {
        return Ok(());
    }
    Err(Error::message(
        ErrorKind::Certificate,
        message!(
            "the cluster's certificate authority expired at {}, and this machine's clock shows \
             {}. If the clock is right, move pki/authority.pem away on a server and start it with \
             {CHANGE_KEYS}; all other machines then need the new authority",
            timestamp(authority.until),
            timestamp(now)
        ),
    ))
}
