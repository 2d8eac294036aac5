//! The server's side of a program's TLS connections.

use super::{Instance, mocks::split_host};
use crate::{faults::Gap, shared::Shared};
use luthier_apiserver::nodes::NodeStream;
use luthier_env::{Cancel, select};
use luthier_pki::ServerIdentity;
use std::{io, sync::Arc};
use tokio::sync::RwLock;
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        self, AlertDescription as Alert, NamedGroup, PeerIncompatible, ServerConfig,
        server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
        sign::CertifiedKey,
    },
};

const UNTRUSTED: &str = "the program does not trust the run's certificate authority. Its roots \
    may be compiled in, as with webpki-roots: let it read the system's roots or SSL_CERT_FILE";

/// The handshakes of one instance that are under way.
#[derive(Default)]
pub(super) struct Handshakes {
    exited: Cancel,
    /// Each one holds a share.
    open: RwLock<()>,
}

impl Handshakes {
    /// Lets each one read the last bytes of a program that has exited. One that rejects a
    /// certificate often exits at once, and its alert is then the cause to report.
    pub(super) async fn finish(&self) {
        self.exited.cancel();
        drop(self.open.write().await);
    }
}

/// Completes a handshake as `host`, with the first of `protocols` that the client offers by ALPN.
/// A failure is recorded for the report.
pub(super) async fn accept(
    instance: &Instance,
    host: &str,
    protocols: &[&str],
    stream: NodeStream,
) -> io::Result<NodeStream> {
    let name = split_host(host).0.trim_matches(['[', ']']).to_owned();
    let shared = instance.supervisor.shared.clone();
    let mut provider = Arc::unwrap_or_clone(luthier_pki::provider());
    // rustls would ask for P-384, which costs a round trip and milliseconds.
    provider
        .kx_groups
        .retain(|group| matches!(group.name(), NamedGroup::X25519 | NamedGroup::secp256r1));
    let mut config = ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Issuer { shared, name }));
    config.alpn_protocols = protocols
        .iter()
        .map(|name| name.as_bytes().into())
        .collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;

    let _share = instance.handshakes.open.read().await;
    let handshake = TlsAcceptor::from(Arc::new(config)).accept(stream);
    let result = select! {
        result = handshake => Some(result),
        () = instance.handshakes.exited.cancelled() => None,
    };
    let error = match result.ok_or(io::ErrorKind::UnexpectedEof)? {
        Ok(stream) => return Ok(Box::new(stream)),
        Err(error) => error,
    };
    if !instance.dead.is_cancelled() {
        let text = format!("TLS to {host} failed: {}", explain(&error));
        instance.record_refusal(text.clone(), Gap::Other(text));
    }
    Err(error)
}

fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(
            Alert::UnknownCA | Alert::BadCertificate | Alert::CertificateUnknown,
        )) => UNTRUSTED.to_owned(),
        Some(rustls::Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon)) => {
            "the program does not accept a certificate with an Ed25519 key".to_owned()
        }
        Some(other) => other.to_string(),
        // Some clients send no alert.
        None => format!("the connection was closed in the handshake, perhaps because {UNTRUSTED}"),
    }
}

/// A source of certificates for the name that the client asks for, or else the one that it dialled.
#[derive(Debug)]
struct Issuer {
    shared: Arc<Shared>,
    name: String,
}

impl ResolvesServerCert for Issuer {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().unwrap_or(&self.name).to_owned();
        let credentials = self.shared.authority.issue(&[name]).ok()?;
        ServerIdentity::new(&credentials).ok()?.resolve(hello)
    }
}
