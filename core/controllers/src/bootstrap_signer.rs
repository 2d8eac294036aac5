//! The bootstrap signer: signs the `cluster-info` ConfigMap with each bootstrap token.
//!
//! A machine that holds only a token uses the signature to verify the cluster's CA, as
//! `kubeadm join` does.

use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    time::{now, until},
    token_cleaner::expires,
    writer::Writer,
};
use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::Objects;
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

/// Returns the id and the secret of a token that is well-formed and enabled for signing.
fn signing_key(token: &Secret) -> Option<(&str, &str)> {
    let field = |name: &str| std::str::from_utf8(&token.data.as_ref()?.get(name)?.0).ok();
    let id = token
        .metadata
        .name
        .as_ref()?
        .strip_prefix("bootstrap-token-")?;
    let well_formed = id.len() == 6 && id.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9'));
    let secret = field("token-secret").filter(|secret| !secret.is_empty())?;
    (well_formed && field("token-id")? == id && field("usage-bootstrap-signing")? == "true")
        .then_some((id, secret))
}

/// Returns a JWS with detached content (RFC 7515, appendix F).
fn sign(content: &str, id: &str, secret: &str) -> String {
    let header = BASE64.encode(json!({ "alg": "HS256", "kid": id }).to_string());
    let input = format!("{header}.{}", BASE64.encode(content));
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    format!(
        "{header}..{}",
        BASE64.encode(hmac::sign(&key, input.as_bytes()))
    )
}

#[async_trait]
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
        for (id, secret) in tokens.iter().filter_map(|token| signing_key(token)) {
            data.insert(
                format!("{SIGNATURE_PREFIX}{id}"),
                sign(&content, id, secret),
            );
        }
        if map.data.as_ref() != Some(&data) {
            let replace = |m: &mut ConfigMap| m.data.replace(data.clone()) == map.data;
            ignore_obsolete(self.writer.update(&*map, replace).await)?;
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

    /// The values are those of the test of Kubernetes' `cluster-bootstrap/token/jws`.
    #[test]
    fn signature_equals_that_of_kubernetes() {
        assert_eq!(
            sign(
                "Hello from the other side. I must have called a thousand times.",
                "joshua",
                "my voice is my passcode"
            ),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }
}
