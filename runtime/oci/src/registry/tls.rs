//! TLS settings for one registry host.

use luthier_env::error_chain;
use luthier_pki::{Credentials, Roots, ServerIdentity, Trust};
use rustls::ClientConfig;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

/// The machine's CA certificates, read at the first TLS handshake. There may be none.
#[derive(Debug, Default)]
pub(super) struct SystemRoots {
    /// A CA bundle that replaces the default one.
    file: Option<PathBuf>,
    /// Directories of certificate files that replace the default ones.
    directories: Vec<PathBuf>,
    loaded: OnceLock<Roots>,
}

impl SystemRoots {
    pub(super) fn from_environment() -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let directories = variable("SSL_CERT_DIR");
        Self {
            file: variable("SSL_CERT_FILE").map(Into::into),
            directories: directories.iter().flat_map(std::env::split_paths).collect(),
            loaded: OnceLock::new(),
        }
    }

    fn get(&self) -> &Roots {
        self.loaded
            .get_or_init(|| Roots::system_at(self.file.as_deref(), &self.directories))
    }
}

/// The `tls` section of one host, with its files read.
#[derive(Clone, Debug, Default)]
pub(super) struct Tls {
    /// The CAs that are trusted in addition to the system's.
    authorities: Roots,
    identity: Option<ServerIdentity>,
    skip_verify: bool,
}

impl Tls {
    pub(super) fn load(
        ca_file: Option<&Path>,
        cert_and_key: Option<(&Path, &Path)>,
        skip_verify: bool,
    ) -> Result<Self, String> {
        let authorities = ca_file.map(|path| {
            Roots::from_pem(read("ca_file", path)?.as_bytes())
                .map_err(|e| format!("ca_file: {}: {}", path.display(), error_chain(&e)))
        });
        let identity = cert_and_key.map(|(cert, key)| {
            Credentials::new(read("cert_file", cert)?, read("key_file", key)?)
                .and_then(|credentials| ServerIdentity::new(&credentials))
                .map_err(|e| {
                    let why = error_chain(&e);
                    format!("cert_file and key_file are not a usable pair: {why}")
                })
        });
        Ok(Self {
            authorities: authorities.transpose()?.unwrap_or_default(),
            identity: identity.transpose()?,
            skip_verify,
        })
    }

    pub(super) fn client_config(&self, system: &SystemRoots) -> luthier_pki::Result<ClientConfig> {
        let trust = if self.skip_verify {
            Trust::Any
        } else {
            Trust::Roots(system.get().union(&self.authorities))
        };
        let mut config = trust.client_config(None)?;
        if let Some(identity) = self.identity.clone() {
            config.client_auth_cert_resolver = Arc::new(identity);
        }
        Ok(config)
    }
}

fn read(field: &str, path: &Path) -> Result<String, String> {
    luthier_pki::read_pem(path).map_err(|e| format!("{field}: {}: {e}", path.display()))
}
