//! The built-in container runtimes, and their textual form.

use crate::{Error, worker::settings::invalid};
use std::{fmt, str::FromStr};

const DEFAULT_DOCKER_ENDPOINT: &str = "unix:///var/run/docker.sock";

/// A built-in container runtime that needs no daemon.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RuntimeKind {
    /// Host programs only (`image: host:/path`).
    Process,
    /// OCI containers and host programs. Requires root and the feature `oci`.
    Oci,
}

/// A runtime that a worker opens itself.
///
/// It parses from `oci`, `process`, `docker`, `docker:ENDPOINT` and `cri:ENDPOINT`. An endpoint is
/// the path of a socket, with or without `unix://`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BuiltInRuntime {
    /// Luthier's own runtime.
    Local(RuntimeKind),
    /// containerd or CRI-O at this endpoint. Requires root and the feature `cri`.
    Cri(String),
    /// Docker Engine at this endpoint. Requires root, a pod network and the feature `docker`.
    Docker(String),
}

impl BuiltInRuntime {
    /// Returns Docker Engine at its usual socket.
    pub fn docker() -> Self {
        Self::Docker(DEFAULT_DOCKER_ENDPOINT.into())
    }

    /// Returns a name that is equal for runtimes which hold the same pods.
    pub(super) fn identity(&self) -> String {
        let (kind, endpoint) = match self {
            Self::Local(_) => return "local".into(),
            Self::Cri(endpoint) => ("cri", endpoint),
            Self::Docker(endpoint) => ("docker", endpoint),
        };
        let path = endpoint.trim_start_matches("unix://");
        // The socket may be absent, so this one link is resolved by name.
        match path.strip_prefix("/var/run/") {
            Some(rest) => format!("{kind}:/run/{rest}"),
            None => format!("{kind}:{path}"),
        }
    }
}

impl From<RuntimeKind> for BuiltInRuntime {
    fn from(kind: RuntimeKind) -> Self {
        Self::Local(kind)
    }
}

impl FromStr for BuiltInRuntime {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text.split_once(':').unwrap_or((text, "")) {
            ("oci", "") => Ok(RuntimeKind::Oci.into()),
            ("process", "") => Ok(RuntimeKind::Process.into()),
            ("docker", "") => Ok(Self::docker()),
            ("docker", endpoint) => Ok(Self::Docker(endpoint.into())),
            ("cri", endpoint) if !endpoint.is_empty() => Ok(Self::Cri(endpoint.into())),
            _ => Err(invalid(format!(
                "`{text}` is not a runtime: expected oci, process, docker, docker:SOCKET or cri:SOCKET"
            ))),
        }
    }
}

impl fmt::Display for BuiltInRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(RuntimeKind::Oci) => f.write_str("oci"),
            Self::Local(RuntimeKind::Process) => f.write_str("process"),
            Self::Cri(endpoint) => write!(f, "cri:{endpoint}"),
            Self::Docker(endpoint) => write!(f, "docker:{endpoint}"),
        }
    }
}
