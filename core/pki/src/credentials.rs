use crate::{Error, ErrorKind, Result, Subject, Template, der, file};
use luthier_env::{Env, Wall};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::{fmt, path::Path, time::Duration};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Name};

/// A chain of certificates and the key of its first, as PEM.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credentials {
    /// The certificate, then those that lead to the authority.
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

/// From when until when a certificate is good.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validity {
    /// First moment.
    pub from: Wall,
    /// Last moment.
    pub until: Wall,
}

impl Validity {
    /// Returns whether `now` is in the period. Certificates count whole seconds.
    pub fn contains(&self, now: Wall) -> bool {
        self.from <= now && now.0 / 1_000_000_000 <= self.until.0 / 1_000_000_000
    }

    /// When to ask for the next one: after four fifths of its life.
    pub fn renew_at(&self) -> Wall {
        let life = self.until.0.saturating_sub(self.from.0);
        Wall(self.from.0 + life / 5 * 4)
    }

    /// How long from `now` until [`renew_at`](Self::renew_at); zero once it is over.
    pub fn renew_in(&self, now: Wall) -> Duration {
        Duration::from_nanos(self.renew_at().0.saturating_sub(now.0))
    }
}

impl Credentials {
    /// From a chain and a key, whichever way they came, such as an issued `CertificateSigningRequest`.
    ///
    /// # Errors
    /// `Malformed` when there is no certificate or no key, `Mismatch` when the key is another one's.
    pub fn new(chain_pem: impl Into<String>, key_pem: impl Into<String>) -> Result<Self> {
        let both = Self {
            chain_pem: chain_pem.into(),
            key_pem: key_pem.into(),
        };
        both.certified_key()?;
        Ok(both)
    }

    /// A new key and a request, as PEM, for a certificate that says what `template` says. The signer decides on lifetime and usages.
    ///
    /// # Errors
    /// `Malformed` when a name is neither a DNS name nor an address.
    pub fn request(template: &Template) -> Result<(String, String)> {
        crate::request::create(template)
    }

    /// Returns the request and key kept in `path`, or creates them as [`request`](Self::request)
    /// does and writes them there. A caller that is interrupted then asks again with the same key.
    /// Remove the file once the certificate is saved.
    ///
    /// # Errors
    /// `Io` when the file cannot be read or written, or as [`request`](Self::request).
    pub fn request_in(path: &Path, template: &Template) -> Result<(String, String)> {
        let kept = file::read(path)?.and_then(|pem| {
            let (request, key) = pem.split_at(pem.find("-----BEGIN PRIVATE KEY-----")?);
            let parsed = crate::SigningRequest::parse(request).ok()?;
            let fits = parsed.subject == template.subject && parsed.names == template.names;
            fits.then(|| (request.to_owned(), key.to_owned()))
        });
        if let Some(kept) = kept {
            return Ok(kept);
        }
        let (request, key) = Self::request(template)?;
        file::write(path, &(request.clone() + &key))?;
        Ok((request, key))
    }

    /// Returns the DNS names and addresses of the first certificate.
    ///
    /// # Errors
    /// `Malformed` when it cannot be read.
    pub fn names(&self) -> Result<Vec<String>> {
        read(&self.leaf()?, names)
    }

    /// What a file written by [`save`](Self::save) holds; nothing if there is none, or it is damaged.
    ///
    /// # Errors
    /// `Io` when it cannot be read.
    pub fn load(path: &Path) -> Result<Option<Self>> {
        Ok(file::read(path)?.and_then(|pem| {
            let (chain, key) = pem.split_at(pem.find("-----BEGIN PRIVATE KEY-----")?);
            Self::new(chain, key).ok()
        }))
    }

    /// Writes both into one file of mode 0600, whole or not at all.
    ///
    /// # Errors
    /// `Io` when that fails.
    pub fn save(&self, path: &Path) -> Result<()> {
        file::write(path, &(self.chain_pem.clone() + &self.key_pem))
    }

    /// When the first certificate is good.
    ///
    /// # Errors
    /// `Malformed` when it cannot be read.
    pub fn validity(&self) -> Result<Validity> {
        read(&self.leaf()?, validity)
    }

    /// Whom the first certificate speaks for.
    ///
    /// # Errors
    /// `Malformed` when it cannot be read.
    pub fn subject(&self) -> Result<Subject> {
        Subject::of(&self.leaf()?)
    }

    /// Whether these still do for `template`: the same subject and names, and no renewal due.
    pub(crate) fn serve(&self, template: &Template, env: &Env) -> bool {
        let Ok(leaf) = self.leaf() else { return false };
        read(&leaf, |c| {
            let mut have = names(c);
            let mut want = template.names.clone();
            have.sort();
            want.sort();
            let subject = der::name(&template.subject.user, &template.subject.groups);
            have == want
                && c.subject().as_raw() == subject
                && env.wall() < validity(c).renew_at()
                && env.wall() >= validity(c).from
        })
        .unwrap_or(false)
    }

    pub(crate) fn leaf(&self) -> Result<CertificateDer<'static>> {
        CertificateDer::from_pem_slice(self.chain_pem.as_bytes()).map_err(|_| unreadable())
    }

    /// What rustls takes.
    pub(crate) fn certified_key(&self) -> Result<rustls::sign::CertifiedKey> {
        let chain = CertificateDer::pem_slice_iter(self.chain_pem.as_bytes())
            .collect::<std::result::Result<Vec<_>, _>>()
            .map_err(|_| unreadable())?;
        if chain.is_empty() {
            return Err(unreadable());
        }
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())
            .map_err(|_| Error::new(ErrorKind::Malformed, "read", "private key"))?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key)
            .map_err(|e| Error::new(ErrorKind::Malformed, "read", "private key").because(e))?;
        let both = rustls::sign::CertifiedKey::new(chain, key);
        both.keys_match().map_err(|e| {
            Error::new(ErrorKind::Mismatch, "use", "certificate and key").because(e)
        })?;
        Ok(both)
    }
}

impl Subject {
    /// Whom a certificate speaks for. Whether to believe it is another question.
    ///
    /// # Errors
    /// `Malformed` when it cannot be read.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self> {
        read(certificate, |c| Self::from_name(c.subject()))
    }

    /// Returns the subject and the validity of a certificate, without verifying it.
    ///
    /// # Errors
    /// `Malformed` when it cannot be read.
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

/// DNS names and addresses that a certificate is for.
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

/// A DNS name or an address as text; nothing for other kinds.
pub(crate) fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(n) => Some((*n).to_owned()),
        GeneralName::IPAddress(bytes) => address(bytes),
        _ => None,
    }
}

fn address(bytes: &[u8]) -> Option<String> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Some(std::net::Ipv4Addr::from(four).to_string());
    }
    let sixteen = <[u8; 16]>::try_from(bytes).ok()?;
    Some(std::net::Ipv6Addr::from(sixteen).to_string())
}

fn validity(certificate: &X509Certificate<'_>) -> Validity {
    let wall = |t: x509_parser::time::ASN1Time| {
        let seconds = u64::try_from(t.timestamp()).unwrap_or(0);
        Wall(seconds.saturating_mul(1_000_000_000))
    };
    Validity {
        from: wall(certificate.validity().not_before),
        until: wall(certificate.validity().not_after),
    }
}

pub(crate) fn read<T>(der: &[u8], look: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| unreadable())?;
    Ok(look(&certificate))
}

fn unreadable() -> Error {
    Error::new(ErrorKind::Malformed, "read", "certificate")
}
