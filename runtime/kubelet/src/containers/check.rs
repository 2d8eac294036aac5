//! The checks that probes and hooks make over the network: TCP, HTTP and gRPC health.
//!
//! Connections start in the pod's network namespace, so a probe reaches nothing that the pod could
//! not. Simulated containers have no sockets: they are reached by the runtime's port forwarding.

mod grpc;
mod http;
mod tls;
mod url;

pub(crate) use grpc::grpc;
pub(crate) use http::{Purpose, http};

use crate::{agent::Agent, network};
use k8s_openapi::{
    api::core::v1::{Container, Pod, TCPSocketAction},
    apimachinery::pkg::util::intstr::IntOrString,
};
use luthier_env::Env;
use luthier_runtime::{
    ContainerRuntime, ErrorKind, Output, SandboxNetwork, SandboxStatus, Session, StreamRequest,
};
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpStream, lookup_host},
};

/// The cause of a failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CheckError(pub(crate) String);

impl fmt::Display for CheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(crate) fn check_error(why: impl fmt::Display) -> CheckError {
    CheckError(why.to_string())
}

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The pod from which checks connect.
#[derive(Debug)]
pub(crate) struct Origin<'a> {
    env: &'a Env,
    runtime: &'a dyn ContainerRuntime,
    /// Whether there are no sockets to containers.
    is_simulated: bool,
    sandbox: SandboxStatus,
    pod_ip: IpAddr,
}

impl<'a> Origin<'a> {
    /// Finds the pod's sandbox and primary address.
    ///
    /// # Errors
    /// The sandbox or the address is unknown. This is not a failure of the pod's containers.
    pub(crate) async fn of(agent: &'a Agent, pod: &Pod) -> Result<Self, CheckError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let view = agent.runtime.view(uid).await.map_err(check_error)?;
        let sandbox = view.sandbox().filter(|sandbox| sandbox.ready).cloned();
        let sandbox = sandbox.ok_or_else(|| check_error("the pod has no sandbox"))?;
        let attached = network::addresses(agent, &sandbox).and_then(|all| all.first().copied());
        // A restarted agent has only the status until it has attached the sandbox again.
        let reported = || pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok();
        let pod_ip = attached.or_else(reported);
        Ok(Self {
            env: &agent.env,
            runtime: &*agent.runtime,
            is_simulated: agent.is_simulated(),
            sandbox,
            pod_ip: pod_ip.ok_or_else(|| check_error("the pod has no address"))?,
        })
    }

    /// Returns the host that a check names, or else the pod's address.
    fn host(&self, given: Option<&str>) -> String {
        let given = given.filter(|host| !host.is_empty());
        given.map_or_else(|| self.pod_ip.to_string(), str::to_owned)
    }

    /// Connects to an address, or to a name, which the node resolves.
    async fn dial(&self, host: &str, port: u16) -> Result<Box<dyn Duplex>, CheckError> {
        if self.is_simulated {
            return self.forward(port).await;
        }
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

    async fn connect(&self, address: SocketAddr) -> Result<TcpStream, CheckError> {
        if self.sandbox.network != SandboxNetwork::Host {
            match self.runtime.dial(&self.sandbox.id, address).await {
                Ok(stream) => return TcpStream::from_std(stream).map_err(check_error),
                Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)) => {}
                Err(e) => return Err(check_error(e.kind)),
            }
        }
        TcpStream::connect(address).await.map_err(check_error)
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

/// Checks that something accepts connections.
pub(crate) async fn tcp(
    origin: &Origin<'_>,
    container: &Container,
    at: &TCPSocketAction,
    timeout: Duration,
) -> Result<(), CheckError> {
    let (host, port) = (origin.host(at.host.as_deref()), port(container, &at.port)?);
    let connected = origin.env.timeout(timeout, origin.dial(&host, port));
    connected.await.map_err(check_error)?.map(drop)
}

/// Resolves a port number, or the name of one of the container's ports.
pub(crate) fn port(container: &Container, port: &IntOrString) -> Result<u16, CheckError> {
    let number = match port {
        IntOrString::Int(n) => *n,
        IntOrString::String(name) => container
            .ports
            .iter()
            .flatten()
            .find(|p| p.name.as_deref() == Some(name))
            .map(|p| p.container_port)
            .or_else(|| name.parse().ok())
            .ok_or_else(|| check_error(format!("the container has no port {name:?}")))?,
    };
    u16::try_from(number)
        .ok()
        .filter(|n| *n > 0)
        .ok_or_else(|| check_error(format!("invalid port number: {number}")))
}

/// Copies bytes between a session and a pipe until either side closes.
async fn copy_session(session: Session, far: tokio::io::DuplexStream) {
    let Session { input, mut output } = session;
    let (mut read, mut write) = tokio::io::split(far);
    let up = async {
        let mut buffer = vec![0; 4096];
        while let Ok(n) = tokio::io::AsyncReadExt::read(&mut read, &mut buffer).await {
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
