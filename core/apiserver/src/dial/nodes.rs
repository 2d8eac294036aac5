//! Connections from the API server to kubelets, for logs, exec, attach and port-forward.

use super::timeouts::{self, NEXT_ADDRESS_DELAY, NODE_DIAL_TIMEOUT};
use crate::{revocation, storage::View};
use async_trait::async_trait;
use futures::{StreamExt, stream::FuturesUnordered};
use luthier_env::Env;
use luthier_macros::async_impl;
use luthier_object::tree::Tree;
use luthier_pki::{CertificateAuthority, Generation, Revocation, Subject, explain_tls_error};
use luthier_tunnel::{Destination, Tunnel};
use rustls::{CertificateError, ClientConfig, pki_types::ServerName};
use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The label of a server's Node, which a node cannot give itself.
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The annotation of a Node whose kubelet does not listen on all addresses.
const ADDRESS_ANNOTATION: &str = "luthier.dev/kubelet-address";

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection to a kubelet.
pub type NodeStream = Box<dyn Duplex>;

/// A source of connections to kubelets. The server sends HTTP/1.1 requests over them that it has
/// already authorized.
///
/// For a kubelet in the same process, a dialer can return one end of a pipe. For one behind a
/// firewall, it can return a connection that the kubelet opened earlier.
///
/// ```
/// use luthier_apiserver::nodes::{NodeAddress, NodeDialer, NodeStream};
/// use tokio::io::{AsyncReadExt, AsyncWriteExt};
///
/// #[derive(Debug)]
/// struct Pipe;
///
/// #[async_trait::async_trait]
/// impl NodeDialer for Pipe {
///     async fn dial(&self, _node: &NodeAddress) -> std::io::Result<NodeStream> {
///         let (client, mut kubelet) = tokio::io::duplex(1024);
///         kubelet.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
///         Ok(Box::new(client))
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let mut response = String::new();
/// Pipe.dial(&NodeAddress::default()).await?.read_to_string(&mut response).await?;
/// assert!(response.starts_with("HTTP/1.1 204"));
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[async_trait]
pub trait NodeDialer: fmt::Debug + Send + Sync + 'static {
    /// Opens a connection to the node's kubelet. The implementation is responsible for encrypting
    /// and authenticating it where that is needed. The server drops the call after 15 s.
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream>;

    /// Opens a plain TCP connection to an address in the cluster: an endpoint of a webhook or an
    /// aggregated API, or the target of a proxy. With `None`, the default, the server connects from
    /// its own network.
    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        let _ = address;
        None
    }
}

/// The address of a kubelet, as reported in its Node's status.
///
/// ```
/// use luthier_apiserver::{nodes::NodeAddress, tree::Tree};
///
/// let node = r#"{"metadata": {"name": "n1"}, "status": {"addresses": [
///     {"type": "Hostname", "address": "n1"}, {"type": "InternalIP", "address": "10.0.0.1"}]}}"#;
/// let address = NodeAddress::of(&Tree::parse(node.into()).unwrap());
/// assert_eq!(address.hosts, ["10.0.0.1", "n1"]);
/// assert_eq!(address.port, 10250);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeAddress {
    /// The node's name.
    pub name: String,
    /// The IP addresses and host names, in order of preference: `InternalIP` comes first.
    pub hosts: Vec<String>,
    /// The address to try before `hosts`, if the kubelet is restricted to one that is not among them.
    pub bound_ip: Option<IpAddr>,
    /// The kubelet's port.
    pub port: u16,
    /// The CA certificates (PEM) that issue the nodes' serving certificates, if the server was
    /// built with `with_node_authority`. A dialer that uses TLS should trust these.
    pub authorities_pem: Option<Arc<str>>,
    via: Via,
    revocation: Revocation,
}

/// The node's tunnel, if [`TlsDialer`] is to use it. It is no part of the address's identity.
#[derive(Clone, Debug, Default)]
struct Via(Option<Tunnel>);

impl PartialEq for Via {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Via {}
impl std::panic::UnwindSafe for Via {}
impl std::panic::RefUnwindSafe for Via {}

impl NodeAddress {
    /// Reads the address from a Node object. The port defaults to 10250.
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
        let bound = node.path(&["metadata", "annotations", ADDRESS_ANNOTATION]);
        let bound = bound.and_then(|at| node.str(at));
        let bound = bound.filter(|ip| hosts.iter().all(|(_, host)| **host != **ip));
        Self {
            bound_ip: bound.and_then(|ip| ip.parse().ok()),
            name: name.unwrap_or_default().into_owned(),
            hosts: hosts.into_iter().map(|(_, host)| host).collect(),
            port: port.filter(|p| *p > 0).unwrap_or(10250),
            authorities_pem: None,
            via: Via::default(),
            revocation: Revocation::Never,
        }
    }

    /// Reads the address of a Node in `view`, at which its revoked certificates are rejected.
    pub(crate) fn in_view(view: &View, node: &Tree) -> Self {
        let mut address = Self::of(node);
        // A server's own certificate has no generation, and its name may be a former agent's.
        if node.path(&["metadata", "labels", SERVER_LABEL]).is_none() {
            address.revocation = revocation::of_node(view, &address.name);
        }
        address
    }

    pub(super) fn through(mut self, tunnel: Tunnel) -> Self {
        self.via = Via(Some(tunnel));
        self
    }
}

/// A dialer that passes the issuers of the nodes' certificates to another.
#[derive(Debug)]
pub(crate) struct NodeCaDialer {
    inner: Arc<dyn NodeDialer>,
    authorities_pem: Arc<str>,
}

impl NodeCaDialer {
    pub(crate) fn wrap(
        inner: Arc<dyn NodeDialer>,
        cluster: &CertificateAuthority,
    ) -> luthier_pki::Result<Arc<dyn NodeDialer>> {
        // Nodes that joined under an earlier release have certificates from the cluster CA.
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

#[async_impl]
impl NodeDialer for NodeCaDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let mut node = node.clone();
        node.authorities_pem = Some(self.authorities_pem.clone());
        self.inner.dial(&node).await
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        self.inner.dial_pod(address).await
    }
}

/// A dialer that limits the time of another. A server hands out no other kind.
#[derive(Debug)]
pub(crate) struct TimedDialer {
    env: Env,
    inner: Arc<dyn NodeDialer>,
}

impl TimedDialer {
    pub(crate) fn wrap(env: &Env, inner: Arc<dyn NodeDialer>) -> Arc<dyn NodeDialer> {
        let env = env.clone();
        Arc::new(Self { env, inner })
    }
}

#[async_impl]
impl NodeDialer for TimedDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let dialed = self.env.timeout(NODE_DIAL_TIMEOUT, self.inner.dial(node));
        dialed.await.map_err(|_| {
            let why = format!("no connection and TLS handshake within {NODE_DIAL_TIMEOUT:?}");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })?
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        self.inner.dial_pod(address).await
    }
}

/// A dialer over TLS: through the tunnel that a node has opened to the server, or else over TCP.
///
/// It trusts [`NodeAddress::authorities_pem`] and the CAs of its own configuration. Nodes report
/// their own addresses, so a certificate for `system:node:NAME` is accepted only from the node of
/// that name, whatever addresses it has.
#[derive(Clone)]
pub struct TlsDialer(Arc<ClientConfig>);

impl TlsDialer {
    /// Creates a dialer. `config` has the client certificate that authenticates the API server to
    /// kubelets; `luthier_pki::client_config` builds one.
    pub fn new(config: ClientConfig) -> Self {
        Self(Arc::new(config))
    }
}

impl fmt::Debug for TlsDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsDialer")
    }
}

#[async_impl]
impl NodeDialer for TlsDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        self.open(node)
            .await
            .map_err(|error| match explain_tls_error(&error) {
                Some(cause) => io::Error::new(error.kind(), cause),
                None => error,
            })
    }
}

impl TlsDialer {
    async fn open(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let stream = match &node.authorities_pem {
            Some(pem) => {
                let verifier = luthier_pki::server_verifier(pem)
                    .map_err(|e| io::Error::other(luthier_env::error_chain(&e)))?;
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
        if let Some([leaf, ..]) = stream.get_ref().1.peer_certificates()
            && node.revocation.covers(Generation::of(leaf))
        {
            let why = "the server at its address has a revoked certificate";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(Box::new(stream))
    }
}

async fn connect(
    node: &NodeAddress,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<NodeStream>> {
    let (name, stream) = match &node.via.0 {
        Some(tunnel) => connect_through(tunnel, node).await?,
        None => connect_directly(node).await?,
    };
    TlsConnector::from(config).connect(name, stream).await
}

/// Returns a stream to the kubelet, and the name that its certificate must have. The node's name
/// stays valid while its address changes.
async fn connect_through(
    tunnel: &Tunnel,
    node: &NodeAddress,
) -> io::Result<(ServerName<'static>, NodeStream)> {
    let mut names = [&node.name].into_iter().chain(&node.hosts);
    let name = names.find_map(|name| ServerName::try_from(name.clone()).ok());
    let name = name.ok_or_else(|| io::Error::other("the Node has no valid name or address"))?;

    let stream = tunnel.dial(&Destination::Kubelet).await;
    Ok((name, Box::new(stream.map_err(io::Error::other)?)))
}

async fn connect_directly(node: &NodeAddress) -> io::Result<(ServerName<'static>, NodeStream)> {
    // This dialer has only real sockets, so its clock is the real one too.
    let env = Env::real();
    // Each host has the name that the certificate must have there.
    let bound = node.bound_ip.map(|ip| (ip.to_string(), &node.name));
    let mut hosts = Vec::from_iter(bound);
    hosts.extend(node.hosts.iter().map(|host| (host.clone(), host)));
    let attempt = |index: usize| TcpStream::connect((hosts[index].0.clone(), node.port));
    let (index, stream) = first_connected(&env, hosts.len(), attempt).await?;

    // A Node's name, such as `101`, need not be a DNS name.
    let name = ServerName::try_from(hosts[index].1.clone())
        .or_else(|_| ServerName::try_from(hosts[index].0.clone()))
        .map_err(io::Error::other)?;
    timeouts::configure(&stream)?;
    Ok((name, Box::new(stream)))
}

/// Returns the first of `count` attempts to succeed, with its index. As in RFC 8305, the next one
/// starts after a failure or a delay, and the earlier ones continue.
async fn first_connected<T, F: Future<Output = io::Result<T>>>(
    env: &Env,
    count: usize,
    attempt: impl Fn(usize) -> F,
) -> io::Result<(usize, T)> {
    let mut waiting = 0..count;
    let mut running = FuturesUnordered::new();
    let mut reported = io::Error::new(io::ErrorKind::NotFound, "the Node has no address");
    loop {
        if let Some(index) = waiting.next() {
            let connecting = attempt(index);
            running.push(async move { (index, connecting.await) });
        }
        match env.timeout(NEXT_ADDRESS_DELAY, running.next()).await {
            Ok(Some((index, Ok(stream)))) => return Ok((index, stream)),
            // The preferred address comes first, so its error is the one to report.
            Ok(Some((0, Err(error)))) => reported = error,
            Ok(None) => return Err(reported),
            Ok(Some(_)) | Err(_) => {}
        }
    }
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
    use luthier_pki::{CertificateTemplate, ServerIdentity, client_config, server_config};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    #[tokio::test(start_paused = true)]
    async fn silent_address_delays_the_next_by_two_seconds_and_can_still_win() {
        let env = &Env::simulated(1);
        // Each attempt has a duration in seconds, and succeeds or fails.
        for (attempts, wanted, elapsed) in [
            ([(1, true), (0, true)], Ok(0), 1),
            ([(99, false), (0, true)], Ok(1), 2),
            ([(0, false), (0, true)], Ok(1), 0),
            ([(9, true), (0, false)], Ok(0), 9),
            ([(9, false), (0, false)], Err("0".to_owned()), 9),
        ] {
            let start = env.now();
            let connected = first_connected(env, attempts.len(), |index| async move {
                let (seconds, succeeds) = attempts[index];
                env.sleep(std::time::Duration::from_secs(seconds)).await;
                succeeds
                    .then_some(())
                    .ok_or_else(|| io::Error::other(index.to_string()))
            });
            let index = connected.await.map(|(index, ())| index);
            assert_eq!(index.map_err(|error| error.to_string()), wanted);
            assert_eq!((env.now() - start).as_secs(), elapsed);
        }
    }

    #[tokio::test]
    async fn dialer_accepts_only_the_certificate_of_the_node_it_dials() {
        let env = Env::real();
        let [cluster, own, foreign] =
            ["a", "b", "c"].map(|name| CertificateAuthority::create(&env, name).unwrap());
        let nodes = cluster.for_nodes().unwrap();
        let config = client_config(&env, own.certificate_pem(), None).unwrap();
        let dialer = NodeCaDialer::wrap(Arc::new(TlsDialer::new(config)), &cluster).unwrap();
        for (issuer, name, accepted) in [
            (&nodes, "revoked", false),
            (&nodes, "n1", true),
            (&cluster, "n1", true),
            (&own, "n1", true),
            (&foreign, "n1", false),
            (&nodes, "n2", false),
            (&cluster, "n2", false),
        ] {
            let (name, revocation) = match name {
                "revoked" => ("n1", Revocation::AllBut(Generation::new(&env))),
                name => (name, Revocation::Never),
            };
            let shown = issuer.issue(
                &env,
                &CertificateTemplate::kubelet_server(name, ["127.0.0.1"]),
            );
            let shown = ServerIdentity::new(&shown.unwrap()).unwrap();
            let tls = server_config(&env, &shown, cluster.certificate_pem()).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let node = NodeAddress {
                name: "n1".into(),
                hosts: vec!["127.0.0.1".into()],
                port: listener.local_addr().unwrap().port(),
                revocation,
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
