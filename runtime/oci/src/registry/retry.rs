//! Decides whether and when a failed request is repeated (containerd: `retryRequest` in
//! core/remotes/docker/resolver.go; RFC 9110, 10.2.3).
//!
//! A request is repeated after a broken connection, no response, 408, 429, and any 5xx but 501 and
//! 505. The count of attempts starts again when a download makes progress. Until the time of a
//! `Retry-After`, no pull asks for that repository with those credentials. HEAD is still sent after
//! a refused GET, so stored images stay usable.

use super::{Scope, Session};
use crate::error::{ImageError, ImageResult, Transience};
use http::{HeaderMap, StatusCode, header};
use luthier_env::{Backoff, MonotonicTime, Rng, WallTime, lock};
use std::{
    sync::Mutex,
    time::{Duration, SystemTime},
};

/// The maximum number of attempts in a row without progress.
const MAX_ATTEMPTS: u32 = 5;
/// The same while a registry that has responded cannot be reached, as during a change of network.
const MAX_ATTEMPTS_IN_OUTAGE: u32 = 8;
const MAX_DOUBLINGS: u32 = 5;
/// The longest `Retry-After` that a pull waits for. A longer one fails it.
const MAX_WAIT: Duration = Duration::from_secs(120);
/// The longest `Retry-After` that later pulls honour.
const MAX_HOLD: Duration = Duration::from_secs(3600);
const MAX_HOLDS: usize = 1024;

/// The times before which registries have asked for no further request.
///
/// Each applies to one repository and its credentials, so one tenant's quota stops no other.
#[derive(Default)]
pub(crate) struct Holds(Mutex<Vec<Hold>>);

#[derive(Clone)]
struct Hold {
    scope: Scope,
    until: MonotonicTime,
    fault: ImageError,
    /// Whether a HEAD was refused. A registry whose quota of GETs is used up still answers HEAD,
    /// which is all that an image on the node needs.
    stops_head: bool,
}

/// The attempts at one manifest or blob.
pub(super) struct Attempts<'a> {
    session: &'a Session,
    is_head: bool,
    failures: u32,
    jitter: Rng,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self {
            session,
            is_head: false,
            failures: 0,
            jitter: session.env.rng(&session.location("retries")),
        }
    }

    pub(super) fn for_head(session: &'a Session) -> Self {
        Self {
            is_head: true,
            ..Self::new(session)
        }
    }

    /// Repeats `request` while its failures are transient.
    pub(super) async fn run<T, F>(mut self, request: impl Fn() -> F) -> ImageResult<T>
    where
        F: Future<Output = ImageResult<T>>,
    {
        loop {
            self.begin().await?;
            match request().await {
                Ok(value) => return Ok(value),
                Err(fault) => self.failed(fault).await?,
            }
        }
    }

    /// Waits until the registry accepts requests again, or fails if that takes too long.
    pub(super) async fn begin(&self) -> ImageResult<()> {
        let session = self.session;
        let now = session.env.now();
        let Some(hold) = session.holds.find(&session.scope(), self.is_head, now) else {
            return Ok(());
        };
        let left = hold.until - now;
        if left > MAX_WAIT || !session.is_worth_retrying() {
            return Err(with_wait(hold.fault, left));
        }
        session.env.sleep(left).await;
        Ok(())
    }

    /// Waits before the next attempt, or returns the fault if there is none.
    pub(super) async fn failed(&mut self, mut fault: ImageError) -> ImageResult<()> {
        let session = self.session;
        if let Transience::RetryAfter(wait) = fault.transience {
            session.holds.add(Hold {
                scope: session.scope(),
                until: session.env.now() + wait.min(MAX_HOLD),
                fault: fault.clone(),
                stops_head: self.is_head,
            });
            if wait > MAX_WAIT {
                return Err(with_wait(fault, wait));
            }
        }

        let allowed = match fault.transience {
            Transience::Unreachable if session.has_responded() => MAX_ATTEMPTS_IN_OUTAGE,
            Transience::Transient | Transience::RetryAfter(_) if session.is_worth_retrying() => {
                MAX_ATTEMPTS
            }
            _ => return Err(fault),
        };
        self.failures += 1;
        if self.failures >= allowed {
            fault.why += &format!("; gave up after {} attempts", self.failures);
            return Err(fault);
        }

        let doublings = (self.failures - 1).min(MAX_DOUBLINGS);
        let delay = Backoff::new(session.registries.retry_delay, MAX_WAIT).nth(doublings);
        let delay = delay.mul_f64(1.0 + self.jitter.unit() / 4.0);
        tracing::debug!(error = %fault, ?delay, "retrying a request to a registry");
        session.env.sleep(delay).await;
        Ok(())
    }

    /// Forgets the failures so far.
    pub(super) fn progressed(&mut self) {
        self.failures = 0;
    }
}

impl Holds {
    fn add(&self, hold: Hold) {
        let mut all = lock(&self.0);
        if all.len() == MAX_HOLDS {
            all.remove(0);
        }
        all.push(hold);
    }

    fn find(&self, scope: &Scope, is_head: bool, now: MonotonicTime) -> Option<Hold> {
        let mut all = lock(&self.0);
        all.retain(|hold| hold.until > now);
        let own = all.iter().filter(|hold| hold.scope == *scope);
        let own = own.filter(|hold| hold.stops_head || !is_head);
        own.max_by_key(|hold| hold.until).cloned()
    }
}

fn with_wait(mut fault: ImageError, wait: Duration) -> ImageError {
    let seconds = wait.as_secs_f64().ceil();
    fault.why += &format!("; the registry asks for no request in the next {seconds} s");
    fault
}

/// Classifies an error response.
pub(super) fn transience(status: StatusCode, headers: &HeaderMap, now: WallTime) -> Transience {
    if !matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 506..=599) {
        return Transience::Permanent;
    }
    retry_after(headers, now).map_or(Transience::Transient, Transience::RetryAfter)
}

fn retry_after(headers: &HeaderMap, now: WallTime) -> Option<Duration> {
    let text = |name: header::HeaderName| Some(headers.get(name)?.to_str().ok()?.trim());
    let value = text(header::RETRY_AFTER).filter(|value| !value.is_empty())?;
    if value.bytes().all(|b| b.is_ascii_digit()) {
        return Some(value.parse().map_or(MAX_HOLD, Duration::from_secs));
    }

    // The server's own clock is the reference, since this machine's may be wrong
    let sent = text(header::DATE).and_then(|date| httpdate::parse_http_date(date).ok());
    let sent = sent.unwrap_or(SystemTime::UNIX_EPOCH + Duration::from_nanos(now.0));
    let until = httpdate::parse_http_date(value).ok()?;
    until.duration_since(sent).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_as_seconds_and_in_each_date_format() {
        // Sun, 06 Nov 1994 08:49:00 GMT
        let now = WallTime(784_111_740 * 1_000_000_000);
        let sent = "Sun, 06 Nov 1994 08:49:30 GMT";
        for (value, date, seconds) in [
            ("7", "", Some(7)),
            ("99999999999999999999999", "", Some(3600)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", "", Some(37)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", sent, Some(7)),
            ("Sunday, 06-Nov-94 08:49:37 GMT", sent, Some(7)),
            ("Sun Nov  6 08:49:37 1994", sent, Some(7)),
            ("Sun, 06 Nov 1994 08:49:10 GMT", sent, None),
            ("-1", "", None),
            ("", "", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::RETRY_AFTER, value.parse().unwrap());
            headers.insert(header::DATE, date.parse().unwrap());
            let wanted = seconds.map(Duration::from_secs);
            assert_eq!(retry_after(&headers, now), wanted, "{value}");
        }
    }
}
