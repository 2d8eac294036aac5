//! The TLS modes of libpq, on rustls.
//!
//! Sources: PostgreSQL's manual, "SSL Support", and RFC 5929 for channel binding.

use crate::parameters::{Parameters, invalid};
use futures::future::BoxFuture;
use luthier_pki::{Roots, Trust, read_pem};
use luthier_store::Result;
use ring::digest;
use rustls::{ClientConfig, pki_types::ServerName};
use std::{
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::{
    Socket,
    config::SslMode,
    tls::{self, ChannelBinding, MakeTlsConnect, TlsConnect},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const MODES: [&str; 6] = [
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];

/// The TLS parameters of a URL.
#[derive(Debug)]
pub(crate) struct TlsSettings {
    /// The ways to connect to a host, in the order in which they are tried.
    pub(crate) attempts: &'static [SslMode],
    verification: Verification,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

#[derive(Debug)]
enum Verification {
    None,
    /// The issuer, against the CAs in this file.
    Issuer(PathBuf),
    /// The issuer and the name, against the CAs in this file or else the system's.
    Full(Option<PathBuf>),
}

impl TlsSettings {
    pub(crate) fn take_from(parameters: &mut Parameters) -> Result<Self> {
        let roots = parameters.take("sslrootcert");
        let has_system_roots = roots.as_deref() == Some("system");
        let roots = roots.filter(|_| !has_system_roots).map(PathBuf::from);
        let default_mode = if has_system_roots {
            "verify-full"
        } else {
            "prefer"
        };
        let mode = parameters.take_one_of("sslmode", &MODES)?;
        let mode = mode.as_deref().unwrap_or(default_mode);

        let verification = match (mode, roots) {
            ("verify-full", roots) => Verification::Full(roots),
            _ if has_system_roots => {
                return Err(invalid("sslrootcert=system needs sslmode=verify-full"));
            }
            ("verify-ca", None) => return Err(invalid("sslmode=verify-ca needs sslrootcert")),
            ("disable", _) | (_, None) => Verification::None,
            (_, Some(roots)) => Verification::Issuer(roots),
        };
        let attempts: &[SslMode] = match mode {
            "disable" => &[SslMode::Disable],
            "allow" => &[SslMode::Disable, SslMode::Require],
            "prefer" => &[SslMode::Prefer, SslMode::Disable],
            _ => &[SslMode::Require],
        };
        Ok(Self {
            attempts,
            verification,
            certificate: parameters.take("sslcert").map(PathBuf::from),
            key: parameters.take("sslkey").map(PathBuf::from),
        })
    }

    pub(crate) fn is_required(&self) -> bool {
        self.attempts == [SslMode::Require]
    }

    /// Reads the files. Each connection does so again, and thereby follows a renewal.
    pub(crate) fn load(&self) -> Result<Connector, BoxError> {
        let trust = match &self.verification {
            Verification::None => Trust::AnyKeyHolder,
            Verification::Issuer(file) => Trust::AnyName(read_roots(file)?),
            Verification::Full(Some(file)) => Trust::Roots(read_roots(file)?),
            Verification::Full(None) => Trust::System,
        };
        let mut config = match (&self.certificate, &self.key) {
            (None, None) => trust.client_config(None)?,
            (None, _) | (_, None) => return Err("sslcert and sslkey must be given together".into()),
            (Some(certificate), Some(key)) => {
                let certificate = read(certificate)?;
                let key = read(key)?;
                trust.client_config(Some((certificate.as_bytes(), key.as_bytes())))?
            }
        };
        // PostgreSQL demands it with `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Connector {
            config: Arc::new(config),
            host: String::new(),
        })
    }
}

fn read(file: &Path) -> Result<String, BoxError> {
    read_pem(file).map_err(|e| format!("{}: {e}", file.display()).into())
}

fn read_roots(file: &Path) -> Result<Roots, BoxError> {
    let roots = Roots::from_pem(read(file)?.as_bytes());
    roots.map_err(|e| format!("{}: {}", file.display(), luthier_env::error_chain(&e)).into())
}

/// The adapter through which tokio-postgres uses rustls.
#[derive(Clone)]
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    host: String,
}

impl MakeTlsConnect<Socket> for Connector {
    type Stream = Stream;
    type TlsConnect = Self;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<Self> {
        Ok(Self {
            config: self.config.clone(),
            host: host.to_owned(),
        })
    }
}

impl TlsConnect<Socket> for Connector {
    type Stream = Stream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(async move {
            let name = ServerName::try_from(self.host).map_err(io::Error::other)?;
            let stream = TlsConnector::from(self.config).connect(name, socket).await;
            stream.map(Stream)
        })
    }
}

pub(crate) struct Stream(TlsStream<Socket>);

impl tls::TlsStream for Stream {
    fn channel_binding(&self) -> ChannelBinding {
        let chain = self.0.get_ref().1.peer_certificates();
        let hash = chain.and_then(|chain| end_point_hash(chain.first()?));
        hash.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Hashes a certificate with the function of its own signature, or SHA-256 in place of a weaker one.
fn end_point_hash(certificate: &[u8]) -> Option<Vec<u8>> {
    const RSA: &str = "1.2.840.113549.1.1.";
    const ECDSA: &str = "1.2.840.10045.4.";

    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let signature = parsed.signature_algorithm.algorithm.to_id_string();
    let algorithm = match (signature.strip_prefix(RSA), signature.strip_prefix(ECDSA)) {
        (Some("4" | "5" | "11"), _) | (_, Some("1" | "3.2")) => &digest::SHA256,
        (Some("12"), _) | (_, Some("3.3")) => &digest::SHA384,
        (Some("13"), _) | (_, Some("3.4")) => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(algorithm, certificate).as_ref().to_vec())
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
