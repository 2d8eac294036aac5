//! The ports on which an etcd member serves clients, and their TLS.

use crate::{
    Error, ErrorKind,
    server::datastore::{credentials, read},
    terms::{ETCD_CLIENT_CA, ETCD_KEY_PAIR, ETCD_LISTEN, ETCD_LISTEN_METRICS, ETCD_TLS},
};
use luthier_env::{Cancel, Env, Task, error_chain, message};
use luthier_pki::{self as pki, ServerIdentity};
use luthier_store_etcd::EtcdServer;
use rustls::ServerConfig;
use std::{fmt::Display, path::Path, sync::Arc};
use tokio::net::TcpListener;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Clients,
    Metrics,
}

pub(super) struct Listener {
    purpose: Purpose,
    url: String,
    socket: TcpListener,
    tls: Option<Arc<ServerConfig>>,
}

impl Listener {
    pub(super) async fn bind(
        purpose: Purpose,
        url: &str,
        tls: Option<&Arc<ServerConfig>>,
    ) -> Result<Self, Error> {
        let method = match purpose {
            Purpose::Clients => ETCD_LISTEN,
            Purpose::Metrics => ETCD_LISTEN_METRICS,
        };
        let failed =
            |kind, why: &dyn Display| Error::message(kind, message!("{method}: {url}: {why}"));
        let invalid = |why: &str| Err(failed(ErrorKind::Config, &why));
        let Some((scheme, address)) = url.split_once("://") else {
            return invalid("expected a URL, such as http://localhost:2379");
        };
        let tls = match (scheme, tls) {
            ("http", _) => None,
            ("https", Some(tls)) => Some(tls.clone()),
            ("https", None) => {
                let message = message!("{method}: {url}: https requires {ETCD_KEY_PAIR}");
                return Err(Error::message(ErrorKind::Config, message));
            }
            _ => return invalid("expected the scheme http:// or https://"),
        };
        let address = address.trim_end_matches('/');
        let bound = TcpListener::bind(address).await;
        let bound = bound.and_then(|socket| Ok((socket.local_addr()?.port(), socket)));
        let (port, socket) = bound.map_err(|e| failed(ErrorKind::Listen, &e))?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Ok(Self {
            purpose,
            url: format!("{scheme}://{host}:{port}"),
            socket,
            tls,
        })
    }

    /// Spawns a task that serves until `stop` is cancelled.
    pub(super) fn serve(self, env: &Env, server: EtcdServer, stop: Cancel) -> Task<()> {
        let Self { socket, tls, .. } = self;
        match self.purpose {
            Purpose::Clients => env.spawn("etcd", async move {
                server.serve(socket, tls, stop).await;
            }),
            Purpose::Metrics => env.spawn("etcd/probes", async move {
                server.serve_probes(socket, tls, stop).await;
            }),
        }
    }
}

pub(super) fn urls(listeners: &[Listener], purpose: Purpose) -> Vec<String> {
    let matching = listeners.iter().filter(|l| l.purpose == purpose);
    matching.map(|listener| listener.url.clone()).collect()
}

pub(super) fn tls(
    certificate: &Path,
    key: &Path,
    client_ca: Option<&Path>,
) -> Result<Arc<ServerConfig>, Error> {
    let invalid = |cause: &dyn std::error::Error| {
        let why = error_chain(cause);
        Error::message(ErrorKind::Certificate, message!("{ETCD_TLS}: {why}"))
    };
    let identity = ServerIdentity::new(&credentials(ETCD_TLS, certificate, key)?);
    let identity = identity.map_err(|e| invalid(&e))?;
    let tls = ServerConfig::builder_with_provider(pki::provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| invalid(&e))?;
    let tls = match client_ca {
        None => tls.with_no_client_auth(),
        Some(file) => {
            let clients = pki::client_verifier(&read(file)?).map_err(|e| {
                let message = message!("{ETCD_CLIENT_CA}: {}: {}", file.display(), error_chain(&e));
                Error::message(ErrorKind::Certificate, message)
            })?;
            tls.with_client_cert_verifier(clients)
        }
    };
    let mut tls = tls.with_cert_resolver(Arc::new(identity));
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(tls))
}
