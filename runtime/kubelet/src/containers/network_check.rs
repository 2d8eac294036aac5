//! The checks that probes and hooks make over the network: TCP, HTTP and gRPC health. Their
//! messages follow Kubernetes' pkg/probe.
//!
//! Simulated containers have no sockets: they are reached by the runtime's port forwarding.

mod grpc;
mod http;
mod origin;
mod redial;
mod route;
mod tls;
mod transport;
mod url;

pub(crate) use grpc::grpc;
pub(crate) use http::{Purpose, http};
pub(crate) use origin::{Dialer, Origin};
pub(crate) use transport::transport;

use k8s_openapi::{api::core::v1::Container, apimachinery::pkg::util::intstr::IntOrString};
use std::{fmt, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};

/// The most output of a command or a server that an event or a log line quotes.
const MAX_EXCERPT_BYTES: usize = 1024;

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

/// Checks that something accepts connections.
pub(crate) async fn tcp(
    origin: &Origin<'_>,
    host: Option<&str>,
    port: u16,
    timeout: Duration,
) -> Result<(), CheckError> {
    let host = origin.host(host);
    origin.dial_within(&host, port, timeout).await.map(drop)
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

/// Returns the beginning of some output as text.
pub(crate) fn excerpt(output: &[u8]) -> String {
    String::from_utf8_lossy(&output[..output.len().min(MAX_EXCERPT_BYTES)]).into_owned()
}

/// Returns a host and port in the format of the `Host` header.
fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
