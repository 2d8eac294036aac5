//! Authentication by client certificate, service account token, bootstrap token or static token.
//! [`Access`](crate::Access) adds OpenID Connect and a webhook.
//!
//! Source: `pkg/kubeapiserver/authenticator/config.go`.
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
//! let api = ApiServer::builder(env, store).with_token_authenticator(authenticator);
//! let api = api.build().await?;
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
//! - Impersonation needs a permission for every part of the requested identity.
//! - Only the signature of a service account token is cached. Its expiry and its objects are
//!   checked at each request.

mod account;
mod bootstrap_token;
mod chain;
pub(crate) mod configuration;
mod impersonation;
mod jwt;
mod oidc;
pub(crate) mod proxy;
mod review;
mod token_request;
mod webhook;

pub(crate) use chain::identify;
pub(crate) use impersonation::impersonate;
pub(crate) use webhook::TokenWebhook;

use super::access::Cache;
use crate::{
    extend::{self, Context, Credentials, Extensions, Resource, Subresource},
    request::Identity,
};
use async_trait::async_trait;
use luthier_env::hex;
use luthier_object::{
    kinds::subresource_kind,
    status::{Result, Status},
};
use luthier_pki::{Generation, Subject, TokenKey, Validity};
use ring::digest::{SHA256, digest};
use std::{fmt, sync::Arc};

const GROUP: &str = "authentication.k8s.io";
/// The key in [`Identity::extra`] that identifies the credential used.
pub(crate) const CREDENTIAL_ID_KEY: &str = Identity::CREDENTIAL_ID_KEY;

/// The authenticator of an API server. See the [module documentation](self).
#[derive(Clone)]
pub struct Authenticator {
    key: Arc<TokenKey>,
    issuer: String,
    audiences: Vec<String>,
    /// Static tokens and their identities. Tokens are hashed so that the time of a comparison
    /// reveals nothing about them.
    tokens: Vec<([u8; 32], Identity)>,
    verified: Arc<Cache<account::Verified>>,
    certificates: Arc<Cache<(Identity, Validity)>>,
    /// The mode of each user's last impersonation; `None` is the legacy mode.
    impersonation_modes: Arc<Cache<Option<&'static str>>>,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authenticator")
            .field("issuer", &self.issuer)
            .finish_non_exhaustive()
    }
}

/// A user, and the audiences of the credentials. None means the server's own.
type Authenticated = (Identity, Vec<String>);

/// Adds the authenticator to the chain, and serves the reviews and `serviceaccounts/token`.
pub(crate) fn install(extensions: &mut Extensions, authenticator: &Authenticator) {
    extensions.add_authenticator(Arc::new(authenticator.clone()));
    for plural in ["tokenreviews", "selfsubjectreviews"] {
        extensions.add_builtin(GROUP, plural, &|kind| {
            Resource::computed(kind.clone(), review::Reviews(authenticator.clone(), kind))
        });
    }
    extensions.amend("", "serviceaccounts", &|accounts| {
        let Some(kind) = subresource_kind(accounts.kind(), "token").map(Arc::new) else {
            return accounts;
        };
        let tokens = Arc::new(token_request::Tokens(authenticator.clone(), kind.clone()));
        accounts.with_subresource("token", Subresource::Action(kind, tokens))
    });
}

/// Returns a 401 with its cause, which TokenReviews report.
fn rejected(why: impl Into<String>) -> Status {
    Status::new(401, "Unauthorized", why)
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
            verified: Arc::default(),
            certificates: Arc::default(),
            impersonation_modes: Arc::default(),
        }
        .with_issuer("https://kubernetes.default.svc.cluster.local")
    }

    /// Sets the issuer of service account tokens, which also becomes the only audience.
    #[must_use]
    pub fn with_issuer(mut self, url: impl Into<String>) -> Self {
        self.issuer = url.into();
        self.verified = Arc::default();
        self.audiences = vec![self.issuer.clone()];
        self
    }

    /// Sets the audiences of the API, as `--api-audiences` does. A token must have one of them, and
    /// a new token gets all by default. Call it after [`with_issuer`](Self::with_issuer). An empty
    /// list changes nothing.
    #[must_use]
    pub fn with_audiences(mut self, all: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let audiences = Vec::from_iter(all.into_iter().map(Into::into));
        if !audiences.is_empty() {
            self.audiences = audiences;
        }
        self
    }

    /// Adds a static bearer token that authenticates as `identity` for as long as the server runs.
    #[must_use]
    pub fn with_token(mut self, token: &str, identity: Identity) -> Self {
        self.tokens.push((sha256(token), identity));
        self
    }

    async fn by_token(
        &self,
        cx: &Context,
        token: &str,
    ) -> std::result::Result<Option<Authenticated>, String> {
        let mut verified = self.verified.get(token.as_bytes());
        if verified.is_none() {
            let hash = sha256(token);
            let fixed = self
                .tokens
                .iter()
                .find(|(known, _)| *known == hash)
                .map(|(_, user)| Ok(user.clone()));
            if let Some(user) =
                fixed.or_else(|| bootstrap_token::identify(&cx.view(), cx.env.wall(), token))
            {
                return Ok(Some((user?, Vec::new())));
            }
            verified = self
                .verify(token)
                .map(|claims| self.verified.insert(token.as_bytes(), claims, token.len()));
        }
        match verified {
            Some(verified) => verified.check(cx).await.map(Some),
            None => Ok(None),
        }
    }
}

#[async_trait]
impl extend::Authenticator for Authenticator {
    async fn authenticate(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
    ) -> Result<Option<Identity>> {
        let found = self
            .authenticate_for(cx, credentials, &self.audiences)
            .await?;
        let accepted = found
            .map(|found| self.accept(found, &self.audiences))
            .transpose()?;
        Ok(accepted.map(|(user, _)| user))
    }

    async fn authenticate_for(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
        _: &[String],
    ) -> Result<Option<Authenticated>> {
        let subject = credentials.certificate.and_then(|der| {
            let read = || Some(self.certificates.insert(der, by_certificate(der)?, 0));
            self.certificates.get(der).or_else(read)
        });
        match (subject.as_deref(), credentials.token) {
            // A connection can outlive the certificate that opened it.
            (Some((user, validity)), _) if validity.contains(cx.env.wall()) => {
                Ok(Some((user.clone(), Vec::new())))
            }
            (_, Some(token)) => self.by_token(cx, token).await.map_err(rejected),
            (Some(_), None) => Err(rejected("the client certificate has expired")),
            (None, None) => Ok(None),
        }
    }
}

fn by_certificate(der: &[u8]) -> Option<(Identity, Validity)> {
    let (subject, validity) = Subject::with_validity(&der.into()).ok()?;
    if subject.user.is_empty() {
        return None;
    }
    let mut who = Identity::new(subject.user);
    who.groups.splice(0..0, subject.groups);
    let id = format!("X509SHA256={}", hex(digest(&SHA256, der)));
    who.extra.insert(CREDENTIAL_ID_KEY.into(), vec![id]);
    if who.name.starts_with("system:node:")
        && let Some(generation) = Generation::of(der)
    {
        who.extra
            .insert(Generation::ATTRIBUTE.into(), vec![generation.to_string()]);
    }
    Some((who, validity))
}
