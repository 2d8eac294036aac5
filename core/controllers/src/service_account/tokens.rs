//! The tokens in Secrets of type `kubernetes.io/service-account-token`.
//!
//! A token comes from a TokenRequest that is bound to its Secret, so this controller needs no
//! signing key, and deleting the Secret or the account revokes the token.
//!
//! Source: `pkg/controller/serviceaccount/tokens_controller.go`.

use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    writer::{DeleteOptions, Writer, subject},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use k8s_openapi::{
    ByteString,
    api::{
        authentication::v1::TokenRequest,
        core::v1::{Secret, ServiceAccount},
    },
};
use kube::{Api, ResourceExt, api::PostParams, core::PartialObjectMeta};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, key_of};
use luthier_macros::async_impl;
use serde_json::{Value, json};
use std::time::Duration;

/// The field selector for the Secrets.
pub(crate) const TOKEN_SECRETS: &str = "type=kubernetes.io/service-account-token";
/// The annotation with which earlier releases marked a Secret whose token they had requested.
const REQUESTED: &str = "luthier.dev/token-request";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The longest lifetime that a TokenRequest accepts: 136 years.
const LIFETIME_SECONDS: i64 = 1 << 32;
/// The retry delay for an account that exists but is not cached yet.
const CACHE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    secret: ObjectKey,
    /// The account's name. It is part of the key because it is needed after the Secret is deleted.
    account: String,
}

#[derive(Debug)]
pub(crate) struct TokensController {
    pub(crate) secrets: Objects<Secret>,
    pub(crate) accounts: Objects<PartialObjectMeta>,
    /// The CA certificate in PEM format.
    pub(crate) root_ca: Option<String>,
    pub(crate) writer: Writer,
}

pub(super) fn account_name(secret: &Secret) -> &str {
    secret
        .annotations()
        .get(ACCOUNT_NAME)
        .map_or("", String::as_str)
}

/// Returns whether a Secret is for the account with this UID, and not for an earlier one.
pub(super) fn is_for(secret: &Secret, uid: Option<&String>) -> bool {
    let named = secret.annotations().get(ACCOUNT_UID);
    named.is_none_or(String::is_empty) || named == uid
}

pub(super) fn lists(account: &ServiceAccount, secret: &str) -> bool {
    let mut references = account.secrets.iter().flatten();
    references.any(|r| r.name.as_deref() == Some(secret))
}

/// Returns whether a Secret's token is from a TokenRequest. Unlike a legacy token, that expires.
pub(super) fn has_requested_token(secret: &Secret) -> bool {
    let payload = field(secret, "token").split(|byte| *byte == b'.').nth(1);
    let payload = payload.and_then(|encoded| BASE64.decode(encoded).ok());
    let claims = payload.and_then(|json| serde_json::from_slice::<Value>(&json).ok());
    claims.is_some_and(|claims| claims.get("exp").is_some())
        || secret.annotations().contains_key(REQUESTED)
}

fn key(secret: &Secret) -> Key {
    Key {
        secret: key_of(secret),
        account: account_name(secret).to_owned(),
    }
}

fn field<'a>(secret: &'a Secret, name: &str) -> &'a [u8] {
    let value = secret.data.as_ref().and_then(|data| data.get(name));
    value.map_or(&[], |value| &value.0)
}

#[async_impl]
impl ControlLoop for TokensController {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "serviceaccount-token-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        let secrets = self.secrets.clone();
        s.watch(&*self.secrets, |secret| vec![key(secret)]);
        s.watch(&*self.accounts, move |account: &PartialObjectMeta| {
            let in_namespace =
                secrets.by_index("namespace", &account.namespace().unwrap_or_default());
            let keys = in_namespace.iter().map(|secret| key(secret));
            keys.filter(|key| key.account == account.name_any())
                .collect()
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &Key) -> Result<Next> {
        if key.account.is_empty() {
            return Ok(Next::Done);
        }
        let ObjectKey { namespace, name } = &key.secret;
        let cached_account = self.accounts.get(&ObjectKey::new(namespace, &key.account));
        if let (Some(secret), Some(account)) = (self.secrets.get(&key.secret), &cached_account)
            && is_for(&secret, account.metadata.uid.as_ref())
            && self.is_complete(&secret)
        {
            return Ok(Next::Done);
        }
        let secret = self.writer.get::<Secret>(Some(namespace), name).await?;
        let account = self
            .writer
            .get::<ServiceAccount>(Some(namespace), &key.account)
            .await?;
        let Some(secret) = secret else {
            if let Some(account) = account.filter(|account| lists(account, name)) {
                self.unlist(&account, name).await?;
            }
            return Ok(Next::Done);
        };
        let is_token = secret.type_.as_deref() == TOKEN_SECRETS.strip_prefix("type=");
        if !is_token || account_name(&secret) != key.account {
            return Ok(Next::Done);
        }
        let Some(account) = account.filter(|a| is_for(&secret, a.metadata.uid.as_ref())) else {
            self.writer
                .delete(
                    &secret,
                    DeleteOptions::because("its ServiceAccount is gone"),
                )
                .await?;
            return Ok(Next::Done);
        };
        if !self.is_complete(&secret) {
            self.fill(&secret, &account).await?;
        }
        Ok(match cached_account {
            Some(_) => Next::Done,
            None => Next::After(CACHE_RETRY_DELAY),
        })
    }
}

impl TokensController {
    fn is_complete(&self, secret: &Secret) -> bool {
        !field(secret, "token").is_empty()
            && !field(secret, "namespace").is_empty()
            && (self.root_ca.iter()).all(|pem| field(secret, "ca.crt") == pem.as_bytes())
    }

    async fn fill(&self, secret: &Secret, account: &ServiceAccount) -> Result<()> {
        let mut new = secret.clone();
        let mut fields = vec![("namespace", secret.namespace().unwrap_or_default())];
        fields.extend(self.root_ca.clone().map(|pem| ("ca.crt", pem)));
        if field(secret, "token").is_empty() {
            fields.push(("token", self.request_token(secret, account).await?));
        }
        for (name, value) in fields {
            let data = new.data.get_or_insert_default();
            data.insert(name.into(), ByteString(value.into_bytes()));
        }
        new.annotations_mut()
            .insert(ACCOUNT_UID.into(), account.uid().unwrap_or_default());
        let unchanged = |s: &mut Secret| s.resource_version() == secret.resource_version();
        ignore_obsolete(
            self.writer
                .update(&new, "it lacks a token, the namespace or the CA", unchanged)
                .await,
        )
    }

    async fn request_token(&self, secret: &Secret, account: &ServiceAccount) -> Result<String> {
        let bound = json!({
            "apiVersion": "v1", "kind": "Secret", "name": secret.name_any(), "uid": secret.uid(),
        });
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "metadata": { "uid": account.uid() },
            "spec": { "expirationSeconds": LIFETIME_SECONDS, "boundObjectRef": bound },
        });
        let namespace = secret.namespace().unwrap_or_default();
        let api = Api::<ServiceAccount>::namespaced(self.writer.client().clone(), &namespace);
        let name = account.name_any();
        let params = PostParams::default();
        let response =
            api.create_subresource::<Value, TokenRequest>("token", &name, &params, &request);
        let op = "request a token for";
        let response = response
            .await
            .map_err(|e| Error::api(op, subject(secret), e))?;
        let token = response.status.and_then(|status| status.token);
        token.ok_or_else(|| Error::invalid(op, subject(secret), "the response has no token"))
    }

    async fn unlist(&self, account: &ServiceAccount, secret: &str) -> Result<()> {
        let written = self
            .writer
            .update(account, "it lists a Secret that is gone", |account| {
                let listed = lists(account, secret);
                let references = account.secrets.get_or_insert_default();
                references.retain(|r| r.name.as_deref() != Some(secret));
                listed
            });
        ignore_obsolete(written.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_token_is_recognized_by_its_expiry_or_an_earlier_releases_annotation() {
        let secret = |claims: &str| {
            let token = format!("e30.{}.c2ln", BASE64.encode(claims));
            Secret {
                data: Some([("token".into(), ByteString(token.into_bytes()))].into()),
                ..Secret::default()
            }
        };
        let mut legacy = secret(r#"{"iss":"kubernetes/serviceaccount"}"#);

        assert!(has_requested_token(&secret(r#"{"exp":6000000000}"#)));
        assert!(!has_requested_token(&legacy));
        legacy
            .annotations_mut()
            .insert(REQUESTED.into(), "true".into());
        assert!(has_requested_token(&legacy));
    }
}
