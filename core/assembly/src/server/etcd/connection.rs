//! Checking the settings of an external etcd, and connecting with them.

use super::ExternalEtcd;
use crate::{
    Error, ErrorKind,
    data_dir::explain,
    terms::{DATASTORE_CA, DATASTORE_CERTIFICATE, HTTPS_ENDPOINT, UNUSABLE_ENDPOINTS},
};
use luthier_env::{Env, Message, Term, error_chain, message};
use luthier_pki::{self as pki, Credentials};
use luthier_store_etcd::{ClientOptions, EtcdStore};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

impl ExternalEtcd {
    /// Checks the settings, and returns them with absolute paths, so that they can be saved.
    pub(crate) fn checked(&self) -> Result<Self, Error> {
        let invalid = |text: Message| Err(Error::message(ErrorKind::Config, text));
        if self.endpoints.is_empty() {
            return invalid("`ExternalEtcd::new` requires at least one endpoint".into());
        }
        if self.certfile.is_some() && self.cafile.is_none() {
            return invalid(message!(
                "{DATASTORE_CERTIFICATE} requires {DATASTORE_CA} and https endpoints"
            ));
        }
        let absolute = |path: &Option<PathBuf>| {
            let absolute = |path| std::path::absolute(path).map_err(|e| explain(path, &e));
            path.as_deref().map(absolute).transpose()
        };
        Ok(Self {
            endpoints: self.endpoints.clone(),
            cafile: absolute(&self.cafile)?,
            certfile: absolute(&self.certfile)?,
            keyfile: absolute(&self.keyfile)?,
        })
    }

    /// Reads the files for TLS.
    pub(crate) fn client_options(&self, env: &Env) -> Result<ClientOptions, Error> {
        let mut options = ClientOptions::new(&self.endpoints);
        if let Some(authority) = &self.cafile {
            let files = self.certfile.as_ref().zip(self.keyfile.as_ref());
            let method = DATASTORE_CERTIFICATE;
            let client = files.map(|(certificate, key)| credentials(method, certificate, key));
            let client = client.transpose()?;
            let tls = pki::client_config(env, &read(authority)?, client.as_ref());
            let tls = tls.map_err(|e| bad_file(DATASTORE_CA, authority, &e))?;
            options = options.with_tls(Arc::new(tls));
        } else if self.endpoints.iter().any(|e| e.starts_with("https")) {
            let message = message!("{HTTPS_ENDPOINT} requires {DATASTORE_CA}");
            return Err(Error::message(ErrorKind::Config, message));
        }
        Ok(options)
    }

    /// Connects, as `user` if a name and a password are given.
    pub(crate) async fn connect(
        &self,
        env: &Env,
        user: Option<&(String, String)>,
    ) -> Result<EtcdStore, Error> {
        let mut options = self.client_options(env)?;
        if let Some((name, password)) = user {
            options = options.with_user(name, password);
        }
        EtcdStore::connect(env, options).await.map_err(|e| {
            let message = message!("{UNUSABLE_ENDPOINTS}: {}", error_chain(&e));
            Error::message(ErrorKind::Store, message)
        })
    }
}

/// Loads a certificate and its private key from the PEM files that a builder's `method` gave.
pub(crate) fn credentials(
    method: Term,
    certificate: &Path,
    key: &Path,
) -> Result<Credentials, Error> {
    let loaded = Credentials::new(read(certificate)?, read(key)?);
    loaded.map_err(|e| bad_file(method, certificate, &e))
}

/// Reads a text file. The error names the path.
pub(crate) fn read(path: &Path) -> Result<String, Error> {
    pki::read_pem(path).map_err(|e| explain(path, &e))
}

fn bad_file(method: Term, file: &Path, error: &pki::Error) -> Error {
    let why = error_chain(error);
    let message = message!("{method}: {}: {why}", file.display());
    Error::message(ErrorKind::Certificate, message)
}
