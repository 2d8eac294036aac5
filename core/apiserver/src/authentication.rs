//! Authentication by client certificate, service account token, bootstrap token or static token.
//!
//! ```
//! use luthier_apiserver::{ApiServer, Identity, authentication::Authenticator};
//! use luthier_env::Env;
//! use luthier_pki::TokenKey;
//! use luthier_store::MemoryStore;
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let authenticator = Authenticator::new(Arc::new(TokenKey::generate()?))
//!     .with_token("a long secret", Identity::admin());
//!
//! let env = Env::real();
//! let store = Arc::new(MemoryStore::new(&env));
//! let api = ApiServer::builder(env, store).with_authenticator(authenticator).build().await?;
//!
//! // The cluster publishes the key that verifies its service account tokens.
//! let request = http::Request::get("/openid/v1/jwks").body(Vec::new())?;
//! let keys: serde_json::Value = api.client(Identity::admin()).request(request).await?;
//! assert_eq!(keys["keys"][0]["alg"], "ES256");
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # Guarantees
//! - An unknown bearer token is rejected with 401; it never falls back to anonymous access. A
//!   request without credentials runs as `system:anonymous` and is authorized like any other.
//! - A client certificate is checked for expiry at each request, also on an open connection.
//! - A service account token becomes invalid when its account is deleted, or the pod, Secret or
//!   node that it is bound to.
//! - Impersonation needs a permission forevery part of the requested identity.
//!
//! # Caveats
//! Tokens are verified on every request (about 0.1 ms). Results are not cached, so a token does not
//! outlive its object.

mod account;
mod bootstrap_token;
mod impersonation;
mod jwt;
mod review;
mod token_request;

pub(crate) use impersonation::impersonate;

use crate::{
    Identity,
    cache::View,
    http::websocket,
    status::{Result, Status},
};
use http::{HeaderMap, header};
use luthier_env::WallTime;
use luthier_pki::{Subject, TokenKey, Validity};
use ring::digest::{SHA256, digest};
use std::{fmt, sync::Arc};

/// The key in [`Identity::extra`] that identifies the credential used.
const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";

/// The authenticator of an API server. See the [module documentation](self).
pub struct Authenticator {
    key: Arc<TokenKey>,
    issuer: String,
    audiences: Vec<String>,
    /// Static tokens and their identities. Tokens are hashed so that the time of a comparison
    /// reveals nothing about them.
    tokens: Vec<([u8; 32], Identity)>,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authenticator")
            .field("issuer", &self.issuer)
            .finish_non_exhaustive()
    }
}

/// The identity behind a valid token, and the requested audiences that the token is valid for.
#[derive(Debug)]
struct Authenticated {
    identity: Identity,
    audiences: Vec<String>,
}

fn sha256(token: &str) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, token.as_bytes()).as_ref());
    out
}

impl Authenticator {
    /// Creates an authenticator that signs and verifies service account tokens with `key`. The
    /// issuer, and the only audience, is `https://kubernetes.default.svc.cluster.local`.
    pub fn new(key: Arc<TokenKey>) -> Self {
        Self {
            key,
            issuer: String::new(),
            audiences: Vec::new(),
            tokens: Vec::new(),
        }
        .with_issuer("https://kubernetes.default.svc.cluster.local")
    }

    /// Sets the issuer of service account tokens, which also becomes the only audience.
    #[must_use]
    pub fn with_issuer(mut self, url: impl Into<String>) -> Self {
        self.issuer = url.into();
        self.audiences = vec![self.issuer.clone()];
        self
    }

    /// Adds a static bearer token that authenticates as `identity` for as long as the server runs.
    #[must_use]
    pub fn with_token(mut self, token: &str, identity: Identity) -> Self {
        self.tokens.push((sha256(token), identity));
        self
    }

    /// Authenticates a request. `certificate` (DER) was verified during the TLS handshake.
    pub(crate) fn identify(
        &self,
        view: &View,
        now: WallTime,
        headers: &HeaderMap,
        certificate: Option<&[u8]>,
    ) -> Result<Identity> {
        // A connection can outlive the certificate that opened it.
        let expired = match certificate.and_then(by_certificate) {
            Some((who, validity)) if validity.contains(now) => return Ok(who),
            shown => shown.is_some(),
        };
        let token = match bearer(headers) {
            Some(token) => Ok(Some(token)),
            None => websocket::token(headers),
        };
        let known = match token {
            Ok(None) if expired => Err("the client certificate has expired".to_owned()),
            Ok(None) => return Ok(Identity::anonymous()),
            Ok(Some(token)) => self.by_token(view, now, &token, &self.audiences),
            Err(why) => Err(why.to_owned()),
        };
        match known {
            Ok(known) => Ok(known.identity),
            Err(why) => {
                tracing::debug!(why, "refused credentials");
                Err(Status::unauthorized())
            }
        }
    }

    /// Authenticates a bearer token for one of `audiences`, or returns the reason for rejecting it.
    fn by_token(
        &self,
        view: &View,
        now: WallTime,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Authenticated, String> {
        let hash = sha256(token);
        let own = || {
            let shared = self.audiences.iter().filter(|a| audiences.contains(a));
            shared.cloned().collect::<Vec<_>>()
        };
        let fixed = self.tokens.iter().find(|(known, _)| *known == hash);
        let identity = match fixed {
            Some((_, identity)) => identity.clone(),
            None => match bootstrap_token::identify(view, now, token) {
                Some(found) => found?,
                None => return self.by_account_token(view, now, token, audiences),
            },
        };
        match own() {
            none if none.is_empty() => Err("the token is for other audiences".into()),
            audiences => Ok(Authenticated {
                identity,
                audiences,
            }),
        }
    }
}

/// Returns the bearer token of a request. As in Kubernetes, other schemes and empty tokens are
/// ignored.
fn bearer(headers: &HeaderMap) -> Option<String> {
    let value = String::from_utf8_lossy(headers.get(header::AUTHORIZATION)?.as_bytes());
    let (scheme, token) = value.trim().split_once(' ')?;
    let token = token.split(' ').next().unwrap_or_default();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.to_owned())
}

fn by_certificate(der: &[u8]) -> Option<(Identity, Validity)> {
    let (subject, validity) = Subject::with_validity(&der.into()).ok()?;
    if subject.user.is_empty() {
        return None;
    }
    let mut who = Identity::new(subject.user);
    who.groups.splice(0..0, subject.groups);
    let hex: String = digest(&SHA256, der)
        .as_ref()
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    let id = format!("X509SHA256={hex}");
    who.extra.insert(CREDENTIAL_ID_KEY.into(), vec![id]);
    Some((who, validity))
}

#[cfg(test)]
mod tests;
