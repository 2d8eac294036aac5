//! TLS client configurations for servers that are described in a file, such as a kubeconfig.

use crate::{AnyServerCertificate, Error, ErrorKind, Result, provider};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use rustls_platform_verifier::Verifier;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

/// The server certificates that a client accepts.
///
/// ```
/// use luthier_pki::Trust;
///
/// let config = Trust::Any.client_config(None)?;
/// assert!(!config.client_auth_cert_resolver.has_certs());
/// assert!(rustls::crypto::CryptoProvider::get_default().is_none());
/// # Ok::<(), luthier_pki::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Trust {
    /// Those that the operating system trusts.
    System,
    /// Those issued by one of these CAs, each in DER. An empty list accepts none.
    Authorities(Vec<Vec<u8>>),
    /// Those issued by a CA in this PEM file, which is read again for each handshake. While it is
    /// unreadable, its last content applies.
    File(PathBuf),
    /// All: the connection is encrypted, but the server is not authenticated.
    Any,
}

impl Trust {
    /// Returns a client configuration that presents `identity`: a certificate chain and its private
    /// key, both as PEM.
    ///
    /// It uses the process's default crypto provider if one is installed, and otherwise
    /// [`provider`]. It installs none.
    ///
    /// # Errors
    /// `Malformed` if a certificate or the key cannot be read, and `Mismatch` if the key is not the
    /// certificate's.
    pub fn client_config(self, identity: Option<(&[u8], &[u8])>) -> Result<ClientConfig> {
        let provider = CryptoProvider::get_default().map_or_else(provider, Arc::clone);
        let failed = |e| Error::new(ErrorKind::Crypto, "configure", "client").with_source(e);
        let builder = ClientConfig::builder_with_provider(provider.clone());
        let builder = builder.with_safe_default_protocol_versions();
        let builder = builder.map_err(failed)?;
        let verified_by = |verifier: Arc<dyn ServerCertVerifier>| {
            let builder = builder.clone().dangerous();
            builder.with_custom_certificate_verifier(verifier)
        };
        let builder = match self {
            Self::System => verified_by(Arc::new(Verifier::new(provider).map_err(failed)?)),
            Self::Authorities(all) => builder.with_root_certificates(roots(all, "authority")?),
            Self::File(path) => verified_by(Arc::new(Reloading::open(path, provider)?)),
            Self::Any => verified_by(Arc::new(AnyServerCertificate)),
        };
        let Some((chain, key)) = identity else {
            return Ok(builder.with_no_client_auth());
        };
        let malformed = |subject| Error::new(ErrorKind::Malformed, "read", subject);
        let chain = CertificateDer::pem_slice_iter(chain).collect::<std::result::Result<_, _>>();
        let chain: Vec<_> = chain.map_err(|e| malformed("client certificate").with_source(e))?;
        if chain.is_empty() {
            return Err(malformed("client certificate"));
        }
        let key = PrivateKeyDer::from_pem_slice(key);
        let key = key.map_err(|e| malformed("client key").with_source(e))?;
        builder.with_client_auth_cert(chain, key).map_err(|e| {
            Error::new(ErrorKind::Mismatch, "use", "client certificate and key").with_source(e)
        })
    }
}

fn roots(all: Vec<impl Into<CertificateDer<'static>>>, subject: &str) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in all {
        let added = roots.add(certificate.into());
        added.map_err(|e| Error::new(ErrorKind::Malformed, "trust", subject).with_source(e))?;
    }
    Ok(roots)
}

/// The verifier of [`Trust::File`].
#[derive(Debug)]
struct Reloading {
    path: PathBuf,
    provider: Arc<CryptoProvider>,
    last: Mutex<Arc<WebPkiServerVerifier>>,
}

impl Reloading {
    fn open(path: PathBuf, provider: Arc<CryptoProvider>) -> Result<Self> {
        Ok(Self {
            last: Mutex::new(Self::load(&path, &provider)?),
            path,
            provider,
        })
    }

    fn load(path: &Path, provider: &Arc<CryptoProvider>) -> Result<Arc<WebPkiServerVerifier>> {
        let subject = path.display().to_string();
        let error = |kind| Error::new(kind, "trust", &subject);
        let pem = std::fs::read(path).map_err(|e| error(ErrorKind::Io).with_source(e))?;
        let all = CertificateDer::pem_slice_iter(&pem).collect::<std::result::Result<Vec<_>, _>>();
        let all = all.map_err(|e| error(ErrorKind::Malformed).with_source(e))?;
        let roots = Arc::new(roots(all, &subject)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        verifier.map_err(|e| error(ErrorKind::Malformed).with_source(e))
    }

    fn last(&self) -> Arc<WebPkiServerVerifier> {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.clone()
    }
}

impl ServerCertVerifier for Reloading {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        match Self::load(&self.path, &self.provider) {
            Ok(new) => *self.last.lock().unwrap_or_else(PoisonError::into_inner) = new,
            Err(e) => tracing::warn!("keeping the last CAs: {}", luthier_env::error_chain(&e)),
        }
        let verifier = self.last();
        verifier.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let verifier = self.last();
        verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let verifier = self.last();
        verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.last().supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        CertificateAuthority, CertificateTemplate, ServerIdentity, server_config,
        tls::tests::handshake,
    };
    use luthier_env::Env;

    #[tokio::test]
    async fn trusted_file_follows_a_rotation_and_survives_its_removal() {
        let (env, file) = (Env::real(), tempfile::NamedTempFile::new().unwrap());
        let [old, new] = ["a", "b"].map(|name| CertificateAuthority::create(&env, name).unwrap());
        let identity = new.issue(&env, &CertificateTemplate::server("x", ["127.0.0.1"]));
        let identity = ServerIdentity::new(&identity.unwrap()).unwrap();
        let server = server_config(&env, &identity, new.certificate_pem()).unwrap();

        std::fs::write(&file, old.certificate_pem()).unwrap();
        let client = Trust::File(file.path().into()).client_config(None).unwrap();
        assert!(handshake(client.clone(), server.clone()).is_err());
        std::fs::write(&file, new.certificate_pem()).unwrap();
        handshake(client.clone(), server.clone()).unwrap();
        drop(file);
        handshake(client, server.clone()).unwrap();

        let nobody = Trust::Authorities(vec![]).client_config(None).unwrap();
        assert!(handshake(nobody, server).is_err());
    }
}
