//! The request for a stream, and the response to it.

use http::{HeaderValue, Request, Response, StatusCode};
use std::net::SocketAddr;

/// The authority that stands for the kubelet, whose port the node knows best.
const KUBELET_AUTHORITY: &str = "kubelet:0";
/// The header with the `NAMESPACE/NAME` of the pod that has the address.
const POD_HEADER: &str = "luthier-pod";
/// The header with the cause of a failed connection.
const CAUSE_HEADER: &str = "luthier-cause";
const MAX_CAUSE_CHARS: usize = 256;

/// A service on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Destination {
    /// The kubelet's port.
    Kubelet,
    /// A TCP port of a pod.
    Pod {
        /// The pod's namespace.
        namespace: String,
        /// The pod's name.
        name: String,
        /// One of the pod's addresses, and the port.
        address: SocketAddr,
    },
    /// A TCP port that some pod has at an address of the node.
    HostPort(SocketAddr),
}

/// The reason why a [`Destination`] has no stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// The node does not connect to it.
    #[error("the address belongs to none of the node's pods")]
    NotAllowed,
    /// The node's connection has failed, with this cause.
    #[error("{0}")]
    Failed(String),
    /// The tunnel has as many streams as it may.
    #[error("the node's tunnel has too many open streams")]
    Full,
    /// The tunnel has ended.
    #[error("the node's tunnel has ended")]
    Closed,
}

impl Destination {
    pub(crate) fn to_request(&self) -> Result<Request<()>, http::Error> {
        let request = match self {
            Self::Kubelet => Request::connect(KUBELET_AUTHORITY),
            Self::Pod {
                namespace,
                name,
                address,
            } => Request::connect(address.to_string())
                .header(POD_HEADER, format!("{namespace}/{name}")),
            Self::HostPort(address) => Request::connect(address.to_string()),
        };
        request.body(())
    }

    pub(crate) fn of<B>(request: &Request<B>) -> Option<Self> {
        let authority = request.uri().authority()?.as_str();
        if authority == KUBELET_AUTHORITY {
            return Some(Self::Kubelet);
        }

        let address = authority.parse().ok()?;
        let Some(pod) = request.headers().get(POD_HEADER) else {
            return Some(Self::HostPort(address));
        };
        let (namespace, name) = pod.to_str().ok()?.split_once('/')?;
        Some(Self::Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            address,
        })
    }
}

impl DialError {
    pub(crate) fn to_response(&self) -> Response<()> {
        let mut response = Response::new(());
        if *self == Self::NotAllowed {
            *response.status_mut() = StatusCode::FORBIDDEN;
            return response;
        }

        *response.status_mut() = StatusCode::BAD_GATEWAY;
        let cause = self.to_string();
        let printable = cause.chars().filter(|c| matches!(c, ' '..='~'));
        let cause = String::from_iter(printable.take(MAX_CAUSE_CHARS));
        if let Ok(value) = HeaderValue::try_from(cause) {
            response.headers_mut().insert(CAUSE_HEADER, value);
        }
        response
    }

    /// Returns the error that a response reports, if any.
    pub(crate) fn of<B>(response: &Response<B>) -> Option<Self> {
        let cause = response.headers().get(CAUSE_HEADER);
        let cause = cause.and_then(|value| value.to_str().ok());
        match (response.status(), cause) {
            (StatusCode::OK, _) => None,
            (StatusCode::FORBIDDEN, _) => Some(Self::NotAllowed),
            (_, Some(cause)) => Some(Self::Failed(cause.to_owned())),
            (status, None) => Some(Self::Failed(format!("the node responded with {status}"))),
        }
    }
}
