//! A certificate renewal controller on top of an application's own table.
//!
//! To use such a table with Luthier, put each changed row into a [`MemoryCache`] cache. The
//! [`Renewal`] loop then renews each certificate before it expires, and retries when the
//! certificate authority (CA) fails. In virtual time, a test of one year takes milliseconds:
//!
//! ```
//! use luthier_core::{Options, Runner};
//! use luthier_env::{Cancel, Env};
//! use luthier_example_own_loop::{Ledger, Renewal};
//! use std::time::Duration;
//!
//! # let mut runtime = tokio::runtime::Builder::new_current_thread();
//! # runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
//! let env = Env::simulated(1);
//! let ledger = Ledger::default();
//! ledger.order("example.org");
//!
//! let mut runner = Runner::new(env.clone());
//! runner.add(Renewal::new(ledger.clone()), Options::default());
//! env.spawn("loops", runner.run(Cancel::new())).detach();
//!
//! for _ in 0..365 {
//!     env.sleep(Duration::from_secs(86_400)).await;
//!     assert!(ledger.expires("example.org").unwrap() > env.now());
//! }
//! # });
//! ```

use async_trait::async_trait;
use luthier_core::{Cache, ControlLoop, Ctx, MemoryCache, Next, Sources};
use luthier_env::{MonotonicTime, Rng};
use std::{fmt, sync::Arc, time::Duration};

/// The application's table of certificates, by name.
///
/// Here it is in memory. A real program would call [`MemoryCache::put`] from a database trigger.
#[derive(Clone, Debug)]
pub struct Ledger(Arc<MemoryCache<String, Certificate>>);

/// A row of the [`Ledger`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The number of times the certificate has been issued.
    pub serial: u32,
    /// The expiry time, or `None` if the certificate has not been issued yet.
    pub expires: Option<MonotonicTime>,
}

impl Default for Ledger {
    fn default() -> Self {
        Self(Arc::new(MemoryCache::synced()))
    }
}

impl Ledger {
    /// Requests a certificate for `name`.
    pub fn order(&self, name: &str) {
        self.0.put(name.to_owned(), Certificate::default());
    }

    /// Removes the certificate for `name`, so that it is no longer renewed.
    pub fn cancel(&self, name: &str) {
        self.0.remove(&name.to_owned());
    }

    /// Returns whether a certificate has been requested for `name`.
    pub fn is_ordered(&self, name: &str) -> bool {
        self.0.get(&name.to_owned()).is_some()
    }

    /// Returns the expiry time of the certificate for `name`, if it has been issued.
    pub fn expires(&self, name: &str) -> Option<MonotonicTime> {
        self.0.get(&name.to_owned())?.expires
    }
}

/// The lifetime of a certificate.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 86_400);
/// The remaining lifetime at which a certificate is renewed.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 86_400);

/// A control loop that issues requested certificates and renews them before they expire.
#[derive(Debug)]
pub struct Renewal {
    ledger: Ledger,
}

impl Renewal {
    /// Creates a loop for the certificates in `ledger`.
    pub fn new(ledger: Ledger) -> Self {
        Self { ledger }
    }
}

/// The error returned when the CA is too busy to issue a certificate.
#[derive(Debug)]
pub struct Busy;

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the certificate authority is busy")
    }
}

impl std::error::Error for Busy {}

/// Simulates a request to the CA that fails half of the time. Returns the new expiry time.
async fn request_certificate(cx: &Ctx, rng: &mut Rng) -> Result<MonotonicTime, Busy> {
    cx.env.sleep(Duration::from_secs(2)).await;
    match rng.below(2) {
        0 => Err(Busy),
        _ => Ok(cx.env.now() + CERTIFICATE_LIFETIME),
    }
}

#[async_trait]
impl ControlLoop for Renewal {
    type Key = String;
    type Error = Busy;

    fn name(&self) -> &'static str {
        "renewal"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.keys(&*self.ledger.0);
    }

    async fn reconcile(&self, cx: &Ctx, name: &String) -> Result<Next, Busy> {
        let Some(certificate) = self.ledger.0.get(name) else {
            return Ok(Next::Done);
        };
        let remaining = certificate.expires.map(|at| at - cx.env.now());
        if let Some(remaining) = remaining.filter(|time| *time > RENEW_BEFORE) {
            return Ok(Next::After(remaining - RENEW_BEFORE));
        }
        // On an error, the runner retries the key with backoff.
        let expires = request_certificate(cx, &mut cx.rng()).await?;
        let issued = Certificate {
            serial: certificate.serial + 1,
            expires: Some(expires),
        };
        self.ledger.0.put(name.clone(), issued);
        Ok(Next::Done) // The write above enqueues the key again, which schedules the next renewal.
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_core::{Options, Runner};
    use luthier_env::{Cancel, Env};

    #[tokio::test(start_paused = true)]
    async fn certificates_never_expire_in_ten_years() {
        let (env, ledger) = (Env::simulated(3), Ledger::default());
        let mut runner = Runner::new(env.clone());
        runner.add(Renewal::new(ledger.clone()), Options::default());
        let stop = Cancel::new();
        let running = env.spawn("loops", runner.run(stop.clone()));
        for name in ["a", "b", "c"] {
            ledger.order(name);
        }
        env.sleep(Duration::from_secs(600)).await;
        for _ in 0..520 {
            for name in ["a", "b", "c"] {
                assert!(ledger.expires(name).unwrap() > env.now());
            }
            env.sleep(Duration::from_secs(7 * 86_400)).await;
        }
        ledger.cancel("b");
        env.sleep(Duration::from_secs(400 * 86_400)).await;
        assert_eq!(ledger.expires("b"), None);
        // The certificate is issued every 60 days.
        let serial = ledger.0.get(&"a".to_owned()).unwrap().serial;
        assert!((60..=70).contains(&serial), "{serial}");
        stop.cancel();
        assert!(running.await.unwrap().stragglers.is_empty());
    }
}
