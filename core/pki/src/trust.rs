//! TLS client configurations for servers that are described in a file, such as a kubeconfig.

use crate::{
    AnyServerCertificate, CertificateError, Error, ErrorKind, Result, Roots,
    credentials::certified_key,
    provider,
    verify::{RootSource, ServerVerifier, UnnamedServerVerifier},
};
use luthier_env::lock;
use rustls::{
    ClientConfig, ConfigBuilder, WantsVersions,
    client::danger::ServerCertVerifier,
    crypto::CryptoProvider,
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::CertificateDer;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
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
    /// Those issued by a CA of the operating system: see [`Roots::system`].
    System,
    /// Those issued by one of these CAs, each in DER. An empty list accepts none.
    Authorities(Vec<Vec<u8>>),
    /// Those issued by a CA in this PEM file, which is read again for each handshake. While it is
    /// unreadable, its last content applies.
    File(PathBuf),
    /// All: the connection is encrypted, but the server is not authenticated.
    Any,
    /// Those issued by one of these CAs.
    Roots(Roots),
    /// Those issued by one of these CAs, whichever server they name.
    AnyName(Roots),
    /// All whose key the server proves to have. The protocol inside the connection must then
    /// authenticate the certificate, as SCRAM does by channel binding.
    AnyKeyHolder,
}

impl Trust {
    /// Returns a client configuration that presents `identity`: a certificate chain and its private
    /// key, both as PEM.
    ///
    /// It uses the process's default crypto provider if one is installed, and otherwise
    /// [`provider`]. It installs none. With either, certificates are verified as by [`Roots`].
    ///
    /// # Errors
    /// `Malformed` if a certificate or the key cannot be read, and `Mismatch` if the key is not the
    /// certificate's.
    pub fn client_config(self, identity: Option<(&[u8], &[u8])>) -> Result<ClientConfig> {
        let provider = CryptoProvider::get_default().map_or_else(provider, Arc::clone);
        let key = identity.map(|(chain, key)| certified_key(chain, key, "client "));
        self.complete(
            ClientConfig::builder_with_provider(provider),
            key.transpose()?,
        )
    }

    pub(crate) fn complete(
        self,
        builder: ConfigBuilder<ClientConfig, WantsVersions>,
        key: Option<CertifiedKey>,
    ) -> Result<ClientConfig> {
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(|e| Error::new(ErrorKind::Crypto, "configure", "client").with_source(e))?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier()?);
        Ok(match key {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        })
    }

    pub(crate) fn verifier(self) -> Result<Arc<dyn ServerCertVerifier>> {
        let roots = match self {
            Self::System => Roots::system(),
            Self::Authorities(all) if all.is_empty() => Roots::default(),
            Self::Authorities(all) => Roots::from_der(all)?,
            Self::Roots(roots) => roots,
            Self::File(path) => return Ok(Arc::new(ServerVerifier(Reloading::open(path)?))),
            Self::AnyName(roots) => return Ok(Arc::new(UnnamedServerVerifier(Some(roots)))),
            Self::AnyKeyHolder => return Ok(Arc::new(UnnamedServerVerifier(None))),
            Self::Any => return Ok(Arc::new(AnyServerCertificate)),
        };
        Ok(Arc::new(ServerVerifier(roots)))
    }
}

/// The CAs of [`Trust::File`].
#[derive(Debug)]
struct Reloading {
    path: PathBuf,
    last: Mutex<Roots>,
}

impl Reloading {
    fn open(path: PathBuf) -> Result<Self> {
        Ok(Self {
            last: Mutex::new(Self::load(&path)?),
            path,
        })
    }

    fn load(path: &Path) -> Result<Roots> {
        let error = |kind| Error::new(kind, "trust", path.display().to_string());
        let pem = crate::read_pem(path).map_err(|e| error(ErrorKind::Io).with_source(e))?;
        Roots::from_pem(pem.as_bytes()).map_err(|e| error(ErrorKind::Malformed).with_source(e))
    }
}

impl RootSource for Reloading {
    fn roots(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
    ) -> std::result::Result<Roots, CertificateError> {
        let loaded = Self::load(&self.path);
        let mut last = lock(&self.last);
        match loaded {
            Ok(new) => *last = new,
            Err(e) => tracing::warn!("keeping the last CAs: {}", luthier_env::error_chain(&e)),
        }
        Ok(last.clone())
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
