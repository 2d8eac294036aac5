//! The verification of certificates, for every TLS client and server.
//!
//! The rules are those of Go's `crypto/x509` (`verify.go`, `parser.go`, `constraints.go`), because
//! the certificates in a cluster were made to satisfy Kubernetes. webpki follows the stricter rules
//! of browsers, and has no option to accept version 1 or a leaf that is marked as a CA.

mod certificate;
mod chain;
mod constraints;
mod handshake;
mod hostname;
mod policies;
mod system;
#[cfg(test)]
mod tests;

pub(crate) use certificate::Certificate;
pub(crate) use handshake::{
    ClientPolicy, ClientVerifier, RootSource, ServerVerifier, UnnamedServerVerifier,
    supported_schemes,
};

use crate::{CertificateError, Error, ErrorKind, Result};
use chain::Purpose;
use luthier_env::WallTime;
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use std::{fmt, io, sync::Arc};

/// A set of trusted certificates, usually those of CAs. Clones share them.
///
/// # Guarantees
/// A chain is accepted if Go accepts it, and only then:
/// - Every certificate, also the trusted one, is within its validity period, has no unknown
///   critical extension, and allows the purpose if it lists extended key usages.
/// - Every issuer is a CA that may sign certificates, within its path length, name constraints and
///   policy constraints. Only a trusted issuer may be of version 1.
/// - The leaf may be of version 1, be marked as a CA, or itself be in the set.
/// - A server's name is among its subject alternative names. The common name does not count.
/// - No signature uses SHA-1 or MD5.
///
/// # Caveats
/// Unlike Go, it rejects RSA keys below 2048 bits and the curve P-224. Like Go, it knows no
/// revocation. A chain has at most 32 certificates, and its search ends after 100 signatures.
///
/// ```
/// use luthier_pki::{CertificateAuthority, Roots};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let env = luthier_env::Env::real();
/// let [ours, theirs] = ["a", "b"].map(|name| CertificateAuthority::create(&env, name).unwrap());
/// let roots = Roots::from_pem(ours.certificate_pem().as_bytes()).unwrap();
/// let error = roots.verify_client(&[theirs.certificate().clone()], env.wall()).unwrap_err();
/// assert!(error.is_unknown_authority());
/// # });
/// ```
#[derive(Clone, Default)]
#[doc(alias = "CertPool", alias = "RootCertStore")]
pub struct Roots(Arc<[Arc<Certificate>]>);

impl Roots {
    /// Reads a bundle. Like Go, it skips the blocks that it cannot parse.
    ///
    /// # Errors
    /// `Malformed` if no certificate remains.
    pub fn from_pem(pem: &[u8]) -> Result<Self> {
        Self::from_der(pem_blocks(pem))
    }

    pub(crate) fn from_der(all: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Self> {
        let mut fault = CertificateError::other("expected a certificate in PEM");
        let mut parsed = Vec::new();
        for der in all {
            match Certificate::parse(der.as_ref()) {
                Ok(certificate) => parsed.push(Arc::new(certificate)),
                Err(error) => fault = error,
            }
        }
        if parsed.is_empty() {
            let error = Error::new(ErrorKind::Malformed, "trust", "authority");
            return Err(error.with_source(io::Error::other(fault)));
        }
        Ok(Self(parsed.into()))
    }

    /// Returns the certificates of both sets.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self(self.0.iter().chain(&*other.0).cloned().collect())
    }

    /// Returns whether a certificate in this set has the key of one in `other`.
    pub fn shares_key_with(&self, other: &Self) -> bool {
        let mut keys = self.0.iter().map(|own| &own.public_key_info);
        keys.any(|key| other.0.iter().any(|root| root.public_key_info == *key))
    }

    /// Verifies the chain of a client, whose leaf comes first. That the client has the leaf's key
    /// is for the handshake to prove.
    ///
    /// # Errors
    /// The first rule that the chain breaks.
    pub fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now: WallTime,
    ) -> std::result::Result<(), CertificateError> {
        let missing = || CertificateError::other("there is no certificate");
        let (leaf, intermediates) = chain.split_first().ok_or_else(missing)?;
        let leaf = Certificate::parse(leaf)?;
        chain::verify(&leaf, intermediates, &self.0, Purpose::Client, now)
    }

    fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: WallTime,
    ) -> std::result::Result<(), CertificateError> {
        let leaf = self.verify_server_chain(leaf, intermediates, now)?;
        hostname::check(&leaf, name)
    }

    fn verify_server_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: WallTime,
    ) -> std::result::Result<Certificate, CertificateError> {
        let leaf = Certificate::parse(leaf)?;
        chain::verify(&leaf, intermediates, &self.0, Purpose::Server, now)?;
        Ok(leaf)
    }
}

impl fmt::Debug for Roots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Roots({} certificates)", self.0.len())
    }
}

/// Decodes each certificate block by itself, so that a damaged one does not hide the next.
fn pem_blocks(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

    let text = String::from_utf8_lossy(pem);
    let blocks = text.split(BEGIN).skip(1);
    let decode = |rest| CertificateDer::from_pem_slice(format!("{BEGIN}{rest}").as_bytes()).ok();
    blocks.filter_map(decode).collect()
}
