//! The tasks that maintain the certificates and the Secrets key of a data directory.

use super::{
    keyring::Keyring,
    renewal::{Kubeconfigs, Renewal},
    rotation::Rotation,
    served::Resources,
};
use crate::{DataDir, Error, server::socket::SecretsRequests};
use luthier_apiserver::encryption::Encryptor;
use luthier_env::Env;
use luthier_pki::PkiDir;
use luthier_store::Store;
use std::sync::Arc;

/// The tasks, before they are started.
pub(crate) struct Upkeep {
    data: DataDir,
    keys: PkiDir,
    rotation: Rotation,
}

impl Upkeep {
    /// Loads the active key for Secrets.
    pub(crate) async fn load(
        env: &Env,
        data: &DataDir,
        keys: &PkiDir,
        store: Arc<dyn Store>,
        resources: &Resources,
    ) -> Result<Self, Error> {
        let rotation = Rotation {
            env: env.clone(),
            store,
            raft: resources.raft.get().cloned(),
            keyring: Keyring::open(env, keys, &data.join("pki"))?,
        };
        rotation.load().await?;
        Ok(Self {
            data: data.clone(),
            keys: keys.clone(),
            rotation,
        })
    }

    pub(crate) fn encryptor(&self) -> Encryptor {
        self.rotation.keyring.encryptor()
    }

    pub(crate) fn start(
        self,
        resources: &Resources,
        kubeconfigs: Option<Kubeconfigs>,
    ) -> Result<(), Error> {
        let env = self.rotation.env.clone();
        let renewal = Renewal::new(&env, &self.keys, self.data.join("pki"), kubeconfigs)?;
        resources.spawn(&env, "certificates", renewal.run());
        // Not fatal: some file systems do not support Unix sockets.
        let requests = SecretsRequests::listen(&self.data).inspect_err(|why| {
            warn!("the key for Secrets cannot be rotated through this server: {why}");
        });
        resources.spawn(&env, "secrets key", self.rotation.run(requests.ok()));
        Ok(())
    }
}
