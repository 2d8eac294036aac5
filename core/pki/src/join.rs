//! Join tokens, and the TLS verifier that pins the CA.

use crate::{
    CertificateAuthority, CertificateError, Error, ErrorKind, Result, Roots,
    authority::hash,
    der::{self, read},
    provider,
    rejection::Reason,
    tls,
    verify::{RootSource, ServerVerifier},
};
use luthier_env::{Env, hex};
use rustls::{ClientConfig, crypto::CryptoProvider};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::{
    fmt,
    str::FromStr,
    sync::{Arc, OnceLock},
};

/// A token that lets a machine join a cluster: `L1.<CA public key hash>.<id>.<secret>`.
///
/// # Expected flow
/// 1. An administrator creates a bootstrap token (a Secret of type `bootstrap.kubernetes.io/token`)
///    and a `JoinToken` from it.
/// 2. The new machine connects with [`client_config`](Self::client_config). The handshake fails
///    unless the server's certificate chains to a CA with the pinned public key.
/// 3. The machine authenticates with [`bearer`](Self::bearer) and requests its own certificates.
///
/// A token for an additional server has a fifth part: the key that decrypts the
/// [`ControlPlaneKeys`](crate::ControlPlaneKeys).
///
/// # Guarantees
/// No request, and therefore no secret, is sent to a server that fails this verification.
///
/// ```
/// use luthier_pki::JoinToken;
///
/// let token: JoinToken = format!("L1.{}.abcdef.0123456789abcdef", "0".repeat(64)).parse()?;
/// assert_eq!(token.bearer(), "abcdef.0123456789abcdef");
/// # Ok::<(), luthier_pki::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    authority: String,
    id: String,
    secret: String,
    master_key: Option<[u8; 32]>,
}

const VERSION: &str = "L1";

impl JoinToken {
    /// Creates a token that pins `authority`, from the `id` and `secret` of a bootstrap token.
    ///
    /// # Errors
    /// `Malformed` unless `id` has 6 and `secret` 16 characters, all lowercase letters or digits.
    pub fn new(authority: &CertificateAuthority, id: &str, secret: &str) -> Result<Self> {
        format!("{VERSION}.{}.{id}.{secret}", authority.public_key_hash()).parse()
    }

    /// Creates a token like [`new`](Self::new), from the CA certificate as PEM.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed, or as [`new`](Self::new).
    pub fn pinning(certificate_pem: &str, id: &str, secret: &str) -> Result<Self> {
        let hash = Self::hash_of_key(certificate_pem)?;
        format!("{VERSION}.{hash}.{id}.{secret}").parse()
    }

    /// Returns whether this token pins the CA with this certificate.
    ///
    /// # Errors
    /// `Malformed` if the certificate cannot be parsed.
    pub fn pins(&self, certificate_pem: &str) -> Result<bool> {
        Ok(Self::hash_of_key(certificate_pem)? == self.authority)
    }

    fn hash_of_key(certificate_pem: &str) -> Result<String> {
        let malformed =
            |e| Error::new(ErrorKind::Malformed, "read", "CA certificate").with_source(e);
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).map_err(malformed)?;
        read(&der, |c| hash(c.public_key().raw))
    }

    /// Makes this a server token by adding the key that decrypts the control plane keys.
    pub fn for_master(self, key: [u8; 32]) -> Self {
        Self {
            master_key: Some(key),
            ..self
        }
    }

    /// Returns the key that decrypts the control plane keys, if this is a server token.
    pub fn master_key(&self) -> Option<&[u8; 32]> {
        self.master_key.as_ref()
    }

    /// Returns the token's public id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the bootstrap token, `id.secret`, which the API server accepts as a bearer token.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// Returns the id and the secret of `text`, if it has the form of a [`bearer`](Self::bearer).
    pub fn split_bearer(text: &str) -> Option<(&str, &str)> {
        text.split_once('.')
            .filter(|(id, secret)| is_bearer(id, secret))
    }

    /// Returns a TLS configuration that trusts only the pinned CA, and a handle that holds the CA
    /// certificate after the first handshake.
    ///
    /// # Errors
    /// `Crypto` if rustls rejects the configuration.
    pub fn client_config(&self, env: &Env) -> Result<(ClientConfig, PinnedAuthority)> {
        self.client_config_with(env, provider())
    }

    /// Returns a configuration like that of [`client_config`](Self::client_config), with the cipher
    /// suites and key exchange groups of `crypto`.
    ///
    /// # Errors
    /// `Crypto` if rustls rejects the configuration.
    pub fn client_config_with(
        &self,
        env: &Env,
        crypto: Arc<CryptoProvider>,
    ) -> Result<(ClientConfig, PinnedAuthority)> {
        let failed =
            |e| Error::new(ErrorKind::Crypto, "configure", "joining client").with_source(e);
        let pinned = PinnedAuthority::default();
        let verifier = ServerVerifier(Pin {
            hash: self.authority.clone(),
            pinned: pinned.clone(),
        });
        let config = ClientConfig::builder_with_details(crypto, tls::time(env))
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok((config, pinned))
    }
}

impl FromStr for JoinToken {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let key = |text: &&str| {
            let digits = text.as_bytes().as_chunks::<2>().0;
            let byte = |d: &[u8; 2]| u8::from_str_radix(str::from_utf8(d).ok()?, 16).ok();
            let bytes: Option<Vec<_>> = digits.iter().map(byte).collect();
            bytes?.try_into().ok().filter(|_| is_token_part(text, 64))
        };
        match parts[..] {
            [VERSION, authority, id, secret, ref rest @ ..]
                if is_token_part(authority, 64)
                    && is_bearer(id, secret)
                    && (rest.is_empty() || rest.len() == 1 && key(&rest[0]).is_some()) =>
            {
                Ok(Self {
                    authority: authority.to_owned(),
                    id: id.to_owned(),
                    secret: secret.to_owned(),
                    master_key: rest.first().and_then(key),
                })
            }
            // The input may contain a secret, so the error does not include it.
            _ => Err(Error::new(
                ErrorKind::Malformed,
                "read",
                "join token (L1.<hash>.<id>.<secret>)",
            )),
        }
    }
}

fn is_bearer(id: &str, secret: &str) -> bool {
    is_token_part(id, 6) && is_token_part(secret, 16)
}

fn is_token_part(text: &str, length: usize) -> bool {
    let is_allowed = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
    text.len() == length && text.bytes().all(is_allowed)
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            authority,
            id,
            secret,
            master_key,
        } = self;
        write!(f, "{VERSION}.{authority}.{id}.{secret}")?;
        let Some(key) = master_key else { return Ok(()) };
        write!(f, ".{}", hex(key))
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("authority", &self.authority)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// The CA certificate that was verified against a [`JoinToken`] during a handshake.
#[derive(Clone, Debug, Default)]
pub struct PinnedAuthority(Arc<OnceLock<String>>);

impl PinnedAuthority {
    /// Returns the certificate as PEM, or `None` before the first successful handshake.
    pub fn certificate_pem(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

/// The CA among a server's certificates whose public key has the hash of a token.
#[derive(Debug)]
struct Pin {
    hash: String,
    pinned: PinnedAuthority,
}

impl Pin {
    fn find<'a>(&self, shown: &'a [CertificateDer<'a>]) -> Option<&'a CertificateDer<'a>> {
        let is_pinned =
            |c: &x509_parser::prelude::X509Certificate<'_>| hash(c.public_key().raw) == self.hash;
        shown.iter().find(|c| read(c, is_pinned).unwrap_or(false))
    }
}

impl RootSource for Pin {
    fn roots(
        &self,
        leaf: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
    ) -> std::result::Result<Roots, CertificateError> {
        let mismatch = || {
            let why = "the server's certificate authority and the join token do not match";
            CertificateError::new(Reason::Other, why)
        };
        // Only the key is pinned, and anyone can wrap a certificate around it. As the leaf, such a
        // certificate would be recorded although no signature was checked.
        let authority = self.find(shown).filter(|found| found[..] != leaf[..]);
        let authority = authority.ok_or_else(mismatch)?;
        Roots::from_der([authority]).map_err(|_| mismatch())
    }

    fn accepted(&self, shown: &[CertificateDer<'_>]) {
        if let Some(authority) = self.find(shown) {
            let pem = || der::pem("CERTIFICATE", authority);
            self.pinned.0.get_or_init(pem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateTemplate, ServerIdentity, server_config, tls::tests::handshake};

    #[tokio::test(start_paused = true)]
    async fn handshake_succeeds_only_with_pinned_ca() {
        let env = Env::simulated(1);
        let (ca, other) = (
            CertificateAuthority::create(&env, "luthier").unwrap(),
            CertificateAuthority::create(&env, "luthier").unwrap(),
        );
        let serve = |ca: &CertificateAuthority| {
            let own = CertificateTemplate::server("api", ["127.0.0.1"]);
            let identity = ServerIdentity::new(&ca.issue(&env, &own).unwrap()).unwrap();
            server_config(&env, &identity, ca.certificate_pem()).unwrap()
        };
        let token = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let (config, pinned) = token.client_config(&env).unwrap();
        assert_eq!(pinned.certificate_pem(), None);
        let error = handshake(config.clone(), serve(&other)).unwrap_err();
        assert!(error.to_string().contains("join token"), "{error}");
        assert_eq!(pinned.certificate_pem(), None);
        handshake(config, serve(&ca)).unwrap();
        assert_eq!(pinned.certificate_pem(), Some(ca.certificate_pem()));
    }

    #[tokio::test(start_paused = true)]
    async fn pinned_ca_in_chain_that_did_not_sign_leaf_is_rejected() {
        let env = Env::simulated(1);
        let ca = CertificateAuthority::create(&env, "luthier").unwrap();
        let untrusted_ca = CertificateAuthority::create(&env, "luthier").unwrap();
        let mut own = untrusted_ca
            .issue(&env, &CertificateTemplate::server("api", ["127.0.0.1"]))
            .unwrap();
        own.chain_pem += ca.certificate_pem();
        let identity = ServerIdentity::new(&own).unwrap();
        let server = server_config(&env, &identity, untrusted_ca.certificate_pem()).unwrap();
        let token = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let (config, pinned) = token.client_config(&env).unwrap();
        assert!(handshake(config, server).is_err());
        assert_eq!(pinned.certificate_pem(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn server_token_round_trips_its_key() {
        let ca = CertificateAuthority::create(&Env::simulated(1), "luthier").unwrap();
        let agent_token = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let server_token = agent_token.clone().for_master([0xa7; 32]);
        let text = server_token.to_string();
        let read: JoinToken = text.parse().unwrap();
        assert_eq!(read.master_key(), Some(&[0xa7; 32]));
        assert_eq!(
            (read.bearer(), agent_token.master_key()),
            (agent_token.bearer(), None)
        );
        assert!(text[..text.len() - 1].parse::<JoinToken>().is_err());
        assert!(format!("{text}.1").parse::<JoinToken>().is_err());
        assert!(text.replace("a7a7", "axa7").parse::<JoinToken>().is_err());
    }

    #[test]
    fn invalid_token_is_rejected_without_echoing_it() {
        for text in [
            "",
            "L1.a.b.c",
            "abcdef.0123456789abcdef",
            "L2.x.abcdef.0123456789abcdef",
        ] {
            let error = text.parse::<JoinToken>().unwrap_err().to_string();
            assert!(text.is_empty() || !error.contains(text), "{error}");
        }
    }
}
