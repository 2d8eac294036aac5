//! TLS for outgoing connections.

use super::nodes::NodeStream;
use luthier_env::{Env, error_chain, lock};
use luthier_pki::{Credentials, Roots, Trust, client_config_with, explain_tls_error};
use rustls::{ClientConfig, client::Resumption, pki_types::ServerName};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};
use tokio_rustls::TlsConnector;

const MAX_CONFIGS: usize = 64;

/// The trust and the client certificate of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) server_name: Arc<str>,
    /// PEM; empty for the system's roots.
    pub(super) authorities: Arc<[u8]>,
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) is_unverified: bool,
}

impl Options {
    pub(super) fn new(server_name: &str) -> Self {
        Self {
            server_name: server_name.into(),
            ..Self::default()
        }
    }

    fn config(&self, env: &Env) -> Result<ClientConfig, String> {
        let trust = if self.is_unverified {
            Trust::Any
        } else if self.authorities.is_empty() {
            Trust::System
        } else {
            Trust::Roots(read_bundle(&self.authorities)?)
        };
        let config = client_config_with(env, trust, self.credentials.as_deref());
        let mut config = config.map_err(|error| error_chain(&error))?;
        // A resumed session would outlive the certificates.
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// The latest configurations. Making one may read all of the system's roots.
#[derive(Debug, Default)]
pub(super) struct Configs(Mutex<VecDeque<(Options, Arc<ClientConfig>)>>);

impl Configs {
    pub(super) fn get(&self, env: &Env, options: &Options) -> Result<Arc<ClientConfig>, String> {
        let key = Options {
            server_name: Arc::default(),
            ..options.clone()
        };
        if let Some((_, config)) = lock(&self.0).iter().find(|(other, _)| *other == key) {
            return Ok(config.clone());
        }
        let config = Arc::new(key.config(env)?);
        let mut all = lock(&self.0);
        all.push_front((key, config.clone()));
        all.truncate(MAX_CONFIGS);
        Ok(config)
    }
}

pub(super) async fn connect(
    options: &Options,
    config: Arc<ClientConfig>,
    stream: NodeStream,
) -> Result<NodeStream, String> {
    let name = ServerName::try_from(options.server_name.to_string());
    let name = name.map_err(|error| format!("tls: {:?}: {error}", options.server_name))?;
    match TlsConnector::from(config).connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(explain_tls_error(&error).unwrap_or_else(|| format!("tls: {error}"))),
    }
}

/// Checks that a CA bundle is empty or has a usable certificate.
pub(crate) fn check_authorities(pem: &[u8]) -> Result<(), String> {
    if pem.is_empty() {
        Ok(())
    } else {
        read_bundle(pem).map(drop)
    }
}

/// Reads a bundle. The error has the words of client-go.
pub(crate) fn read_bundle(pem: &[u8]) -> Result<Roots, String> {
    Roots::from_pem(pem)
        .map_err(|_| "unable to load root certificates: unable to parse bytes as PEM block".into())
}
