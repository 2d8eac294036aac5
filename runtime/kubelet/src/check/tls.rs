//! TLS for probes and hooks. The server's certificate is not verified.

use super::Duplex;
use luthier_pki::{AnyServerCertificate, provider};
use rustls::{ClientConfig, InvalidMessage, pki_types::ServerName};
use std::{io, sync::Arc};

pub(super) async fn connect(plain: Box<dyn Duplex>, host: &str) -> io::Result<Box<dyn Duplex>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServerCertificate))
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(Box::new(connector.connect(name, plain).await?))
}

/// Returns whether a handshake failed because the response was not TLS.
pub(super) fn peer_is_plain(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|e| e.downcast_ref());
    cause
        == Some(&rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType,
        ))
}
