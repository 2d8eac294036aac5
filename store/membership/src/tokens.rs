//! The records of issued and of revoked tokens.

use crate::{
    AgreedTime, Error, ErrorKind, Result, Role,
    clocks::agree,
    keys::{Signer, random_text},
    monitor,
};
use futures::StreamExt;
use luthier_env::{Env, WallTime, hex};
use luthier_pki::JoinToken;
use luthier_store::{KeyRange, KeyValue, RangeRequest, Store, StoreExt, WatchRequest};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

const MAX_TOKENS: usize = 1024;
/// One text for both, because the record of an expired token is removed at some later time.
const ENDED: &str = "the token has expired or was revoked";
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for an expiry, since the wall clock may be set meanwhile.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A join token that has been drawn, and is not recorded yet.
#[derive(Debug)]
#[non_exhaustive]
pub struct NewToken {
    /// The token, with its secret.
    pub token: JoinToken,
    /// The end of its validity, which is at most the last time that a [`WallTime`] can hold.
    pub expires: WallTime,
}

impl NewToken {
    /// Draws a token that pins the CA `authority_pem`, for a program that records tokens itself.
    ///
    /// # Errors
    /// Fails if `authority_pem` is not a certificate.
    pub fn draw(env: &Env, authority_pem: &str, ttl: Duration) -> luthier_pki::Result<Self> {
        Self::draw_with(env, env.wall(), authority_pem, ttl, |_| {
            random_text(env, "token ID", 6)
        })
    }

    fn draw_with(
        env: &Env,
        now: WallTime,
        authority_pem: &str,
        ttl: Duration,
        id_of_secret: impl Fn(&str) -> String,
    ) -> luthier_pki::Result<Self> {
        let secret = random_text(env, "join token", 16);
        let nanos = u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX);
        Ok(Self {
            token: JoinToken::pinning(authority_pem, &id_of_secret(&secret), &secret)?,
            expires: WallTime(now.0.saturating_add(nanos)),
        })
    }
}

/// The keys under `prefix`, by the token's ID. An issued token is valid only with its [`Record`],
/// and a first token only while it has no key.
#[derive(Debug)]
pub(crate) struct Tokens {
    pub(crate) env: Env,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) signer: Arc<Signer>,
    pub(crate) prefix: String,
    pub(crate) monitor: OnceLock<Arc<monitor::Shared>>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    rights: Rights,
    digest: String,
    /// Nanoseconds since 1970.
    expires: u64,
}

/// The rights in a record. A restricted token has no field `role`, so that a release which would
/// ignore the restriction cannot decode the record, and denies the token.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Rights {
    Restricted {
        restricted_role: Role,
        restriction: Value,
    },
    Whole {
        role: Role,
    },
}

impl Rights {
    fn new(role: Role, restriction: Option<Value>) -> Self {
        restriction.map_or(Self::Whole { role }, |restriction| Self::Restricted {
            restricted_role: role,
            restriction,
        })
    }

    fn into_parts(self) -> (Role, Option<Value>) {
        match self {
            Self::Restricted {
                restricted_role,
                restriction,
            } => (restricted_role, Some(restriction)),
            Self::Whole { role } => (role, None),
        }
    }
}

/// The record of an issued token that is valid, without its secret.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct TokenRecord {
    pub id: String,
    pub role: Role,
    pub restriction: Option<Value>,
    pub expires: WallTime,
}

/// A token that this cluster has made, without its secret. It may have ended since.
#[derive(Debug)]
pub(crate) struct Shown {
    pub(crate) id: String,
    digest: String,
}

impl Tokens {
    pub(crate) fn time(&self) -> Result<AgreedTime> {
        if let Some(monitor) = self.monitor.get() {
            return monitor.time();
        }
        Ok(self.env.wall().into())
    }

    pub(crate) async fn issue(
        &self,
        role: Role,
        restriction: Option<Value>,
        ttl: Duration,
    ) -> Result<JoinToken> {
        let invalid = |why: &str| Err(Error::new(ErrorKind::Invalid, "issue", "a token", why));
        if ttl.is_zero() {
            return invalid("its time to live is zero");
        }
        let time = self.time()?;
        if !agree(time.now, time.latest) {
            let why = "the servers' clocks disagree, so it might expire early; set them, or \
                       restart the server if it is the only one";
            return Err(Error::new(ErrorKind::Unavailable, "issue", "a token", why));
        }
        if self.remove_expired(time).await.map_err(Error::store)? >= MAX_TOKENS {
            return invalid(&format!("{MAX_TOKENS} tokens are valid; revoke one first"));
        }

        let ca = self.signer.ca.certificate_pem();
        loop {
            let new = NewToken::draw_with(&self.env, time.now, ca, ttl, |secret| {
                self.signer.token_id(secret)
            });
            let NewToken { token, expires } =
                new.map_err(|e| Error::new(ErrorKind::Failed, "issue", "a token", e))?;
            if self.signer.role_of(token.id()).is_some() {
                continue;
            }
            let record = Record {
                rights: Rights::new(role, restriction.clone()),
                digest: digest_of(&token.bearer()),
                expires: expires.0,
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

    pub(crate) async fn list(&self) -> Result<Vec<TokenRecord>> {
        let now = self.time()?.now;
        let listed = self.store.list(self.prefix.clone()).await;
        let (_, stored) = listed.map_err(Error::store)?;
        let valid = stored.iter().filter_map(|kv| {
            let record = serde_json::from_slice::<Record>(&kv.value).ok()?;
            let (role, restriction) = record.rights.into_parts();
            (now.0 < record.expires).then(|| TokenRecord {
                id: String::from_utf8_lossy(&kv.key[self.prefix.len()..]).into_owned(),
                role,
                restriction,
                expires: WallTime(record.expires),
            })
        });
        Ok(valid.collect())
    }

    /// Returns a token with its role and its restriction. It needs a quorum only for an issued token
    /// of which this server has no record, so it may miss a revocation.
    pub(crate) async fn identify(&self, bearer: &str) -> Result<(Shown, Role, Option<Value>)> {
        let shown = self.recognize(bearer);
        let shown = shown.ok_or_else(|| denied("the token's secret is wrong"))?;

        let mut stored = self.read(self.request(&shown).with_stale()).await?;
        if stored.is_none() && self.signer.role_of(&shown.id).is_none() {
            // It may have just been issued on another server.
            stored = self.read(self.request(&shown)).await?;
        }
        let (role, restriction) = self.rights(&shown, stored)?.into_parts();
        Ok((shown, role, restriction))
    }

    /// Checks that a token which this server has identified is valid now.
    pub(crate) async fn confirm(&self, shown: &Shown) -> Result<Role> {
        // The end of a token is final, so a refusal needs no quorum.
        let local = self.read(self.request(shown).with_stale()).await?;
        let role = self.check(shown, local)?;

        let current = self.read(self.request(shown));
        if role != Role::Server {
            return self.check(shown, current.await?);
        }
        // The quorum may need the very server that asks for its lost keys.
        match self.env.timeout(QUORUM_TIMEOUT, current).await {
            Ok(Ok(stored)) => self.check(shown, stored),
            _ => Ok(role),
        }
    }

    /// Waits until a token which this server has identified expires or is revoked.
    pub(crate) async fn ended(&self, shown: &Shown) -> Error {
        loop {
            match self.await_change(shown).await {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Denied => return error,
                Err(_) => self.env.sleep(WATCH_RETRY_DELAY).await,
            }
        }
    }

    /// Checks a token, and waits until the result may be another.
    async fn await_change(&self, shown: &Shown) -> Result<()> {
        let found = self.store.range(self.request(shown).with_stale()).await;
        let mut found = found.map_err(Error::store)?;
        let record = found.kvs.first();
        let record = record.and_then(|kv| serde_json::from_slice::<Record>(&kv.value).ok());
        self.check(shown, found.kvs.pop())?;

        let expires = record.map_or(u64::MAX, |record| record.expires);
        let left = Duration::from_nanos(expires.saturating_sub(self.time()?.now.0));
        let change = async {
            let request = WatchRequest::new(self.key(&shown.id)).with_after(found.revision);
            let change = self.store.watch(request).await?.next().await;
            let ended = luthier_store::Error::new(luthier_store::ErrorKind::Unavailable, "watch");
            change.unwrap_or(Err(ended))
        };
        match self.env.timeout(left.min(MAX_EXPIRY_WAIT), change).await {
            Ok(change) => change.map(drop).map_err(Error::store),
            Err(_) if self.time()?.now.0 >= expires => Err(denied(ENDED)),
            Err(_) => Ok(()),
        }
    }

    /// Returns `None` unless the token was made with this cluster's keys.
    fn recognize(&self, bearer: &str) -> Option<Shown> {
        let (id, secret) = JoinToken::split_bearer(bearer)?;
        let expected = match self.signer.role_of(id) {
            Some(role) => self.signer.token(role).bearer(),
            None => format!("{}.{secret}", self.signer.token_id(secret)),
        };
        let digest = digest_of(bearer);
        (digest == digest_of(&expected)).then(|| Shown {
            id: id.to_owned(),
            digest,
        })
    }

    fn check(&self, shown: &Shown, stored: Option<KeyValue>) -> Result<Role> {
        let (role, _) = self.rights(shown, stored)?.into_parts();
        Ok(role)
    }

    fn rights(&self, shown: &Shown, stored: Option<KeyValue>) -> Result<Rights> {
        if let Some(role) = self.signer.role_of(&shown.id) {
            let revoked = |_| Err(denied("the token was revoked"));
            return stored.map_or(Ok(Rights::Whole { role }), revoked);
        }
        let now = self.time()?.now;
        stored
            .and_then(|kv| serde_json::from_slice::<Record>(&kv.value).ok())
            .filter(|record| record.digest == shown.digest && now.0 < record.expires)
            .map(|record| record.rights)
            .ok_or_else(|| denied(ENDED))
    }

    fn request(&self, shown: &Shown) -> RangeRequest {
        RangeRequest::new(KeyRange::one(self.key(&shown.id)))
    }

    async fn read(&self, request: RangeRequest) -> Result<Option<KeyValue>> {
        let mut found = self.store.range(request).await.map_err(Error::store)?;
        Ok(found.kvs.pop())
    }

    /// Returns the number of issued tokens that are valid.
    async fn remove_expired(&self, time: AgreedTime) -> luthier_store::Result<usize> {
        let mut valid = 0;
        for kv in self.store.list(self.prefix.clone()).await?.1 {
            let Ok(record) = serde_json::from_slice::<Record>(&kv.value) else {
                continue;
            };
            if time.now.0 < record.expires {
                valid += 1;
            } else if time.passed.0 >= record.expires {
                self.store.delete(kv.key).await?;
            }
        }
        Ok(valid)
    }

    fn key(&self, id: &str) -> String {
        format!("{}{id}", self.prefix)
    }
}

pub(crate) fn denied(why: &str) -> Error {
    Error::new(ErrorKind::Denied, "authenticate", "the caller", why)
}

/// The time of a comparison of digests discloses nothing about the secret.
fn digest_of(bearer: &str) -> String {
    hex(digest(&SHA256, bearer.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The record as the releases without restrictions decode it.
    #[derive(Deserialize)]
    struct Released {
        role: Role,
    }

    #[test]
    fn released_record_keeps_its_role_and_a_restricted_one_does_not_decode_in_a_release() {
        let released = json!({"role": "Client", "digest": "00", "expires": u64::MAX});
        let mut record: Record = serde_json::from_value(released.clone()).unwrap();
        assert_eq!(json!(record), released);
        assert_eq!(Released::deserialize(&released).unwrap().role, Role::Client);

        record.rights = Rights::new(Role::Client, Some(json!({"scope": "a"})));
        assert!(Released::deserialize(json!(record)).is_err());
    }
}
