//! The signing keys of an issuer (RFC 7517), and their rotation.

use crate::{
    dial::{Dialer, Target},
    extend::Context,
    plugins::{access::file::Result, authentication::jwt::Token},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use luthier_env::{Check, Env, Impact, lock};
use ring::signature::{
    self, EcdsaVerificationAlgorithm, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Notify;

/// The longest time for which a key that the issuer has withdrawn is accepted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between fetches, which anyone can cause with a token of an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DOCUMENT_BYTES: usize = 1 << 20;

enum Algorithm {
    Rsa(&'static RsaParameters),
    Ecdsa(&'static EcdsaVerificationAlgorithm),
    /// ring lacks this curve.
    P521,
}

static ALGORITHMS: [(&str, Algorithm); 9] = [
    (
        "RS256",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
    ),
    (
        "RS384",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
    ),
    (
        "RS512",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
    ),
    (
        "PS256",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
    ),
    (
        "PS384",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
    ),
    (
        "PS512",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
    ),
    (
        "ES256",
        Algorithm::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED),
    ),
    (
        "ES384",
        Algorithm::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED),
    ),
    ("ES512", Algorithm::P521),
];

pub(super) fn check_algorithm(name: &str) -> Result<()> {
    let names = ALGORITHMS.each_ref().map(|(name, _)| *name);
    if names.contains(&name) {
        Ok(())
    } else {
        Err(format!(
            "the signing algorithm {name:?} is not one of {}",
            names.join(", ")
        ))
    }
}

/// The keys of one issuer. Only [`follow`](Self::follow) fetches them.
pub(in crate::plugins::authentication) struct KeySet {
    dialer: Arc<Dialer>,
    issuer: String,
    discovery_url: String,
    authorities: String,
    state: Mutex<State>,
    wanted: Notify,
    fetched: Notify,
    health: Check,
}

#[derive(Default)]
struct State {
    /// The keys of the last fetch that succeeded.
    keys: Arc<[Value]>,
    /// The cause, if the last fetch failed.
    failure: Option<String>,
    started: u64,
    finished: u64,
}

impl KeySet {
    pub(super) fn new(
        env: &Env,
        dialer: Arc<Dialer>,
        issuer: &str,
        discovery_url: String,
        authorities: &str,
    ) -> Self {
        Self {
            dialer,
            issuer: issuer.to_owned(),
            discovery_url,
            authorities: authorities.to_owned(),
            state: Mutex::default(),
            wanted: Notify::new(),
            fetched: Notify::new(),
            health: env.check("oidc", issuer, Impact::Advisory),
        }
    }

    /// Verifies a signature. If no key fits, it waits for a fetch that starts after the call.
    pub(super) async fn verify(&self, cx: &Context, token: &Token<'_>) -> Result<()> {
        let started = self.state().started;
        let end = cx.env.now() + FETCH_TIMEOUT;
        loop {
            let fetched = self.fetched.notified();
            let (keys, is_fresh) = {
                let state = self.state();
                (state.keys.clone(), state.finished > started)
            };
            if keys.iter().any(|key| verify_with(key, token).is_some()) {
                return Ok(());
            }
            if is_fresh {
                return Err(self
                    .state()
                    .failure
                    .clone()
                    .unwrap_or_else(|| "no key of the issuer verifies the signature".into()));
            }
            self.wanted.notify_one();
            let waited = cx
                .env
                .timeout(end.0.saturating_sub(cx.env.now().0), fetched)
                .await;
            waited.map_err(|_| format!("{} did not send its keys in time", self.issuer))?;
        }
    }

    /// Fetches the keys at intervals and on demand, until it is dropped.
    pub(in crate::plugins::authentication) async fn follow(&self, cx: &Context) {
        loop {
            self.state().started += 1;
            let fetched = self
                .fetch(cx)
                .await
                .inspect(|_| self.health.passed())
                .inspect_err(|why| self.health.failed(why));
            let interval = if fetched.is_ok() {
                REFRESH_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            {
                let mut state = self.state();
                state.failure = fetched.map(|keys| state.keys = keys).err();
                state.finished += 1;
            }
            self.fetched.notify_waiters();
            cx.env.sleep(MIN_FETCH_INTERVAL).await;
            let _ = cx
                .env
                .timeout(interval - MIN_FETCH_INTERVAL, self.wanted.notified())
                .await;
        }
    }

    async fn fetch(&self, cx: &Context) -> Result<Arc<[Value]>> {
        let url = &self.discovery_url;
        let issuer = &*self.issuer;
        let discovery = self.get(cx, url).await?;
        if discovery["issuer"] != issuer {
            return Err(format!(
                "{url} names the issuer {}; expected {issuer:?}",
                discovery["issuer"]
            ));
        }
        let keys_url = discovery["jwks_uri"]
            .as_str()
            .filter(|url| url.starts_with("https://"));
        let url = keys_url.ok_or_else(|| format!("{url} has no jwks_uri with https"))?;
        let set = self.get(cx, url).await?;
        Ok(set["keys"]
            .as_array()
            .ok_or_else(|| format!("{url} has no list of keys"))?[..]
            .into())
    }

    async fn get(&self, cx: &Context, url: &str) -> Result<Value> {
        let target = Target::url(url)?.with_authorities(self.authorities.as_bytes());
        let body = self
            .dialer
            .get(cx, &target, FETCH_TIMEOUT, MAX_DOCUMENT_BYTES)
            .await?;
        serde_json::from_slice(&body).map_err(|why| format!("{url} is not JSON: {why}"))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Returns `Some` if `key` signed the token.
fn verify_with(key: &Value, token: &Token<'_>) -> Option<()> {
    let id = token.header["kid"].as_str().unwrap_or_default();
    if !id.is_empty() && key["kid"] != id || key["use"] == "enc" {
        return None;
    }
    let bytes = |name: &str| {
        BASE64
            .decode(key[name].as_str()?.trim_end_matches('='))
            .ok()
    };
    // Some issuers add a sign byte, which ring rejects.
    let integer = |name| {
        Some(Vec::from_iter(
            bytes(name)?.into_iter().skip_while(|byte| *byte == 0),
        ))
    };
    let uncompressed = || Some([vec![4], bytes("x")?, bytes("y")?].concat());
    let message = token.signed.as_bytes();
    let signature = &token.signature;
    match ALGORITHMS
        .iter()
        .find(|(name, _)| token.header["alg"] == *name)?
        .1
    {
        Algorithm::Rsa(parameters) => RsaPublicKeyComponents {
            n: integer("n")?,
            e: integer("e")?,
        }
        .verify(parameters, message, signature)
        .ok(),
        Algorithm::Ecdsa(curve) => UnparsedPublicKey::new(curve, uncompressed()?)
            .verify(message, signature)
            .ok(),
        Algorithm::P521 => {
            use p521::ecdsa::{Signature, VerifyingKey, signature::Verifier};
            let key = VerifyingKey::from_sec1_bytes(&uncompressed()?).ok()?;
            key.verify(message, &Signature::from_slice(signature).ok()?)
                .ok()
        }
    }
}
