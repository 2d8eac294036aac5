//! How the server reaches the agents of nodes, for logs, exec, attach and port-forward.

use crate::tree::Tree;
use async_trait::async_trait;
use luthier_pki::{Authority, Subject};
use rustls::{CertificateError, ClientConfig, pki_types::ServerName};
use std::{fmt, io, sync::Arc};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Both directions of a connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection to a node's agent.
pub type NodeStream = Box<dyn Duplex>;

/// Opens connections to agents, which speak HTTP/1.1 over them. What is sent is authorised already.
///
/// An agent in the same process hands out one end of a pipe; one behind a firewall may have dialled out beforehand.
#[async_trait]
pub trait NodeDialer: fmt::Debug + Send + Sync + 'static {
    /// A new connection, encrypted and authenticated where it needs to be.
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream>;
}

/// Where a node says that its agent listens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeAddress {
    /// The node's name
    pub name: String,
    /// Addresses and host names, the internal ones first
    pub hosts: Vec<String>,
    /// The agent's port
    pub port: u16,
    /// The authorities that issue the serving certificates of nodes, as PEM, if the server was
    /// given them with `with_node_authority`. A dialer that uses TLS should trust these.
    pub authorities_pem: Option<Arc<str>>,
}

impl NodeAddress {
    /// What a Node object says.
    pub fn of(node: &Tree) -> Self {
        let all = node.path(&["status", "addresses"]);
        let all = all.into_iter().flat_map(|all| node.items(all));
        let mut hosts: Vec<(usize, String)> = all
            .filter_map(|a| {
                let order = [
                    "InternalIP",
                    "ExternalIP",
                    "InternalDNS",
                    "Hostname",
                    "ExternalDNS",
                ];
                let kind = node.field_str(a, "type")?;
                let rank = order.iter().position(|k| *k == kind)?;
                Some((rank, node.field_str(a, "address")?.into_owned()))
            })
            .collect();
        hosts.sort_by_key(|(rank, _)| *rank);
        let port = node.path(&["status", "daemonEndpoints", "kubeletEndpoint", "Port"]);
        let port = port
            .and_then(|at| node.i64(at))
            .and_then(|p| u16::try_from(p).ok());
        let name = node.path(&["metadata", "name"]).and_then(|at| node.str(at));
        Self {
            name: name.unwrap_or_default().into_owned(),
            hosts: hosts.into_iter().map(|(_, host)| host).collect(),
            port: port.filter(|p| *p > 0).unwrap_or(10250),
            authorities_pem: None,
        }
    }
}

/// A dialer that passes the issuers of the nodes' certificates to another.
#[derive(Debug)]
pub(crate) struct Trusting {
    inner: Arc<dyn NodeDialer>,
    authorities_pem: Arc<str>,
}

impl Trusting {
    pub(crate) fn wrap(
        inner: Arc<dyn NodeDialer>,
        cluster: &Authority,
    ) -> luthier_pki::Result<Arc<dyn NodeDialer>> {
        // Nodes that joined under an earlier release have certificates of the cluster's authority.
        let pem = [
            cluster.for_nodes()?.certificate_pem(),
            cluster.certificate_pem(),
        ]
        .concat();
        Ok(Arc::new(Self {
            inner,
            authorities_pem: pem.into(),
        }))
    }
}

#[async_trait]
impl NodeDialer for Trusting {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let mut node = node.clone();
        node.authorities_pem = Some(self.authorities_pem.clone());
        self.inner.dial(&node).await
    }
}

/// A dialer over TCP and TLS.
///
/// It trusts [`NodeAddress::authorities_pem`] and the authorities of its own configuration. Nodes
/// report their own addresses, so a certificate for `system:node:NAME` is accepted only from the
/// node of that name, whatever addresses it has.
#[derive(Clone)]
pub struct TlsDialer(Arc<ClientConfig>);

impl TlsDialer {
    /// `config` has the certificate by which agents know the API server; `luthier_pki::client_config` makes one.
    pub fn new(config: ClientConfig) -> Self {
        Self(Arc::new(config))
    }
}

impl fmt::Debug for TlsDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsDialer")
    }
}

#[async_trait]
impl NodeDialer for TlsDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let stream = match &node.authorities_pem {
            Some(pem) => {
                let verifier = luthier_pki::server_verifier(pem).map_err(io::Error::other)?;
                let mut config = ClientConfig::clone(&self.0);
                config.dangerous().set_certificate_verifier(verifier);
                match connect(node, Arc::new(config)).await {
                    Err(error) if is_unknown_issuer(&error) => {
                        connect(node, self.0.clone()).await?
                    }
                    connected => connected?,
                }
            }
            None => connect(node, self.0.clone()).await?,
        };
        if let Some([leaf, ..]) = stream.get_ref().1.peer_certificates()
            && let Ok(subject) = Subject::of(leaf)
            && let Some(other) = subject.user.strip_prefix("system:node:")
            && other != node.name
        {
            let why = format!("the server at its address has the certificate of node {other}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(Box::new(stream))
    }
}

async fn connect(
    node: &NodeAddress,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the node names no address");
    for host in &node.hosts {
        match TcpStream::connect((host.as_str(), node.port)).await {
            Ok(stream) => {
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                let _ = stream.set_nodelay(true);
                return TlsConnector::from(config).connect(name, stream).await;
            }
            Err(e) => last = e,
        }
    }
    Err(last)
}

fn is_unknown_issuer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause
        == Some(&rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer,
        ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Env;
    use luthier_pki::{ServerIdentity, Template, client_config, server_config};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    #[tokio::test]
    async fn dialer_accepts_only_the_certificate_of_the_node_it_dials() {
        let env = Env::real();
        let [cluster, own, foreign] =
            ["a", "b", "c"].map(|name| Authority::create(&env, name).unwrap());
        let nodes = cluster.for_nodes().unwrap();
        let config = client_config(&env, own.certificate_pem(), None).unwrap();
        let dialer = Trusting::wrap(Arc::new(TlsDialer::new(config)), &cluster).unwrap();
        for (issuer, name, accepted) in [
            (&nodes, "n1", true),
            (&cluster, "n1", true),
            (&own, "n1", true),
            (&foreign, "n1", false),
            (&nodes, "n2", false),
            (&cluster, "n2", false),
        ] {
            let shown = issuer.issue(&env, &Template::kubelet_server(name, ["127.0.0.1"]));
            let shown = ServerIdentity::new(&shown.unwrap()).unwrap();
            let tls = server_config(&env, &shown, cluster.certificate_pem()).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let node = NodeAddress {
                name: "n1".into(),
                hosts: vec!["127.0.0.1".into()],
                port: listener.local_addr().unwrap().port(),
                ..NodeAddress::default()
            };
            let serve = async {
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    drop(TlsAcceptor::from(tls.clone()).accept(stream).await);
                }
            };
            let dialed = luthier_env::select! {
                dialed = dialer.dial(&node) => dialed,
                () = serve => unreachable!(),
            };
            assert_eq!(dialed.is_ok(), accepted, "{name}: {:?}", dialed.err());
        }
    }
}
