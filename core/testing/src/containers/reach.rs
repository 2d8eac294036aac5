//! Connections from the test to Services and pods.

use super::gateway::accepted;
use crate::{Result, TestCluster, relay::join, report::failure};
use bytes::Bytes;
use http::{Request, Uri, header, uri::Authority};
use http_body_util::{BodyExt, Empty, Limited};
use k8s_openapi::api::core::v1::{Pod, Service};
use luthier_macros::compiled_once;
use luthier_outbound::Http1;
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};

/// A packet that precedes a Service's rules is not translated, and neither are its repetitions. So
/// a new connection succeeds sooner than one that waits.
const FETCH_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_BODY_BYTES: usize = 64 << 20;
/// The endings that a Service's name has in a pod.
const SUFFIXES: [&str; 2] = [".svc.cluster.local", ".svc"];

impl TestCluster {
    /// Sends GET requests to an `http://` URL until one succeeds, and returns its body. The host is
    /// named as for [`connect`](Self::connect).
    ///
    /// It is a wait, like [`eventually`](Self::eventually), so the Service and its pods need not
    /// exist yet.
    ///
    /// # Errors
    /// Fails with the last error or status after the [timeout](Self::with_timeout), and at once for
    /// another scheme, or a cluster that is not [`with_containers`](crate::Builder::with_containers).
    pub async fn fetch(&self, url: &str) -> Result<String> {
        self.real_node("fetch")?;
        let uri = url.parse::<Uri>().ok();
        let Some(uri) = uri.filter(|uri| uri.scheme_str() == Some("http")) else {
            let why = "expected http://HOST/PATH; for other protocols use `forward`";
            return Err(failure(format!("cannot fetch {url:?}: {why}")));
        };

        let mut body = String::new();
        let what = format!("a successful response from {url}");
        self.eventually(&what, async || {
            body = self.get(&uri).await?;
            Ok(true)
        })
        .await?;
        Ok(body)
    }

    /// Opens a TCP connection to `HOST:PORT` in a cluster with real containers.
    ///
    /// `HOST` is `NAME` or `NAME.NAMESPACE` of a Service, or else of a pod, or it is an address of
    /// either. `127.0.0.1` is the node, with its node ports. The connection comes from the node, so
    /// no NetworkPolicy stops it.
    ///
    /// # Errors
    /// Fails if there is no such host, the connection is refused, or the node is off.
    pub async fn connect(
        &self,
        target: &str,
    ) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let node = self.real_node("connect")?;
        let address = self.resolve(target).await?;
        let connected = self.env().timeout(self.timeout(), node.connect(address));
        let connected = connected.await.map_err(std::io::Error::other).flatten();
        connected.map_err(|error| failure(format!("cannot connect to {target}: {error}")))
    }

    /// Forwards a free port of 127.0.0.1 to `HOST:PORT` until the cluster stops, for any client
    /// library or program. The host is named as for [`connect`](Self::connect), and looked up once.
    ///
    /// # Errors
    /// Fails if there is no such host. A connection that the target refuses is closed.
    #[compiled_once]
    pub async fn forward(&self, target: &str) -> Result<SocketAddr> {
        let node = self.real_node("forward")?.clone();
        let address = self.resolve(target).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let local = listener.local_addr()?;

        let env = self.env().clone();
        let accept = async move {
            while let Some((near, _)) = accepted(listener.accept().await) {
                let node = node.clone();
                let relay = async move {
                    near.set_nodelay(true)?;
                    join(near, node.connect(address).await?).await;
                    std::io::Result::Ok(())
                };
                env.spawn("forwarded connection", relay).detach();
            }
        };
        let task = self.env().spawn("forwarded port", accept);
        self.shared().state().listeners.push(task);
        Ok(local)
    }

    #[compiled_once]
    async fn get(&self, uri: &Uri) -> Result<String> {
        let host = uri.host().unwrap_or_default();
        let target = format!("{host}:{}", uri.port_u16().unwrap_or(80));
        let impatient = self.with_timeout(FETCH_CONNECT_TIMEOUT);
        let stream = impatient.connect(&target).await?;

        let request = Request::get(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(
                header::HOST,
                uri.authority().map_or(host, Authority::as_str),
            )
            .body(Empty::<Bytes>::new())?;
        let response = Http1::new(self.env()).send(stream, request).await?;
        let status = response.status();
        if !status.is_success() {
            return Err(failure(format!("the status is {status}")));
        }
        let body = Limited::new(response.into_body(), MAX_BODY_BYTES);
        Ok(String::from_utf8_lossy(&body.collect().await?.to_bytes()).into_owned())
    }

    #[compiled_once]
    async fn resolve(&self, target: &str) -> Result<SocketAddr> {
        let invalid = |why: &str| failure(format!("cannot connect to {target}: {why}"));
        let parts = target.rsplit_once(':');
        let Some((host, Ok(port))) = parts.map(|(host, port)| (host, port.parse::<u16>())) else {
            return Err(invalid("expected HOST:PORT"));
        };
        if let Ok(ip) = host.parse::<IpAddr>() {
            if !self.real_node("connect")?.has(ip) {
                return Err(invalid("the address is outside the cluster"));
            }
            return Ok((ip, port).into());
        }

        let short = SUFFIXES.iter().find_map(|suffix| host.strip_suffix(suffix));
        let host = short.unwrap_or(host);
        let (name, namespace) = host.rsplit_once('.').unwrap_or((host, "default"));
        let ip = if let Some(service) = self.api_in::<Service>(namespace).get_opt(name).await? {
            let ip = service
                .spec
                .and_then(|spec| spec.cluster_ip?.parse::<IpAddr>().ok());
            ip.ok_or_else(|| invalid("the Service has no ClusterIP; name one of its pods"))?
        } else if let Some(pod) = self.api_in::<Pod>(namespace).get_opt(name).await? {
            let ip = pod.status.and_then(|status| status.pod_ip?.parse().ok());
            ip.ok_or_else(|| invalid("the pod has no address yet"))?
        } else {
            let why = format!("the namespace {namespace} has no Service or pod {name:?}");
            return Err(invalid(&why));
        };
        Ok((ip, port).into())
    }
}
