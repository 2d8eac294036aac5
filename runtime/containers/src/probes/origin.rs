//! The place from which a check connects.
//!
//! As in Kubernetes (pkg/kubelet/prober/prober.go), the node connects to the pod's address. Unlike
//! there, a check that names another `host` connects from the pod's network namespace, so that it
//! reaches nothing that the pod could not. So does a check of a pod to which the node has no route.

use super::{CheckError, Duplex, check_error, redial, route};
use luthier_env::Env;
use luthier_runtime::{
    ContainerRuntime, ErrorKind, Facility, Output, Sandbox, SandboxNetwork, Session, StreamRequest,
};
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    net::{TcpStream, lookup_host},
};

/// The wait for a connection to a pod, after which the node's routes are examined. It leaves most
/// of a probe's shortest timeout, 1 s.
const ROUTE_CHECK_DELAY: Duration = Duration::from_millis(100);

/// The source of a check's connections to one sandbox.
///
/// The node connects to the sandbox's address. A connection to any other host starts inside the
/// sandbox if the runtime can [dial](ContainerRuntime::dial), and so does one for which the node
/// has no route.
#[derive(Debug)]
pub struct Origin<'a> {
    pub(super) env: &'a Env,
    runtime: &'a dyn ContainerRuntime,
    pub(super) has_sockets: bool,
    sandbox: Sandbox,
    pod_ip: IpAddr,
    node_addresses: Vec<IpAddr>,
}

impl<'a> Origin<'a> {
    /// Creates the origin for a sandbox with the primary address `address`.
    pub fn new(
        env: &'a Env,
        runtime: &'a dyn ContainerRuntime,
        sandbox: Sandbox,
        address: IpAddr,
    ) -> Self {
        Self {
            env,
            runtime,
            has_sockets: env.os().is_some() && runtime.capabilities().uses(Facility::Processes),
            sandbox,
            pod_ip: address,
            node_addresses: Vec::new(),
        }
    }

    /// Sets the node's own addresses. An interface that has one is an uplink, like a hardware
    /// interface and that of the default route. A route through it does not lead to the sandbox.
    #[must_use]
    pub fn with_node_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.node_addresses = addresses;
        self
    }

    /// Sets whether the containers have sockets. By default they do if the `Env` is real and the
    /// runtime uses [`Facility::Processes`]. Others are reached by its port forwarding, without TLS
    /// or HTTP/2.
    #[must_use]
    pub fn with_sockets(mut self, has_sockets: bool) -> Self {
        self.has_sockets = has_sockets;
        self
    }

    /// Returns the host that a check names, or else the pod's address.
    pub(super) fn host(&self, given: &str) -> String {
        if given.is_empty() {
            self.pod_ip.to_string()
        } else {
            given.to_owned()
        }
    }

    /// Connects to an address, or to a name, which the node resolves.
    pub(super) async fn dial(&self, host: &str, port: u16) -> Result<Box<dyn Duplex>, CheckError> {
        if self.has_sockets {
            // Boxed, so that the many checks of a simulation stay small.
            Box::pin(self.open_socket(host, port)).await
        } else {
            self.forward(port).await
        }
    }

    /// Opens a TCP connection to the first address of `host` that accepts one.
    async fn open_socket(&self, host: &str, port: u16) -> Result<Box<dyn Duplex>, CheckError> {
        let addresses = lookup_host((host, port)).await;
        let addresses = addresses.map_err(|e| check_error(format!("lookup {host}: {e}")))?;
        let mut failure = format!("lookup {host}: no address");
        for address in addresses {
            match self.connect(address).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(e) => failure = format!("dial tcp {address}: {e}"),
            }
        }
        Err(CheckError(failure))
    }

    /// Connects within `timeout`.
    pub(super) async fn dial_within(
        &self,
        host: &str,
        port: u16,
        timeout: Duration,
    ) -> Result<Box<dyn Duplex>, CheckError> {
        let connected = self.env.timeout(timeout, self.dial(host, port)).await;
        connected.unwrap_or_else(|_| {
            let address = super::authority(host, port);
            Err(check_error(format!("dial tcp {address}: i/o timeout")))
        })
    }

    async fn connect(&self, address: SocketAddr) -> Result<TcpStream, CheckError> {
        let is_agent_outside = self.runtime.capabilities().node_network;
        if (is_agent_outside || starts_in_pod(&self.sandbox.network, self.pod_ip, address.ip()))
            && let Some(result) = self.connect_from_pod(address).await
        {
            return result;
        }

        let mut from_node = pin!(TcpStream::connect(address));
        let early = self.env.timeout(ROUTE_CHECK_DELAY, &mut from_node).await;
        if !matches!(early, Ok(Ok(_)))
            && self.lacks_route(address.ip()).await
            && let Some(result) = self.connect_from_pod(address).await
        {
            return result;
        }
        let connected = match early {
            Ok(result) => result,
            Err(_) => redial::race(self.env, from_node, || TcpStream::connect(address)).await,
        };
        connected.map_err(connect_error)
    }

    /// Returns `None` if the node cannot enter the pod's network, as with a kernel of its own.
    async fn connect_from_pod(&self, address: SocketAddr) -> Option<Result<TcpStream, CheckError>> {
        match self.runtime.dial(&self.sandbox.id, address).await {
            Ok(stream) => Some(TcpStream::from_std(stream).map_err(check_error)),
            Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)) => None,
            Err(e) => Some(Err(connect_error(e.kind))),
        }
    }

    /// Returns whether `target` is the pod, and the node is known to have no route to it.
    async fn lacks_route(&self, target: IpAddr) -> bool {
        if self.sandbox.network == SandboxNetwork::Host || target != self.pod_ip {
            return false;
        }
        let own = self.node_addresses.clone();
        let is_missing = self.env.blocking(move || route::is_missing(target, &own));
        matches!(is_missing.await, Ok(Ok(true)))
    }

    async fn forward(&self, port: u16) -> Result<Box<dyn Duplex>, CheckError> {
        let sandbox = self.sandbox.id.clone();
        let request = StreamRequest::PortForward { sandbox, port };
        let session = self.runtime.open(request).await.map_err(check_error)?;
        let (near, far) = tokio::io::duplex(16 << 10);
        let env = self.env;
        env.spawn("simulated connection", copy_session(session, far))
            .detach();
        Ok(Box::new(near))
    }
}

/// Returns whether a connection to `target` starts in the pod's network namespace, not the node's.
fn starts_in_pod(network: &SandboxNetwork, pod_ip: IpAddr, target: IpAddr) -> bool {
    *network != SandboxNetwork::Host && target != pod_ip
}

/// Words a system error as Go does, because people search for `connect: connection refused`.
fn connect_error(error: impl fmt::Display) -> CheckError {
    let text = error.to_string();
    match text.split_once(" (os error ") {
        Some((cause, _)) => check_error(format!("connect: {}", cause.to_lowercase())),
        None => CheckError(text),
    }
}

/// Copies bytes between a session and a pipe until either side closes.
async fn copy_session(session: Session, far: DuplexStream) {
    let Session { input, mut output } = session;
    let (mut read, mut write) = tokio::io::split(far);
    let up = async {
        let mut buffer = vec![0; 4096];
        while let Ok(n) = read.read(&mut buffer).await {
            if n == 0 || !input.send(buffer[..n].to_vec()).await {
                break;
            }
        }
        input.close().await;
        std::future::pending::<()>().await;
    };
    let down = async {
        while let Some(Output::Stdout(chunk)) = output.next().await {
            if write.write_all(&chunk).await.is_err() {
                break;
            }
        }
        let _ = write.shutdown().await;
    };
    luthier_env::select! { () = down => {}, () = up => {} }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_connects_to_the_pod_and_only_the_pod_connects_to_other_hosts() {
        let pod = IpAddr::from([10, 42, 0, 7]);
        let others = [[127, 0, 0, 1], [10, 42, 0, 8]].map(IpAddr::from);
        let by_agent = SandboxNetwork::AttachTo("/run/netns/a".into());
        let by_runtime = SandboxNetwork::Done(vec![pod]);

        for other in others {
            for network in [&by_agent, &by_runtime] {
                assert!(!starts_in_pod(network, pod, pod));
                assert!(starts_in_pod(network, pod, other));
            }
            assert!(!starts_in_pod(&SandboxNetwork::Host, pod, other));
        }
    }

    #[test]
    fn refused_connection_is_worded_as_in_kubernetes() {
        let error = std::io::Error::from(nix::errno::Errno::ECONNREFUSED);
        assert_eq!(connect_error(error).0, "connect: connection refused");
    }
}
