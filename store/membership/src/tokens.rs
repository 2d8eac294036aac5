//! The records of issued and of revoked tokens.

use crate::{
    Error, ErrorKind, Result, Role,
    keys::{Signer, random_text},
};
use luthier_env::{Env, hex};
use luthier_pki::JoinToken;
use luthier_store::{KeyRange, RangeRequest, Store, StoreExt};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{sync::Arc, time::Duration};

const MAX_TOKENS: usize = 1024;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Draws a token that pins the CA `authority_pem`, for a program that records tokens itself.
///
/// # Errors
/// Fails if `authority_pem` is not a certificate.
pub fn generate_token(env: &Env, authority_pem: &str) -> luthier_pki::Result<JoinToken> {
    let text = random_text(env, "join token", 22);
    let (id, secret) = text.split_at(6);
    JoinToken::pinning(authority_pem, id, secret)
}

/// The keys under `prefix`, by the token's ID. An issued token is valid only with its [`Record`],
/// and a first token only while it has no key.
#[derive(Debug)]
pub(crate) struct Tokens {
    pub(crate) env: Env,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) signer: Arc<Signer>,
    pub(crate) prefix: String,
}

#[derive(Serialize, Deserialize)]
struct Record {
    role: Role,
    digest: String,
    /// Nanoseconds since 1970.
    expires: u64,
}

/// A token as a caller has shown it, without its secret.
#[derive(Debug)]
pub(crate) struct Shown {
    id: String,
    /// The time of a comparison of digests discloses nothing about the secret.
    digest: String,
}

impl Shown {
    pub(crate) fn new(bearer: &str) -> Self {
        Self {
            id: bearer.split_once('.').unwrap_or_default().0.to_owned(),
            digest: hex(digest(&SHA256, bearer.as_bytes())),
        }
    }
}

impl Tokens {
    pub(crate) async fn issue(&self, role: Role, ttl: Duration) -> Result<JoinToken> {
        let invalid = |why: &str| Err(Error::new(ErrorKind::Invalid, "issue", "a token", why));
        if ttl.is_zero() {
            return invalid("its time to live is zero");
        }
        if self.remove_expired().await.map_err(Error::store)? >= MAX_TOKENS {
            return invalid(&format!("{MAX_TOKENS} tokens are valid; revoke one first"));
        }

        let nanos = u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX);
        loop {
            let token = generate_token(&self.env, self.signer.ca.certificate_pem());
            let token = token.map_err(|e| Error::new(ErrorKind::Failed, "issue", "a token", e))?;
            if self.signer.role_of(token.id()).is_some() {
                continue;
            }
            let record = Record {
                role,
                digest: Shown::new(&token.bearer()).digest,
                expires: self.env.wall().0.saturating_add(nanos),
            };
            let created = self
                .store
                .create(self.key(token.id()), json!(record).to_string());
            if created.await.map_err(Error::store)?.is_some() {
                return Ok(token);
            }
        }
    }

    pub(crate) async fn revoke(&self, id: &str) -> Result<()> {
        // A caller may have passed a whole token, whose secret must not reach a log.
        if id.len() != 6 {
            let why = "expected the six characters of its ID";
            return Err(Error::new(ErrorKind::Invalid, "revoke", "a token", why));
        }
        if self.signer.role_of(id).is_some() {
            let revoked = self.store.put(self.key(id), "null").await;
            return revoked.map(drop).map_err(Error::store);
        }
        if self
            .store
            .delete(self.key(id))
            .await
            .map_err(Error::store)?
        {
            return Ok(());
        }
        let why = "it was revoked, has expired or is misspelled";
        Err(Error::new(
            ErrorKind::NotFound,
            "revoke",
            format!("the token {id}"),
            why,
        ))
    }

    /// Returns the role of a token. It needs no quorum to accept one, so it may miss a revocation.
    pub(crate) async fn identify(&self, shown: &Shown) -> Result<Role> {
        let request = RangeRequest::new(KeyRange::one(self.key(&shown.id)));
        match self.check_with(shown, request.clone().with_stale()).await {
            // It may have just been issued on another server.
            Err(_) => self.check_with(shown, request).await,
            role => role,
        }
    }

    /// Checks that a token which was identified as `role` is valid now.
    pub(crate) async fn confirm(&self, shown: &Shown, role: Role) -> Result<Role> {
        let request = RangeRequest::new(KeyRange::one(self.key(&shown.id)));
        let current = self.check_with(shown, request);
        if role != Role::Server {
            return current.await;
        }

        // The quorum may need the very server that asks for its lost keys.
        match self.env.timeout(QUORUM_TIMEOUT, current).await {
            Ok(Err(error)) if error.kind() == ErrorKind::Denied => Err(error),
            _ => self.identify(shown).await,
        }
    }

    async fn check_with(&self, shown: &Shown, request: RangeRequest) -> Result<Role> {
        let denied = |why| {
            Err(Error::new(
                ErrorKind::Denied,
                "authenticate",
                "the caller",
                why,
            ))
        };
        let first = self.signer.role_of(&shown.id);
        if first.is_some_and(|role| {
            Shown::new(&self.signer.token(role).bearer()).digest != shown.digest
        }) {
            return denied("the token's secret is wrong");
        }

        let stored = self
            .store
            .range(request)
            .await
            .map_err(Error::store)?
            .kvs
            .pop();
        if let Some(role) = first {
            return if stored.is_none() {
                Ok(role)
            } else {
                denied("the token was revoked")
            };
        }
        let record = stored.and_then(|kv| serde_json::from_slice::<Record>(&kv.value).ok());
        match record.filter(|record| record.digest == shown.digest) {
            Some(record) if self.env.wall().0 < record.expires => Ok(record.role),
            Some(_) => denied("the token has expired"),
            None => denied("the token was revoked, has expired, or its secret is wrong"),
        }
    }

    /// Returns the number of issued tokens that remain.
    async fn remove_expired(&self) -> luthier_store::Result<usize> {
        let mut valid = 0;
        for kv in self.store.list(self.prefix.clone()).await?.1 {
            let Ok(record) = serde_json::from_slice::<Record>(&kv.value) else {
                continue;
            };
            if self.env.wall().0 < record.expires {
                valid += 1;
            } else {
                self.store.delete(kv.key).await?;
            }
        }
        Ok(valid)
    }

    fn key(&self, id: &str) -> String {
        format!("{}{id}", self.prefix)
    }
}
