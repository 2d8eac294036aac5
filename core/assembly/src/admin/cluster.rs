//! The administration of a control plane in this process.

use super::{Invitation, JoinTokens, Members, RevokedNode, invitation};
use crate::{
    ControlPlane, Error, ErrorKind,
    terms::{DATA_DIR, LISTEN_ADDRESS},
};
use luthier_env::message;
use luthier_macros::compiled_once;
use luthier_pki::JoinToken;
use std::time::Duration;

impl ControlPlane {
    /// Creates a token with which workers join. It expires after `ttl`, or never if that is `None`.
    ///
    /// # Errors
    /// Fails if the control plane does not [`listen`](crate::Builder::listen), or the token cannot
    /// be stored.
    #[compiled_once]
    pub async fn join_token(&self, ttl: Option<Duration>) -> Result<JoinToken, Error> {
        self.require_workloads("join_token")?;
        let Some(served) = self.served().filter(|served| served.address.is_some()) else {
            let text = "no worker can join a control plane without a port: call `listen`";
            return Err(Error::message(ErrorKind::Config, text).with_op("create"));
        };
        let tokens = JoinTokens::new(self.env().clone(), self.admin());
        let authority = served.pki.authority().certificate_pem();
        tokens.create(authority, ttl, "").await
    }

    /// Opens the peer port, and returns the URL and the token with which another server joins. The
    /// token expires after `ttl`, or never if that is `None`.
    ///
    /// # Errors
    /// Fails if the control plane does not [`listen`](crate::Builder::listen), its store is not the
    /// one in its [`data_dir`](crate::Builder::data_dir), or the peer port is in use.
    #[compiled_once]
    pub async fn invite_server(&self, ttl: Option<Duration>) -> Result<Invitation, Error> {
        let served = self.served();
        let data = served.and_then(|served| served.data.as_ref());
        let (Some(served), Some(data), Some(server)) = (served, data, self.url()) else {
            let text = message!(
                "a server can only join a control plane that has {DATA_DIR} and {LISTEN_ADDRESS}"
            );
            return Err(Error::message(ErrorKind::Config, text).with_op("invite"));
        };
        let authority = served.pki.authority().certificate_pem();
        let token = invitation::server_token(self.env(), self.admin(), data.path(), authority, ttl);
        let token = token.await?;
        Ok(Invitation { server, token })
    }

    /// Revokes the certificates of the node `name`, and deletes its Node and its pods.
    ///
    /// # Errors
    /// See [`admin::revoke_node`](super::revoke_node).
    #[compiled_once]
    pub async fn revoke_node(&self, name: &str) -> Result<RevokedNode, Error> {
        super::revoke_node(self.env(), self.admin(), name).await
    }

    /// Returns a handle that lists, promotes and removes the cluster's servers.
    pub fn members(&self) -> Members {
        Members::new(self.env().clone(), self.admin())
    }
}
