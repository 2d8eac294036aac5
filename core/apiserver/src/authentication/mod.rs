//! Who asks: client certificates, service account tokens, bootstrap tokens, tokens of one's own; nobody, when there is none.
//!
//! ```
//! use luthier_apiserver::{Identity, authentication::Authenticator};
//! use luthier_pki::TokenKey;
//!
//! let key = std::sync::Arc::new(TokenKey::generate().unwrap());
//! let who = Authenticator::new(key).with_token("a long secret", Identity::admin());
//! # let _ = who;
//! ```
//!
//! # Guarantees
//! - A bearer token that nobody knows is refused (401), never taken for nobody. A request without credentials is
//!   `system:anonymous` and meets authorisation like any other.
//! - A client certificate is checked for expiry at each request, also on an open connection.
//! - A service account token ends with its account, and with the pod, secret or node it is bound to.
//! - Impersonation needs a right to it, for every part of the identity asked for.
//!
//! # Caveats
//! Tokens are checked at every request (some 0.1 ms); nothing is remembered, so nothing outlives its object.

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
use luthier_env::Wall;
use luthier_pki::{Subject, TokenKey, Validity};
use ring::digest::{SHA256, digest};
use std::{borrow::Cow, fmt, sync::Arc};

/// In `extra`: which credential it was.
const CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Finds out who asks. See the [module's page](self).
pub struct Authenticator {
    key: Arc<TokenKey>,
    issuer: String,
    audiences: Vec<String>,
    /// Hash of a token, so that comparing takes the same time whatever it is; and whose it is.
    tokens: Vec<([u8; 32], Identity)>,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authenticator")
            .field("issuer", &self.issuer)
            .finish_non_exhaustive()
    }
}

/// Who a token is, and for which audiences it is good here.
#[derive(Debug)]
struct Known {
    identity: Identity,
    audiences: Vec<String>,
}

fn hashed(token: &str) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, token.as_bytes()).as_ref());
    out
}

impl Authenticator {
    /// Signs and checks service account tokens with `key`. The issuer, and the only audience, is
    /// `https://kubernetes.default.svc.cluster.local`.
    pub fn new(key: Arc<TokenKey>) -> Self {
        Self {
            key,
            issuer: String::new(),
            audiences: Vec::new(),
            tokens: Vec::new(),
        }
        .with_issuer("https://kubernetes.default.svc.cluster.local")
    }

    /// With another issuer, which becomes the only audience too.
    #[must_use]
    pub fn with_issuer(mut self, url: impl Into<String>) -> Self {
        self.issuer = url.into();
        self.audiences = vec![self.issuer.clone()];
        self
    }

    /// With a bearer token that stands for `identity` for as long as the server runs.
    #[must_use]
    pub fn with_token(mut self, token: &str, identity: Identity) -> Self {
        self.tokens.push((hashed(token), identity));
        self
    }

    /// Who asks. `certificate` (DER) was verified during the handshake.
    pub(crate) fn identify(
        &self,
        view: &View,
        now: Wall,
        headers: &HeaderMap,
        certificate: Option<&[u8]>,
    ) -> Result<Identity> {
        // A connection can outlive the certificate that opened it.
        let expired = match certificate.and_then(by_certificate) {
            Some((who, validity)) if validity.contains(now) => return Ok(who),
            shown => shown.is_some(),
        };
        let token = match bearer(headers) {
            Some(token) => Ok(Some(token.into())),
            None => websocket::token(headers).map(|token| token.map(Cow::Owned)),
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

    /// Who a bearer token is, if it is good for one of `audiences`; else why not.
    fn by_token(
        &self,
        view: &View,
        now: Wall,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Known, String> {
        let hash = hashed(token);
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
            audiences => Ok(Known {
                identity,
                audiences,
            }),
        }
    }
}

/// The bearer token of a request. Other schemes and empty tokens count as none, as upstream has it.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim();
    let (scheme, token) = value.split_once(' ')?;
    let token = token.split(' ').next().unwrap_or_default();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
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
    who.extra.insert(CREDENTIAL.into(), vec![id]);
    Some((who, validity))
}

#[cfg(test)]
mod tests;
