//! TLS for outgoing connections.

use super::{lock, nodes::NodeStream};
use luthier_env::{Env, error_chain};
use luthier_pki::{AnyServerCertificate, Credentials, ServerIdentity, provider};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const MAX_CONFIGS: usize = 64;

/// The trust and the client certificate of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) server_name: Arc<str>,
    /// PEM; empty for the system's roots.
    pub(super) authorities: Arc<[u8]>,
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) is_unverified: bool,
}

impl Options {
    pub(super) fn new(server_name: &str) -> Self {
        Self {
            server_name: server_name.into(),
            ..Self::default()
        }
    }

    fn config(&self, env: &Env) -> Result<ClientConfig, String> {
        let verifier: Arc<dyn ServerCertVerifier> = match self.is_unverified {
            true => Arc::new(AnyServerCertificate),
            false => Arc::new(Verifier::new(env, &self.authorities)?),
        };
        let builder =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match self.credentials.as_deref().map(ServerIdentity::new) {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(
                identity.map_err(|error| error_chain(&error))?,
            )),
            None => builder.with_no_client_auth(),
        };
        // A resumed session would outlive the certificates.
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// The latest configurations. Making one may read all of the system's roots.
#[derive(Debug, Default)]
pub(super) struct Configs(Mutex<VecDeque<(Options, Arc<ClientConfig>)>>);

impl Configs {
    pub(super) fn get(&self, env: &Env, options: &Options) -> Result<Arc<ClientConfig>, String> {
        let key = Options {
            server_name: Arc::default(),
            ..options.clone()
        };
        if let Some((_, config)) = lock(&self.0).iter().find(|(other, _)| *other == key) {
            return Ok(config.clone());
        }
        let config = Arc::new(key.config(env)?);
        let mut all = lock(&self.0);
        all.push_front((key, config.clone()));
        all.truncate(MAX_CONFIGS);
        Ok(config)
    }
}

pub(super) async fn connect(
    options: &Options,
    config: Arc<ClientConfig>,
    stream: TcpStream,
) -> Result<NodeStream, String> {
    let name = ServerName::try_from(options.server_name.to_string());
    let name = name.map_err(|error| format!("tls: {:?}: {error}", options.server_name))?;
    let error = match TlsConnector::from(config).connect(name, stream).await {
        Ok(stream) => return Ok(Box::new(stream)),
        Err(error) => error,
    };
    // Installers retry on Go's text while a CA bundle is being injected.
    let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "certificate signed by unknown authority".to_owned(),
        Some(Error::InvalidCertificate(cause)) => cause.to_string(),
        _ => return Err(format!("tls: {error}")),
    };
    Err(format!("tls: failed to verify certificate: x509: {cause}"))
}

/// Checks that a CA bundle is empty or has a usable certificate.
pub(crate) fn check_authorities(pem: &[u8]) -> Result<(), String> {
    if pem.is_empty() {
        Ok(())
    } else {
        read_bundle(pem).map(drop)
    }
}

/// Reads a bundle as Go does, which skips the blocks that it cannot parse.
pub(crate) fn read_bundle(
    pem: &[u8],
) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), String> {
    let blocks = memchr::memmem::find_iter(pem, b"-----BEGIN ").count();
    let all = Vec::from_iter(CertificateDer::pem_slice_iter(pem).take(blocks).flatten());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(all.iter().cloned());
    match roots.is_empty() {
        true => Err("unable to load root certificates: unable to parse bytes as PEM block".into()),
        false => Ok((roots, all)),
    }
}

/// A verifier by the server's clock. Like Go and unlike webpki, it accepts a certificate that is
/// itself in the bundle, such as one from `openssl req -x509`.
#[derive(Debug)]
struct Verifier {
    env: Env,
    chains: Arc<dyn ServerCertVerifier>,
    bundle: Vec<CertificateDer<'static>>,
}

impl Verifier {
    fn new(env: &Env, pem: &[u8]) -> Result<Self, String> {
        let env = env.clone();
        if pem.is_empty() {
            let system = rustls_platform_verifier::Verifier::new(provider());
            let system = system.map_err(|error| {
                format!("no CA bundle is set, and the system's roots cannot be loaded: {error}")
            })?;
            return Ok(Self {
                env,
                chains: Arc::new(system),
                bundle: Vec::new(),
            });
        }
        let (roots, bundle) = read_bundle(pem)?;
        let chains =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        Ok(Self {
            env,
            chains: chains.map_err(|error| error.to_string())?,
            bundle,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let now = UnixTime::since_unix_epoch(Duration::from_nanos(self.env.wall().0));
        let (_, parsed) =
            x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
        if !self.bundle.iter().any(|trusted| trusted[..] == leaf[..]) {
            // webpki would report that a self-signed certificate is a CA, which hides the remedy.
            if parsed.is_ca() && parsed.issuer() == parsed.subject() {
                return Err(CertificateError::UnknownIssuer.into());
            }
            return self
                .chains
                .verify_server_cert(leaf, intermediates, name, ocsp, now);
        }
        let (validity, now) = (parsed.validity(), now.as_secs() as i64);
        let usage = parsed
            .extended_key_usage()
            .map_err(|_| CertificateError::BadEncoding)?;
        if now < validity.not_before.timestamp() {
            Err(CertificateError::NotValidYet.into())
        } else if now > validity.not_after.timestamp() {
            Err(CertificateError::Expired.into())
        } else if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
            Err(CertificateError::InvalidPurpose.into())
        } else {
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
            Ok(ServerCertVerified::assertion())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
