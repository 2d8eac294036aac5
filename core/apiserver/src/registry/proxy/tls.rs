//! TLS to an application behind a proxy.
//!
//! As in Kubernetes, the connection is encrypted but the application is not authenticated: a pod's
//! certificate comes from no authority that the API server knows. No credentials are sent on it.

use crate::nodes::NodeStream;
use luthier_pki::AnyServerCertificate;
use rustls::{ClientConfig, pki_types::ServerName};
use std::{io, net::IpAddr, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub(super) async fn connect(stream: TcpStream, ip: IpAddr) -> io::Result<NodeStream> {
    let config = ClientConfig::builder_with_provider(luthier_pki::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServerCertificate))
        .with_no_client_auth();
    let connecting = TlsConnector::from(Arc::new(config)).connect(ServerName::from(ip), stream);
    Ok(Box::new(connecting.await?))
}
