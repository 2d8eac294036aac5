//! The calls for tokens and backups. All but the first need the server token.

use super::Client;
use crate::fleet::{
    error::Result,
    grant::{Grant, TokenStatus},
    protocol::Request,
    work::Spec,
};
use luthier_membership::Role;
use std::time::Duration;

impl<W: Spec> Client<W> {
    /// Returns the rights of this client's token, once a majority has confirmed that it is valid.
    pub async fn grant(&self) -> Result<Grant> {
        self.call(Request::Rights).await
    }

    /// Does as [`Server::issue_token`](crate::fleet::Server::issue_token). It needs a client that
    /// was made with the [server token](Role::Server), as do the calls below.
    ///
    /// After a lost response, an unused extra token may be listed until it expires.
    pub async fn issue_token(&self, role: Role, ttl: Duration) -> Result<String> {
        let grant = None;
        self.call(Request::IssueToken { role, grant, ttl }).await
    }

    /// Does as [`Server::issue_token_with`](crate::fleet::Server::issue_token_with), with the server
    /// token.
    pub async fn issue_token_with(&self, grant: &Grant, ttl: Duration) -> Result<String> {
        let request = Request::IssueToken {
            role: Role::Client,
            grant: Some(grant.clone()),
            ttl,
        };
        self.call(request).await
    }

    /// Does as [`Server::revoke_token`](crate::fleet::Server::revoke_token), with the server token.
    pub async fn revoke_token(&self, token: &str) -> Result<()> {
        let token = token.to_owned();
        self.call(Request::RevokeToken { token }).await
    }

    /// Returns the issued tokens that are valid, sorted by ID. It needs the server token.
    pub async fn tokens(&self) -> Result<Vec<TokenStatus>> {
        self.call(Request::Tokens).await
    }

    /// Makes one server save a backup among its [scheduled](crate::fleet::ServerBuilder::with_backups)
    /// ones, and returns that server's address and the backup's name. It needs the server token.
    ///
    /// # Errors
    /// [`Invalid`](crate::fleet::ErrorKind::Invalid) if the server has no scheduled backups, and
    /// [`Failed`](crate::fleet::ErrorKind::Failed) if it cannot write the file.
    pub async fn back_up(&self) -> Result<(String, String)> {
        let nonce = self.env().fresh_rng("fleet backup").next_u64();
        loop {
            if let Some(saved) = self.call(Request::BackUp { nonce }).await? {
                return Ok(saved);
            }
        }
    }
}
