//! TLS settings for one registry host. The crypto provider is ring, passed explicitly.

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

/// The CA bundles of Debian, Fedora, SUSE, RHEL and Alpine. The first that exists is used.
const SYSTEM_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The machine's CA certificates, read at the first TLS handshake. There may be none.
#[derive(Debug, Default)]
pub(super) struct SystemRoots {
    /// A CA bundle that replaces the default ones.
    file: Option<PathBuf>,
    /// Directories with additional certificate files.
    directories: Vec<PathBuf>,
    loaded: OnceLock<RootCertStore>,
}

impl SystemRoots {
    pub(super) fn from_environment() -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let directories = variable("SSL_CERT_DIR");
        Self {
            file: variable("SSL_CERT_FILE").map(Into::into),
            directories: directories.iter().flat_map(std::env::split_paths).collect(),
            loaded: OnceLock::new(),
        }
    }

    fn get(&self) -> &RootCertStore {
        self.loaded.get_or_init(|| {
            let usual = || {
                SYSTEM_BUNDLES
                    .iter()
                    .map(PathBuf::from)
                    .find(|p| p.exists())
            };
            let listed = self.directories.iter().flat_map(fs::read_dir).flatten();
            let listed = listed.flatten().map(|entry| entry.path());
            let mut roots = RootCertStore::empty();
            for file in self.file.clone().or_else(usual).into_iter().chain(listed) {
                match certificates(&file) {
                    Ok(found) => drop(roots.add_parsable_certificates(found)),
                    Err(error) => tracing::warn!(error, "skipping system CA certificates"),
                }
            }
            roots
        })
    }
}

/// The `tls` section of one host, with its files read.
#[derive(Clone, Debug, Default)]
pub(super) struct Tls {
    /// The CAs that are trusted in addition to the system's.
    authorities: Vec<CertificateDer<'static>>,
    identity: Option<Arc<CertifiedKey>>,
    skip_verify: bool,
}

impl Tls {
    pub(super) fn load(
        ca_file: Option<&Path>,
        cert_and_key: Option<(&Path, &Path)>,
        skip_verify: bool,
    ) -> Result<Self, String> {
        let authorities = ca_file.map(certificates).transpose();
        let authorities = (authorities.map_err(|e| format!("ca_file: {e}"))?).unwrap_or_default();
        for certificate in &authorities {
            let added = RootCertStore::empty().add(certificate.clone());
            added.map_err(|e| format!("ca_file: {e}"))?;
        }
        let identity = cert_and_key.map(|(cert, key)| {
            let chain = certificates(cert).map_err(|e| format!("cert_file: {e}"))?;
            let key = PrivateKeyDer::from_pem_file(key)
                .map_err(|e| format!("key_file: {}: expected a PEM key: {e}", key.display()))?;
            CertifiedKey::from_der(chain, key, &provider())
                .map_err(|e| format!("cert_file and key_file are not a usable pair: {e}"))
        });
        Ok(Self {
            authorities,
            identity: identity.transpose()?.map(Arc::new),
            skip_verify,
        })
    }

    pub(super) fn client_config(&self, system: &Arc<SystemRoots>) -> Result<ClientConfig, Error> {
        let provider = provider();
        let verifier = Verifier {
            tls: self.clone(),
            system: system.clone(),
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        Ok(match self.identity.clone() {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        })
    }
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but needs only a C compiler to build"
)]
fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match found.map_err(|e| format!("{}: {e}", path.display()))? {
        none if none.is_empty() => Err(format!("{} has no PEM certificate", path.display())),
        found => Ok(found),
    }
}

/// rustls's WebPKI verification, for any number of roots.
#[derive(Debug)]
struct Verifier {
    tls: Tls,
    system: Arc<SystemRoots>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.tls.skip_verify {
            return Ok(ServerCertVerified::assertion());
        }
        let mut roots = self.system.get().clone();
        roots.add_parsable_certificates(self.tls.authorities.iter().cloned());
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let all = self.algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, all) {
            // `openssl req -x509` marks a self-signed server certificate as a CA. Go accepts one
            // that is itself trusted; webpki rejects it, after it has checked the dates.
            Err(Error::InvalidCertificate(CertificateError::Other(e)))
                if format!("{e:?}").contains("CaUsedAsEndEntity")
                    && self.tls.authorities.iter().any(|ca| ca == end_entity) => {}
            other => other?,
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.tls.skip_verify {
            // Without a trusted certificate the signature proves nothing, and X.509 v1 would fail
            true => Ok(HandshakeSignatureValid::assertion()),
            false => {
                crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
            }
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.tls.skip_verify {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => {
                crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
            }
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
