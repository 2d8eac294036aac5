//! Authentication by the ID tokens of an OpenID Connect issuer.
//!
//! Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc/oidc.go`.

mod keys;
mod mapping;

use super::{
    jwt::{self, Token},
    rejected,
};
use crate::{
    dial::{self, Dialer},
    extend::{Authenticator, Context, Credentials},
    plugins::access::{
        Cache,
        file::{Fault, Result, Setting},
    },
    request::Identity,
};
use keys::KeySet;
use luthier_env::{Env, MonotonicTime};
use luthier_macros::async_impl;
use mapping::Mapping;
use serde_json::Value;
use std::{sync::Arc, time::Duration};

/// The time for which a verified token is not verified again, as in Kubernetes.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// The time by which the issuer's clock may be ahead.
const NOT_BEFORE_LEEWAY_SECONDS: f64 = 60.0;

pub(super) struct Issuer {
    url: String,
    audiences: Vec<String>,
    /// The accepted signing algorithms; empty for all that are supported.
    algorithms: Vec<String>,
    pub(super) keys: KeySet,
    mapping: Mapping,
    /// The users by token, each with the end of its entry.
    cache: Cache<(MonotonicTime, Identity)>,
}

#[async_impl]
impl Authenticator for Issuer {
    async fn authenticate(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
    ) -> crate::extend::Result<Option<Identity>> {
        let (Some(text), now) = (credentials.token, cx.env.now()) else {
            return Ok(None);
        };
        if let Some(entry) = self
            .cache
            .get(text.as_bytes())
            .filter(|entry| now < entry.0)
        {
            return Ok(Some(entry.1.clone()));
        }
        let Some(token) = Token::parse(text).filter(|token| self.is_issuer_of(&token.claims))
        else {
            return Ok(None);
        };
        let (user, ttl) = self
            .verify(cx, &token)
            .await
            .map_err(|why| rejected(format!("oidc: {why}")))?;
        self.cache
            .insert(text.as_bytes(), (now + ttl, user.clone()), text.len());
        Ok(Some(user))
    }
}

impl Issuer {
    /// Reads an entry of `jwt`.
    pub(super) fn read(
        env: &Env,
        dialer: &Arc<Dialer>,
        entry: &Setting<'_>,
        algorithms: &[String],
    ) -> Result<Self, Fault> {
        entry.only(&[
            "issuer",
            "claimValidationRules",
            "claimMappings",
            "userValidationRules",
        ])?;
        algorithms
            .iter()
            .try_for_each(|name| keys::check_algorithm(name))
            .map_err(|why| Fault {
                path: String::new(),
                why,
            })?;
        let [url, discovery, authority, list, policy] = entry.get("issuer").fields([
            "url",
            "discoveryURL",
            "certificateAuthority",
            "audiences",
            "audienceMatchPolicy",
        ])?;
        let url = https_url(&url)?;
        let base = url.trim_end_matches('/');
        discovery.require(
            discovery.text()?.trim_end_matches('/') != base,
            "must differ from url",
        )?;
        let discovery = match discovery.text()? {
            "" => format!("{base}/.well-known/openid-configuration"),
            _ => https_url(&discovery)?.to_owned(),
        };
        let pem = authority.text()?;
        if !pem.is_empty() {
            dial::check_authorities(pem.as_bytes()).map_err(|why| authority.fault(why))?;
        }
        let audiences = list.texts()?;
        list.require(
            !audiences.is_empty() && !audiences.iter().any(String::is_empty),
            "needs at least one audience, and no empty one",
        )?;
        if audiences.len() > 1 || !policy.text()?.is_empty() {
            policy.one_of(&["MatchAny"])?;
        }
        Ok(Self {
            url: url.to_owned(),
            audiences,
            algorithms: algorithms.to_vec(),
            keys: KeySet::new(env, dialer.clone(), url, discovery, pem),
            mapping: Mapping::read(entry)?,
            cache: Cache::default(),
        })
    }

    fn is_issuer_of(&self, claims: &Value) -> bool {
        // Google's tokens may lack the scheme.
        claims["iss"] == *self.url
            || claims["iss"] == "accounts.google.com" && self.url == "https://accounts.google.com"
    }

    /// Returns the user, and the time for which that may be cached.
    async fn verify(&self, cx: &Context, token: &Token<'_>) -> Result<(Identity, Duration)> {
        let algorithm = token.header["alg"].as_str().unwrap_or_default();
        let claims = &token.claims;
        keys::check_algorithm(algorithm)?;
        if !self.algorithms.is_empty() && !self.algorithms.iter().any(|name| name == algorithm) {
            return Err(format!(
                "the token is signed with {algorithm}; expected {}",
                self.algorithms.join(" or ")
            ));
        }
        if token.header.get("crit").is_some() {
            return Err("the token has critical extensions".into());
        }
        let audiences = jwt::strings(&claims["aud"]).unwrap_or_default();
        if !audiences
            .iter()
            .any(|audience| self.audiences.contains(audience))
        {
            return Err(format!(
                "the token is for {audiences:?}; expected an audience in {:?}",
                self.audiences
            ));
        }
        let now = Duration::from_nanos(cx.env.wall().0).as_secs_f64();
        let left = seconds(claims, "exp")? - now;
        if left <= 0.0 {
            return Err("the token has expired".into());
        }
        if !claims["nbf"].is_null() && seconds(claims, "nbf")? > now + NOT_BEFORE_LEEWAY_SECONDS {
            return Err("the token is not valid yet".into());
        }
        self.keys.verify(cx, token).await?;
        Ok((
            self.mapping.user(claims)?,
            Duration::from_secs_f64(left.min(CACHE_TTL.as_secs_f64())),
        ))
    }
}

/// Reads a time. Some issuers quote the number.
fn seconds(claims: &Value, name: &str) -> Result<f64> {
    let number = claims[name]
        .as_f64()
        .or_else(|| claims[name].as_str()?.parse().ok());
    number
        .filter(|number| number.is_finite())
        .ok_or_else(|| format!("the claim {name:?} must be a number"))
}

fn https_url<'a>(setting: &Setting<'a>) -> Result<&'a str, Fault> {
    let url = setting.required_text()?;
    let host = url
        .strip_prefix("https://")
        .and_then(|rest| rest.split('/').next());
    let is_plain = host.is_some_and(|host| !host.contains('@')) && !url.contains(['?', '#']);
    setting.require(
        is_plain,
        "must be an https URL without user, query or fragment",
    )?;
    dial::Target::url(url)
        .map(|_| url)
        .map_err(|why| setting.fault(why))
}
