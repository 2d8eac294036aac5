//! Certificate chains with their keys, and the parsing of certificates.

use crate::{
    CertificateTemplate, Error, ErrorKind, Result, Subject, alt_name::name_text, der, file,
};
use luthier_env::{Env, WallTime};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::{fmt, path::Path, time::Duration};
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

/// A certificate chain and the private key of its leaf, as PEM.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credentials {
    /// The leaf certificate, followed by its issuers.
    pub chain_pem: String,
    /// The private key (PKCS #8).
    pub key_pem: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("chain_pem", &self.chain_pem)
            .finish_non_exhaustive()
    }
}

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
        read(&certificate.map_err(|_| malformed_certificate())?, validity)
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

    /// Returns the time from `now` until [`renew_at`](Self::renew_at), or zero if it has passed.
    pub fn renew_in(&self, now: WallTime) -> Duration {
        Duration::from_nanos(self.renew_at().0.saturating_sub(now.0))
    }
}

impl Credentials {
    /// Creates credentials from a chain and a key, for example after a `CertificateSigningRequest`
    /// was signed.
    ///
    /// # Errors
    /// `Malformed` if the certificate or key is missing, `Mismatch` if they do not match.
    pub fn new(chain_pem: impl Into<String>, key_pem: impl Into<String>) -> Result<Self> {
        let both = Self {
            chain_pem: chain_pem.into(),
            key_pem: key_pem.into(),
        };
        both.certified_key()?;
        Ok(both)
    }

    /// Generates a key and a certificate request for `template`, and returns `(request, key)` as
    /// PEM. The signer chooses the lifetime and usages.
    ///
    /// # Errors
    /// `Malformed` if a name is neither a DNS name nor an IP address.
    pub fn request(template: &CertificateTemplate) -> Result<(String, String)> {
        crate::request::create(template)
    }

    /// Returns the request and key stored at `path`, or generates them as
    /// [`request`](Self::request) does and stores them there.
    ///
    /// An interrupted caller thus retries with the same key. Remove the file once the certificate
    /// is saved.
    ///
    /// # Errors
    /// `Io` if the file cannot be read or written, or as [`request`](Self::request).
    pub fn request_in(path: &Path, template: &CertificateTemplate) -> Result<(String, String)> {
        let stored = file::read(path)?.and_then(|pem| {
            let (request, key) = pem.split_at(pem.find("-----BEGIN PRIVATE KEY-----")?);
            let parsed = crate::SigningRequest::parse(request).ok()?;
            let is_match = parsed.subject == template.subject && parsed.names == template.names;
            is_match.then(|| (request.to_owned(), key.to_owned()))
        });
        if let Some(stored) = stored {
            return Ok(stored);
        }
        let (request, key) = Self::request(template)?;
        file::write(path, &(request.clone() + &key))?;
        Ok((request, key))
    }

    /// Returns the DNS names and IP addresses of the leaf certificate.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn names(&self) -> Result<Vec<String>> {
        read(&self.leaf()?, names)
    }

    /// Loads a file written by [`save`](Self::save). Returns `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// `Io` if the file cannot be read.
    pub fn load(path: &Path) -> Result<Option<Self>> {
        Ok(file::read(path)?.and_then(|pem| {
            let (chain, key) = pem.split_at(pem.find("-----BEGIN PRIVATE KEY-----")?);
            Self::new(chain, key).ok()
        }))
    }

    /// Atomically writes the chain and the key to one file of mode 0600.
    ///
    /// # Errors
    /// `Io` if the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<()> {
        file::write(path, &(self.chain_pem.clone() + &self.key_pem))
    }

    /// Returns the validity period of the leaf certificate.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn validity(&self) -> Result<Validity> {
        read(&self.leaf()?, validity)
    }

    /// Returns the subject of the leaf certificate.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn subject(&self) -> Result<Subject> {
        Subject::of(&self.leaf()?)
    }

    /// Returns whether the subject and names match `template` and renewal is not yet due.
    pub(crate) fn is_valid_for(&self, template: &CertificateTemplate, env: &Env) -> bool {
        let Ok(leaf) = self.leaf() else { return false };
        read(&leaf, |c| {
            let mut have = names(c);
            let mut want = template.names.clone();
            have.sort();
            want.sort();
            let subject = der::name(&template.subject.user, &template.subject.groups);
            have == want && c.subject().as_raw() == subject && !validity(c).is_due(env.wall())
        })
        .unwrap_or(false)
    }

    pub(crate) fn leaf(&self) -> Result<CertificateDer<'static>> {
        CertificateDer::from_pem_slice(self.chain_pem.as_bytes())
            .map_err(|_| malformed_certificate())
    }

    /// Converts to the type that rustls uses, checking that the key matches the certificate.
    pub(crate) fn certified_key(&self) -> Result<rustls::sign::CertifiedKey> {
        let chain = CertificateDer::pem_slice_iter(self.chain_pem.as_bytes())
            .collect::<std::result::Result<Vec<_>, _>>()
            .map_err(|_| malformed_certificate())?;
        if chain.is_empty() {
            return Err(malformed_certificate());
        }
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())
            .map_err(|_| Error::new(ErrorKind::Malformed, "read", "private key"))?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key)
            .map_err(|e| Error::new(ErrorKind::Malformed, "read", "private key").with_source(e))?;
        let both = rustls::sign::CertifiedKey::new(chain, key);
        both.keys_match().map_err(|e| {
            Error::new(ErrorKind::Mismatch, "use", "certificate and key").with_source(e)
        })?;
        Ok(both)
    }
}

impl Subject {
    /// Returns the subject of a certificate, without verifying it.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self> {
        read(certificate, |c| Self::from_name(c.subject()))
    }

    /// Returns the subject and the validity of a certificate, without verifying it.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn with_validity(certificate: &CertificateDer<'_>) -> Result<(Self, Validity)> {
        read(certificate, |c| (Self::from_name(c.subject()), validity(c)))
    }

    pub(crate) fn from_name(name: &X509Name<'_>) -> Self {
        let text = |a: &x509_parser::x509::AttributeTypeAndValue<'_>| {
            a.as_str().unwrap_or_default().to_owned()
        };
        Self {
            user: name.iter_common_name().last().map(text).unwrap_or_default(),
            groups: name.iter_organization().map(text).collect(),
        }
    }
}

/// Returns the DNS names and IP addresses among a certificate's subject alternative names.
fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    match certificate.subject_alternative_name() {
        Ok(Some(names)) => names
            .value
            .general_names
            .iter()
            .filter_map(name_text)
            .collect(),
        _ => Vec::new(),
    }
}

fn validity(certificate: &X509Certificate<'_>) -> Validity {
    let wall = |t: x509_parser::time::ASN1Time| {
        let seconds = u64::try_from(t.timestamp()).unwrap_or(0);
        WallTime(seconds.saturating_mul(1_000_000_000))
    };
    Validity {
        from: wall(certificate.validity().not_before),
        until: wall(certificate.validity().not_after),
    }
}

pub(crate) fn read<T>(der: &[u8], inspect: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| malformed_certificate())?;
    Ok(inspect(&certificate))
}

fn malformed_certificate() -> Error {
    Error::new(ErrorKind::Malformed, "read", "certificate")
}
