//! The connection to an external etcd.

use serde::{Deserialize, Serialize};
use std::{fmt, path::PathBuf};

#[cfg(feature = "etcd")]
pub(crate) mod connection;

/// The address and the certificates of an external etcd, for `Datastore::Etcd` (feature `etcd`).
///
/// They are saved in the data directory. A password is not, and so is given to the builder's
/// `with_datastore_user` at each start.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct ExternalEtcd {
    pub(crate) endpoints: Vec<String>,
    cafile: Option<PathBuf>,
    certfile: Option<PathBuf>,
    keyfile: Option<PathBuf>,
}

impl ExternalEtcd {
    /// Creates the settings for `endpoints`, each `http://host:port` or `https://host:port`.
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let endpoints = endpoints.into_iter().map(|e| e.as_ref().trim().to_owned());
        Self {
            endpoints: endpoints.collect(),
            cafile: None,
            certfile: None,
            keyfile: None,
        }
    }

    /// Sets the PEM file of the CA that signed etcd's certificate. `https` endpoints require it.
    #[must_use]
    pub fn with_ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.cafile = Some(file.into());
        self
    }

    /// Sets the PEM files of the client certificate and its key. They require a CA file.
    #[must_use]
    pub fn with_client_certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        (self.certfile, self.keyfile) = (Some(certificate.into()), Some(key.into()));
        self
    }

    /// Returns the host and the TCP port of each endpoint.
    pub(crate) fn addresses(&self) -> Vec<(String, u16)> {
        let address = |(url, port): (&String, u16)| {
            let authority = url.trim_end_matches('/').rsplit('/').next()?;
            let host = authority
                .strip_suffix(&format!(":{port}"))
                .unwrap_or(authority);
            Some((host.trim_matches(['[', ']']).to_owned(), port))
        };
        let endpoints = self.endpoints.iter().zip(self.ports());
        endpoints.filter_map(address).collect()
    }

    /// Returns the TCP port of each endpoint.
    fn ports(&self) -> impl Iterator<Item = u16> {
        self.endpoints.iter().map(|url| {
            let given = url.trim_end_matches('/').rsplit_once(':');
            let default = if url.starts_with("https:") { 443 } else { 80 };
            given
                .and_then(|(_, port)| port.parse().ok())
                .unwrap_or(default)
        })
    }
}

impl fmt::Display for ExternalEtcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the etcd at {}", self.endpoints.join(","))
    }
}
