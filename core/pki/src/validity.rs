//! The validity period of a certificate.

use crate::{CertificateError, Result, clock::Utc, der, rejection::Reason};
use luthier_env::WallTime;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::time::Duration;
use x509_parser::{prelude::X509Certificate, time::ASN1Time};

/// The validity period of a certificate.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validity {
    /// The start of the period (`notBefore`).
    #[doc(alias = "not_before")]
    pub from: WallTime,
    /// The end of the period (`notAfter`), inclusive.
    #[doc(alias = "not_after")]
    pub until: WallTime,
}

impl Validity {
    /// Returns the validity period of the first certificate in `pem`.
    ///
    /// # Errors
    /// `Malformed` if there is no certificate, or it cannot be parsed.
    pub fn of_pem(pem: &str) -> Result<Self> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes());
        der::read(&certificate.map_err(|_| der::malformed())?, Self::of)
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Self {
        let wall = |time: ASN1Time| {
            let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
            WallTime(seconds.saturating_mul(1_000_000_000))
        };
        Self {
            from: wall(certificate.validity().not_before),
            until: wall(certificate.validity().not_after),
        }
    }

    /// Checks that `now` is in the period.
    ///
    /// # Errors
    /// The certificate is not valid yet, or has expired. The message has both times.
    pub fn check(&self, now: WallTime) -> std::result::Result<(), CertificateError> {
        if self.contains(now) {
            return Ok(());
        }
        let (reason, fault, limit) = if now < self.from {
            (
                Reason::NotValidYet,
                "is not valid yet: it is valid from",
                self.from,
            )
        } else {
            (
                Reason::Expired,
                "has expired: it was valid until",
                self.until,
            )
        };
        let message = format!(
            "certificate {fault} {}, and the clock reads {}",
            Utc(limit),
            Utc(now)
        );
        Err(CertificateError::new(reason, message))
    }

    /// Returns whether the certificate needs renewal: [`renew_at`](Self::renew_at) has passed, or
    /// the clock was set back to before the period.
    pub fn is_due(&self, now: WallTime) -> bool {
        now < self.from || self.renew_at() <= now
    }

    /// Returns whether `now` is in the period. The end is compared in whole seconds.
    pub fn contains(&self, now: WallTime) -> bool {
        self.from <= now && now.0 / 1_000_000_000 <= self.until.0 / 1_000_000_000
    }

    /// Returns the time at which renewal is due: after 80% of the period.
    pub fn renew_at(&self) -> WallTime {
        let life = self.until.0.saturating_sub(self.from.0);
        WallTime(self.from.0 + life / 5 * 4)
    }

    /// Returns the time at which an agent renews its client certificate: after a quarter of the
    /// period, because an agent that is off until the certificate expires cannot get another.
    pub fn renew_early_at(&self) -> WallTime {
        /// Certificates are backdated, so a short-lived one would be due as soon as it is issued.
        const MIN_AGE_NANOS: u64 = 3600 * 1_000_000_000;
        let age = self.until.0.saturating_sub(self.from.0) / 4;
        let early = self.from.0.saturating_add(age.max(MIN_AGE_NANOS));
        self.renew_at().min(WallTime(early))
    }

    /// Returns the time from `now` until [`renew_at`](Self::renew_at), or zero if it has passed.
    pub fn renew_in(&self, now: WallTime) -> Duration {
        Duration::from_nanos(self.renew_at().0.saturating_sub(now.0))
    }
}
