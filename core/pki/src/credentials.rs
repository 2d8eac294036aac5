//! Certificate chains with their keys.

use crate::{
    CertificateTemplate, Error, ErrorKind, Generation, Result, Subject, Validity,
    alt_name::name_text,
    der::{self, read},
    file,
    pem_text::normalize,
    provider::{SUPPORTED_KEYS, load_key},
};
use luthier_env::Env;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::{fmt, io, path::Path};
use x509_parser::prelude::{X509Certificate, X509Name};

/// A certificate chain and the private key of its leaf, as PEM.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credentials {
    /// The leaf certificate, followed by its issuers.
    pub chain_pem: String,
    /// The private key: PKCS #8, PKCS #1 or SEC 1.
    pub key_pem: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("chain_pem", &self.chain_pem)
            .finish_non_exhaustive()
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
            let (before_label, _) = pem.split_once("PRIVATE KEY-----")?;
            let (chain, key) = pem.split_at(before_label.rfind("-----BEGIN ")?);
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
        read(&self.leaf()?, Validity::of)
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
            have == want && c.subject().as_raw() == subject && !Validity::of(c).is_due(env.wall())
        })
        .unwrap_or(false)
    }

    pub(crate) fn leaf(&self) -> Result<CertificateDer<'static>> {
        let chain = normalize(self.chain_pem.as_bytes());
        CertificateDer::from_pem_slice(chain.as_bytes()).map_err(|_| der::malformed())
    }

    /// Converts to the type that rustls uses, checking that the key matches the certificate.
    pub(crate) fn certified_key(&self) -> Result<CertifiedKey> {
        certified_key(self.chain_pem.as_bytes(), self.key_pem.as_bytes(), "")
    }

    /// Returns the generation of the leaf certificate, if it has one.
    pub fn generation(&self) -> Option<Generation> {
        Generation::of(&self.leaf().ok()?)
    }
}

/// Reads a chain and its key from PEM. `owner` precedes the words "certificate" and "key" in errors.
pub(crate) fn certified_key(chain: &[u8], key: &[u8], owner: &str) -> Result<CertifiedKey> {
    let malformed = |part| Error::new(ErrorKind::Malformed, "read", format!("{owner}{part}"));
    let chain = CertificateDer::pem_slice_iter(normalize(chain).as_bytes())
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|_| malformed("certificate"))?;
    let leaf = chain.first().ok_or_else(|| malformed("certificate"))?;

    let bad_key = |why| malformed("private key").with_source(io::Error::other(why));
    let key = PrivateKeyDer::from_pem_slice(normalize(key).as_bytes())
        .map_err(|_| bad_key("expected unencrypted PEM"))?;
    let key = load_key(&key).ok_or_else(|| bad_key(SUPPORTED_KEYS))?;

    // rustls's own comparison cannot read a certificate of version 1.
    let public = key.public_key().map(|public| public.to_vec());
    if !read(leaf, |c| public.as_deref() == Some(c.public_key().raw))? {
        let subject = format!("{owner}certificate and key");
        return Err(Error::new(ErrorKind::Mismatch, "use", subject));
    }
    Ok(CertifiedKey::new(chain, key))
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
        read(certificate, |c| {
            (Self::from_name(c.subject()), Validity::of(c))
        })
    }

    pub(crate) fn from_name(name: &X509Name<'_>) -> Self {
        let text = |attribute| der::text(attribute).unwrap_or_default();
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
