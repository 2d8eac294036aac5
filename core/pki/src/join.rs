use crate::{Authority, Error, ErrorKind, Result, authority::hash, credentials::read, der, tls};
use luthier_env::Env;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use std::{
    fmt,
    str::FromStr,
    sync::{Arc, OnceLock},
};

/// By which a machine joins a cluster: `L1.<hash of the authority's public key>.<id>.<secret>`.
///
/// # Expected flow
/// 1. Someone who may makes a bootstrap token (a Secret of type `bootstrap.kubernetes.io/token`) and a `JoinToken` of it.
/// 2. The new machine connects with [`client_config`](Self::client_config). The handshake ends with an error unless the
///    server's certificate leads to an authority whose public key has the hash.
/// 3. It shows [`bearer`](Self::bearer) as its bearer token and asks for certificates of its own.
///
/// One with which a machine becomes a master has a fifth part: the key of what [all masters share](crate::MasterKeys).
///
/// # Guarantees
/// No request, and so no secret, is sent to a server that cannot prove to belong to the cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    authority: String,
    id: String,
    secret: String,
    master_key: Option<[u8; 32]>,
}

const VERSION: &str = "L1";

impl JoinToken {
    /// For the cluster of this authority. `id` (6) and `secret` (16 characters) are a bootstrap token's: lower case letters and digits.
    ///
    /// # Errors
    /// `Malformed` when they are not.
    pub fn new(authority: &Authority, id: &str, secret: &str) -> Result<Self> {
        format!("{VERSION}.{}.{id}.{secret}", authority.public_key_hash()).parse()
    }

    /// The same for whoever knows only the authority's certificate, as PEM.
    ///
    /// # Errors
    /// `Malformed` when it is no certificate, or as [`new`](Self::new).
    pub fn pinning(certificate_pem: &str, id: &str, secret: &str) -> Result<Self> {
        let hash = Self::hash_of_key(certificate_pem)?;
        format!("{VERSION}.{hash}.{id}.{secret}").parse()
    }

    /// Whether it is for the cluster whose authority has this certificate.
    ///
    /// # Errors
    /// `Malformed` when it is no certificate.
    pub fn pins(&self, certificate_pem: &str) -> Result<bool> {
        Ok(Self::hash_of_key(certificate_pem)? == self.authority)
    }

    fn hash_of_key(certificate_pem: &str) -> Result<String> {
        let malformed =
            |e| Error::new(ErrorKind::Malformed, "read", "certificate of the authority").because(e);
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).map_err(malformed)?;
        read(&der, |c| hash(c.public_key().raw))
    }

    /// Lets the machine become a master: with this key it opens what the others share.
    pub fn for_master(self, key: [u8; 32]) -> Self {
        Self {
            master_key: Some(key),
            ..self
        }
    }

    /// The key of what all masters share, if the token has it.
    pub fn master_key(&self) -> Option<&[u8; 32]> {
        self.master_key.as_ref()
    }

    /// The id, which is no secret.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The bootstrap token, `id.secret`, that the API takes as bearer token.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// For a first connection: trusts the authority with the right public key, and lets the caller have its certificate afterwards.
    ///
    /// # Errors
    /// `Crypto` when rustls refuses.
    pub fn client_config(&self, env: &Env) -> Result<(ClientConfig, PinnedAuthority)> {
        let failed = |e| Error::new(ErrorKind::Crypto, "configure", "joining client").because(e);
        let seen = PinnedAuthority::default();
        let verifier = Pinned {
            hash: self.authority.clone(),
            seen: seen.clone(),
            provider: tls::provider(),
        };
        let config = ClientConfig::builder_with_details(tls::provider(), tls::time(env))
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok((config, seen))
    }
}

impl FromStr for JoinToken {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let plain = |s: &str, len: usize| {
            let ok = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
            s.len() == len && s.bytes().all(ok)
        };
        let parts: Vec<&str> = text.trim().split('.').collect();
        let key = |text: &&str| {
            let digits = text.as_bytes().as_chunks::<2>().0;
            let byte = |d: &[u8; 2]| u8::from_str_radix(str::from_utf8(d).ok()?, 16).ok();
            let bytes: Option<Vec<_>> = digits.iter().map(byte).collect();
            bytes?.try_into().ok().filter(|_| plain(text, 64))
        };
        match parts[..] {
            [VERSION, authority, id, secret, ref rest @ ..]
                if plain(authority, 64)
                    && plain(id, 6)
                    && plain(secret, 16)
                    && (rest.is_empty() || rest.len() == 1 && key(&rest[0]).is_some()) =>
            {
                Ok(Self {
                    authority: authority.to_owned(),
                    id: id.to_owned(),
                    secret: secret.to_owned(),
                    master_key: rest.first().and_then(key),
                })
            }
            // The text may hold a secret, so it is not repeated.
            _ => Err(Error::new(
                ErrorKind::Malformed,
                "read",
                "join token (L1.<hash>.<id>.<secret>)",
            )),
        }
    }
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
        f.write_str(".")?;
        key.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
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

/// The authority that a server proved to belong to, once a handshake with a [`JoinToken`] was done.
#[derive(Clone, Debug, Default)]
pub struct PinnedAuthority(Arc<OnceLock<String>>);

impl PinnedAuthority {
    /// Its certificate as PEM; nothing before the first handshake.
    pub fn certificate_pem(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

#[derive(Debug)]
struct Pinned {
    hash: String,
    seen: PinnedAuthority,
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        let authority = intermediates
            .iter()
            .find(|c| read(c, |c| hash(c.public_key().raw)).is_ok_and(|found| found == self.hash));
        let Some(authority) = authority else {
            let subject = "the server's certificate authority and the join token";
            let error = Error::new(ErrorKind::Mismatch, "compare", subject);
            let error = CertificateError::Other(OtherError(Arc::new(error)));
            return Err(rustls::Error::InvalidCertificate(error));
        };
        let pem = der::pem("CERTIFICATE", authority);
        let general = |e: String| rustls::Error::General(e);
        let roots = tls::roots(&pem).map_err(|e| general(e.to_string()))?;
        WebPkiServerVerifier::builder_with_provider(roots, self.provider.clone())
            .build()
            .map_err(|e| general(e.to_string()))?
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;
        let _ = self.seen.0.set(pem); // a later handshake found the same key
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ServerIdentity, Template, server_config, tls::tests::handshake};

    #[tokio::test(start_paused = true)]
    async fn a_machine_that_joins_finds_out_whether_it_talks_to_the_right_cluster() {
        let env = Env::simulated(1);
        let (ca, other) = (
            Authority::create(&env, "luthier").unwrap(),
            Authority::create(&env, "luthier").unwrap(),
        );
        let serve = |ca: &Authority| {
            let own = Template::server("api", ["127.0.0.1"]);
            let identity = ServerIdentity::new(&ca.issue(&env, &own).unwrap()).unwrap();
            server_config(&env, &identity, ca.certificate_pem()).unwrap()
        };
        let token = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let (config, seen) = token.client_config(&env).unwrap();
        assert_eq!(seen.certificate_pem(), None);
        let refused = handshake(config.clone(), serve(&other)).unwrap_err();
        assert!(refused.to_string().contains("join token"), "{refused}");
        assert_eq!(seen.certificate_pem(), None);
        handshake(config, serve(&ca)).unwrap();
        assert_eq!(seen.certificate_pem(), Some(ca.certificate_pem()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_merely_shows_the_right_authority_is_refused() {
        let env = Env::simulated(1);
        let ca = Authority::create(&env, "luthier").unwrap();
        let liar = Authority::create(&env, "luthier").unwrap();
        let mut own = liar
            .issue(&env, &Template::server("api", ["127.0.0.1"]))
            .unwrap();
        own.chain_pem += ca.certificate_pem();
        let identity = ServerIdentity::new(&own).unwrap();
        let server = server_config(&env, &identity, liar.certificate_pem()).unwrap();
        let token = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let (config, seen) = token.client_config(&env).unwrap();
        assert!(handshake(config, server).is_err());
        assert_eq!(seen.certificate_pem(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_masters_token_carries_a_key() {
        let ca = Authority::create(&Env::simulated(1), "luthier").unwrap();
        let worker = JoinToken::new(&ca, "abcdef", "0123456789abcdef").unwrap();
        let master = worker.clone().for_master([0xa7; 32]);
        let text = master.to_string();
        let read: JoinToken = text.parse().unwrap();
        assert_eq!(read.master_key(), Some(&[0xa7; 32]));
        assert_eq!(
            (read.bearer(), worker.master_key()),
            (worker.bearer(), None)
        );
        assert!(text[..text.len() - 1].parse::<JoinToken>().is_err());
        assert!(format!("{text}.1").parse::<JoinToken>().is_err());
        assert!(text.replace("a7a7", "axa7").parse::<JoinToken>().is_err());
    }

    #[test]
    fn what_is_no_token_is_refused_without_repeating_it() {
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
