//! The token cleaner: deletes expired bootstrap (join) tokens.
//!
//! Source: `pkg/controller/bootstrap/tokencleaner.go`.

use crate::{
    error::{Error, Result},
    server_clocks::ServerClocks,
    writer::{DeleteOptions, Writer},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;

/// The field selector for bootstrap token Secrets.
pub(crate) const TOKEN_SELECTOR: &str =
    "metadata.namespace=kube-system,type=bootstrap.kubernetes.io/token";

/// The controller that deletes a token's Secret when the token expires.
#[derive(Debug)]
pub(crate) struct TokenCleaner {
    pub(crate) tokens: Objects<Secret>,
    pub(crate) clocks: ServerClocks,
    pub(crate) writer: Writer,
}

/// Returns a token's expiration time, if it has one. A malformed time counts as expired, because
/// authentication already rejects such a token.
pub(crate) fn expires(token: &Secret) -> Option<Timestamp> {
    let text = &token.data.as_ref()?.get("expiration")?.0;
    if text.is_empty() {
        return None;
    }
    let time = std::str::from_utf8(text).ok().and_then(|t| t.parse().ok());
    Some(time.unwrap_or(Timestamp::MIN))
}

#[async_impl]
impl ControlLoop for TokenCleaner {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "token-cleaner-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.tokens);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(token) = self.tokens.get(key) else {
            return Ok(Next::Done);
        };
        let Some(when) = expires(&token) else {
            return Ok(Next::Done);
        };
        if let Some(wait) = self.clocks.read().until(when) {
            return Ok(Next::After(wait));
        }
        self.writer
            .delete_unchanged(&*token, DeleteOptions::because("the token has expired"))
            .await?;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn token_expiry_is_parsed_and_a_malformed_one_counts_as_expired() {
        let token = |text: &str| Secret {
            data: Some([("expiration".to_owned(), ByteString(text.into()))].into()),
            ..Default::default()
        };
        assert_eq!(
            expires(&token("2026-01-01T00:00:00Z")),
            "2026-01-01T00:00:00Z".parse().ok()
        );
        assert_eq!(expires(&token("soon")), Some(Timestamp::MIN));
        assert_eq!(expires(&token("")), None);
        assert_eq!(expires(&Secret::default()), None);
    }
}
