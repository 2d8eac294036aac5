//! The authentication of a server's callers.

use crate::{
    AgentId, Error, ErrorKind, Keys, Result, Role, ServerMonitor, TokenRecord,
    keys::Signer,
    tokens::{Shown, Tokens, denied},
};
use luthier_env::{Env, lock};
use luthier_macros::compiled_once;
use luthier_pki::{CertificateTemplate, JoinToken, ServerIdentity};
use luthier_store::{KeyRange, RangeRequest, Revision, Store, StoreExt};
use luthier_store_recovery::{History, Position, Timelines};
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

/// A server's means to issue tokens, and to decide whom it serves.
///
/// # Expected flow
/// Open a [`Session`] for each connection, and call [`authenticate`](Self::authenticate) for each
/// request. Send [`position`](Self::position) with each response that succeeds, and with no other.
///
/// # Errors
/// A method that needs the store fails as [`Unavailable`](ErrorKind::Unavailable) without a quorum.
#[derive(Debug)]
pub struct Authority {
    store: Arc<dyn Store>,
    signer: Arc<Signer>,
    tokens: Tokens,
    history_key: String,
    /// The key of the keys that the first server token decrypts, in a shared store.
    sealed_key: String,
    /// The decoded history, and the revision that wrote it.
    history: Mutex<(Revision, Arc<History>)>,
}

/// The credentials of one connection.
#[derive(Debug)]
pub struct Session(Credential);

#[derive(Debug)]
enum Credential {
    /// A token, with its restriction.
    Token(Shown, Role, Option<Value>),
    Certificate(AgentId),
    InProcess(Role),
}

impl Session {
    /// Returns the session of a caller inside the server, which has `role` without a token.
    pub fn in_process(role: Role) -> Self {
        Self(Credential::InProcess(role))
    }

    /// Returns the [ID](JoinToken::id) of its token, which is not secret.
    pub fn token_id(&self) -> Option<&str> {
        match &self.0 {
            Credential::Token(shown, ..) => Some(&shown.id),
            Credential::Certificate(_) | Credential::InProcess(_) => None,
        }
    }

    /// Returns the role of its token, by which a request can be refused without a quorum. Only
    /// [`Authority::authenticate`] shows that the token is still valid.
    pub fn role(&self) -> Option<Role> {
        match self.0 {
            Credential::Token(_, role, _) | Credential::InProcess(role) => Some(role),
            Credential::Certificate(_) => None,
        }
    }

    /// Returns the restriction with which its token was [issued](Authority::issue_restricted_token).
    #[doc(hidden)]
    pub fn restriction(&self) -> Option<&Value> {
        match &self.0 {
            Credential::Token(.., restriction) => restriction.as_ref(),
            Credential::Certificate(_) | Credential::InProcess(_) => None,
        }
    }
}

/// An authenticated caller.
#[derive(Debug)]
#[non_exhaustive]
pub enum Caller<'a> {
    /// The holder of a valid token.
    Token(Role),
    /// The holder of an agent's certificate. It may have been removed, so it still needs a
    /// [permit](crate::Roster::permit).
    Agent(&'a AgentId),
}

impl Authority {
    pub(crate) fn new(env: &Env, store: Arc<dyn Store>, signer: Arc<Signer>, system: &str) -> Self {
        let tokens = Tokens {
            env: env.clone(),
            store: store.clone(),
            signer: signer.clone(),
            prefix: format!("{system}/tokens/"),
            monitor: OnceLock::new(),
        };
        Self {
            store,
            signer,
            tokens,
            history_key: format!("{system}/timelines"),
            sealed_key: format!("{system}/keys"),
            history: Mutex::default(),
        }
    }

    /// Takes the time from `monitor` instead of this server's clock. While that clock is wrong,
    /// callers and new tokens fail as [`Unavailable`](ErrorKind::Unavailable). Only the first call
    /// has an effect.
    pub fn follow(&self, monitor: &ServerMonitor) {
        self.tokens.monitor.get_or_init(|| monitor.shared.clone());
    }

    /// Returns the keys, which a joining server needs.
    pub fn keys(&self) -> &Keys {
        &self.signer.keys
    }

    /// Returns the first token for `role`. It is the same on all servers, and does not expire.
    pub fn token(&self, role: Role) -> &JoinToken {
        self.signer.token(role)
    }

    /// Issues a token that expires after `ttl`, by the clock of the server that checks it. The store
    /// gets only its digest.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if `ttl` is zero, or 1,024 tokens are valid.
    #[compiled_once]
    pub async fn issue_token(&self, role: Role, ttl: Duration) -> Result<JoinToken> {
        self.tokens.issue(role, None, ttl).await
    }

    /// Issues a token whose sessions have `restriction`, which the caller must enforce. A release
    /// without this method denies the token.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn issue_restricted_token(
        &self,
        role: Role,
        restriction: Value,
        ttl: Duration,
    ) -> Result<JoinToken> {
        self.tokens.issue(role, Some(restriction), ttl).await
    }

    /// Returns the issued tokens that are valid, sorted by ID.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn issued_tokens(&self) -> Result<Vec<TokenRecord>> {
        self.tokens.list().await
    }

    /// Returns a certificate of the cluster's CA for these host names and IP addresses, which renews
    /// itself. It gives no rights among the servers.
    #[doc(hidden)]
    pub fn serving_identity(&self, names: Vec<String>) -> luthier_pki::Result<ServerIdentity> {
        let template = CertificateTemplate::server("api", names);
        let signer = self.signer.clone();
        let env = self.tokens.env.clone();
        ServerIdentity::renewed(&self.tokens.env, move || signer.ca.issue(&env, &template))
    }

    /// Revokes the issued or first token with this [ID](JoinToken::id), also on open connections.
    /// Machines that have joined with it are not affected. A server without a quorum may still
    /// accept it for the role [`Server`](Role::Server).
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if there is no such token.
    #[compiled_once]
    pub async fn revoke_token(&self, id: &str) -> Result<()> {
        self.tokens.revoke(id).await?;
        if id == self.token(Role::Server).id() {
            let deleted = self.store.delete(self.sealed_key.clone()).await;
            deleted.map_err(Error::store)?;
        }
        Ok(())
    }

    /// Identifies a caller by its [`bearer`](JoinToken::bearer) token, or else by the `certificate`
    /// that the handshake has verified. `seen` is the newest position that it has received.
    ///
    /// # Errors
    /// - [`Denied`](ErrorKind::Denied) without valid credentials.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the store lacks what the caller has seen.
    pub async fn open_session(
        &self,
        bearer: Option<&str>,
        certificate: Option<&CertificateDer<'_>>,
        seen: Option<&str>,
    ) -> Result<Session> {
        let mut session = Session(
            match (bearer, certificate.and_then(AgentId::of_certificate)) {
                (Some(bearer), _) => {
                    let (shown, role, restriction) = self.tokens.identify(bearer).await?;
                    Credential::Token(shown, role, restriction)
                }
                (None, Some(agent)) => Credential::Certificate(agent),
                (None, None) => {
                    return Err(denied("there is no token and no certificate of an agent"));
                }
            },
        );

        if let Some(seen) = seen.and_then(Position::parse) {
            let is_included = self.check_position(&seen).await?;
            if let Credential::Certificate(agent) = &mut session.0 {
                agent.note_position(is_included);
            }
        }
        Ok(session)
    }

    /// Returns the caller of a request.
    ///
    /// # Errors
    /// [`Denied`](ErrorKind::Denied) if its token has expired or was revoked, and
    /// [`Unavailable`](ErrorKind::Unavailable) if the connection has outlasted its certificate.
    pub async fn authenticate<'a>(&self, session: &'a Session) -> Result<Caller<'a>> {
        let now = self.tokens.time()?.now;
        match &session.0 {
            Credential::Token(shown, ..) => self.tokens.confirm(shown).await.map(Caller::Token),
            Credential::InProcess(role) => Ok(Caller::Token(*role)),
            Credential::Certificate(agent) => {
                if let Some(Err(why)) = agent.validity.map(|period| period.check(now)) {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        "authenticate",
                        "the caller",
                        why,
                    ));
                }
                Ok(Caller::Agent(agent))
            }
        }
    }

    /// Waits until the session's token has expired, or this server has learned of its revocation.
    /// Close the connection then. For a session without a token, it waits for ever.
    #[compiled_once]
    pub async fn ended(&self, session: &Session) -> Error {
        match &session.0 {
            Credential::Token(shown, ..) => self.tokens.ended(shown).await,
            Credential::Certificate(_) | Credential::InProcess(_) => std::future::pending().await,
        }
    }

    /// Returns the text of this server's [`Position`], unless its store has stopped. It needs no
    /// quorum.
    #[compiled_once]
    pub async fn position(&self) -> Option<String> {
        let (history, revision) = self.local_history().await.ok()?;
        Some(
            history
                .position(&self.signer.cluster, revision.0)?
                .to_string(),
        )
    }

    pub(crate) fn timelines(&self) -> Timelines {
        Timelines::at(self.history_key.clone())
    }

    /// Rejects a caller that has seen what the store has lost without a restore, and returns
    /// whether nothing was lost at all. TLS has shown that the cluster is the same.
    async fn check_position(&self, seen: &Position<'_>) -> Result<bool> {
        let (history, revision) = self.local_history().await?;
        if history.continues(seen, revision.0) {
            return Ok(history.includes(seen, revision.0));
        }

        // The caller may come from a server that is ahead of this one.
        let (history, revision) = self
            .timelines()
            .read(&*self.store)
            .await
            .map_err(Error::store)?;
        if history.continues(seen, revision.0) {
            return Ok(history.includes(seen, revision.0));
        }
        let why = format!(
            "the server's store went back in time without a restore: it lacks writes that were \
             made up to revision {}. Join it again, restore a backup there, or accept its loss of \
             history",
            seen.revision
        );
        Err(Error::new(
            ErrorKind::Unavailable,
            "serve",
            "the caller",
            why,
        ))
    }

    pub(crate) async fn local_history(&self) -> Result<(Arc<History>, Revision)> {
        let request = RangeRequest::new(KeyRange::one(self.history_key.clone())).with_stale();
        let found = self.store.range(request).await.map_err(Error::store)?;

        let mut cached = lock(&self.history);
        if let Some(kv) = found.kvs.first().filter(|kv| kv.modified != cached.0) {
            let history = History::decode(&kv.value, kv.modified.0).unwrap_or_default();
            *cached = (kv.modified, Arc::new(history));
        }
        let skipped = self.store.skipped_revisions();
        if *cached.1.skipped() != skipped {
            cached.1 = Arc::new(History::clone(&cached.1).with_skipped(skipped));
        }
        Ok((cached.1.clone(), found.revision))
    }
}
