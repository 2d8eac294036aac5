//! The rules for expiry and rotation that servers and agents share.

use crate::{Error, ErrorKind, terms::CHANGE_KEYS};
use k8s_openapi::jiff::Timestamp;
use luthier_env::{WallTime, message};
use luthier_pki::Validity;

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
