//! The bootstrap signer: signs the `cluster-info` ConfigMap with each bootstrap token.
//!
//! A machine that holds only a token uses the signature to verify the cluster's CA, as
//! `kubeadm join` does.
//!
//! Source: `pkg/controller/bootstrap/bootstrapsigner.go`.

use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    time::{now, until},
    token_cleaner::expires,
    writer::{Writer, subject},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::Objects;
use luthier_macros::async_impl;
use ring::hmac;
use serde_json::json;

/// The field selector for the ConfigMap.
pub(crate) const CLUSTER_INFO: &str = "metadata.namespace=kube-public,metadata.name=cluster-info";
/// The prefix of a signature's key in the ConfigMap. The token's id follows it.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

#[derive(Debug)]
pub(crate) struct BootstrapSigner {
    pub(crate) maps: Objects<ConfigMap>,
    pub(crate) tokens: Objects<Secret>,
    pub(crate) writer: Writer,
}

fn field<'a>(token: &'a Secret, name: &str) -> &'a [u8] {
    let value = token.data.as_ref().and_then(|data| data.get(name));
    value.map_or(&[][..], |value| value.0.as_slice())
}

/// Returns the id and the secret of a token, or the reason why it is malformed.
fn signing_key(token: &Secret) -> std::result::Result<(&str, &[u8]), &'static str> {
    let name = token.metadata.name.as_deref().unwrap_or_default();
    let id = name.strip_prefix("bootstrap-token-").unwrap_or_default();
    if id.len() != 6 || !id.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9')) {
        return Err("its name must be bootstrap-token- and six lower-case letters or digits");
    }
    if field(token, "token-id") != id.as_bytes() {
        return Err("token-id must equal the end of its name");
    }
    match field(token, "token-secret") {
        [] => Err("token-secret is missing"),
        secret => Ok((id, secret)),
    }
}

/// Returns a JWS with detached content (RFC 7515, appendix F).
fn sign(content: &str, id: &str, secret: &[u8]) -> String {
    let header = BASE64.encode(json!({ "alg": "HS256", "kid": id }).to_string());
    let input = format!("{header}.{}", BASE64.encode(content));
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    format!(
        "{header}..{}",
        BASE64.encode(hmac::sign(&key, input.as_bytes()))
    )
}

#[async_impl]
impl ControlLoop for BootstrapSigner {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "bootstrap-signer-controller"
    }

    fn sources(&self, s: &mut Sources<()>) {
        s.watch(&*self.maps, |_| vec![()])
            .watch(&*self.tokens, |_| vec![()]);
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next> {
        let Some(map) = self.maps.list().pop() else {
            return Ok(Next::Done);
        };
        let mut data = map.data.clone().unwrap_or_default();
        let Some(content) = data.get("kubeconfig").cloned() else {
            return Ok(Next::Done);
        };
        let (now, mut tokens) = (now(&cx.env), self.tokens.list());
        tokens.retain(|token| expires(token).is_none_or(|at| at > now));
        data.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
        let is_enabled = |token: &Secret| field(token, "usage-bootstrap-signing") == b"true";
        for token in tokens.iter().filter(|token| is_enabled(token)) {
            match signing_key(token) {
                Ok((id, secret)) => {
                    let signature = sign(&content, id, secret);
                    data.insert(format!("{SIGNATURE_PREFIX}{id}"), signature);
                }
                Err(cause) => {
                    tracing::warn!(
                        "cannot sign cluster-info with {}: {cause}",
                        subject(&**token)
                    );
                }
            }
        }
        if map.data.as_ref() != Some(&data) {
            let replace = |m: &mut ConfigMap| m.data.replace(data.clone()) == map.data;
            ignore_obsolete(
                self.writer
                    .update(&*map, "the signatures do not match the tokens", replace)
                    .await,
            )?;
        }
        let expiry = tokens
            .iter()
            .filter_map(|token| until(expires(token)?, now))
            .min();
        Ok(expiry.map_or(Next::Done, Next::After))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_signing_token_is_rejected_with_the_field() {
        for (name, id, secret, cause) in [
            ("bootstrap-token-abc123", "abc123", "s", None),
            ("bootstrap-token-ABC123", "ABC123", "s", Some("its name")),
            ("bootstrap-token-abc123", "abc124", "s", Some("token-id")),
            ("bootstrap-token-abc123", "abc123", "", Some("token-secret")),
        ] {
            let mut token = Secret::default();
            token.metadata.name = Some(name.into());
            let data = [("token-id", id), ("token-secret", secret)];
            let data = data.map(|(k, v)| (k.to_owned(), k8s_openapi::ByteString(v.into())));
            token.data = Some(data.into());
            match cause {
                None => assert_eq!(signing_key(&token), Ok((id, secret.as_bytes()))),
                Some(cause) => assert!(signing_key(&token).unwrap_err().starts_with(cause)),
            }
        }
    }

    /// The values are those of the test of Kubernetes' `cluster-bootstrap/token/jws`.
    #[test]
    fn signature_equals_that_of_kubernetes() {
        assert_eq!(
            sign(
                "Hello from the other side. I must have called a thousand times.",
                "joshua",
                b"my voice is my passcode"
            ),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }
}
