//! TLS for probes and hooks. The server's certificate is not verified.

use super::Duplex;
use luthier_pki::{Trust, explain_tls_error};
use rustls::{InvalidMessage, pki_types::ServerName};
use std::{io, sync::Arc};

pub(super) async fn connect(plain: Box<dyn Duplex>, host: &str) -> io::Result<Box<dyn Duplex>> {
    let config = Trust::Any.client_config(None).map_err(io::Error::other)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(Box::new(connector.connect(name, plain).await?))
}

/// Describes a failed handshake.
pub(super) fn explain(error: &io::Error) -> String {
    explain_tls_error(error).unwrap_or_else(|| error.to_string())
}

/// Returns whether a handshake failed because the response was not TLS.
pub(super) fn peer_is_plain(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|e| e.downcast_ref());
    cause
        == Some(&rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType,
        ))
}
