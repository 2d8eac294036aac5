//! Authentication by a service that decides TokenReviews.
//!
//! Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/webhook/webhook.go`.

use super::{Authenticated, GROUP, rejected};
use crate::{
    extend::{Authenticator, Context, Credentials},
    plugins::access::{Cache, Remote, read_user, strings},
    request::Identity,
};
use bytes::Bytes;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewStatus};
use luthier_env::MonotonicTime;
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};
use serde_json::json;
use std::time::Duration;

pub(crate) struct TokenWebhook {
    pub(crate) remote: Remote,
    /// The version of `authentication.k8s.io` that the service reads.
    pub(crate) version: String,
    pub(crate) accepted_ttl: Duration,
    pub(crate) rejected_ttl: Duration,
    /// The results by review, each with the time of its call.
    pub(crate) cache: Cache<(MonotonicTime, Result<Option<Authenticated>>)>,
}

#[async_impl]
impl Authenticator for TokenWebhook {
    async fn authenticate(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
    ) -> Result<Option<Identity>> {
        Ok(self
            .authenticate_for(cx, credentials, &[])
            .await?
            .map(|(user, _)| user))
    }

    async fn authenticate_for(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
        wanted: &[String],
    ) -> Result<Option<Authenticated>> {
        let Some(token) = credentials.token else {
            return Ok(None);
        };
        let version = format!("{GROUP}/{}", self.version);
        let spec = json!({"token": token, "audiences": wanted});
        let review =
            json!({"kind": "TokenReview", "apiVersion": version, "metadata": {}, "spec": spec});
        let (review, now) = (Bytes::from(review.to_string()), cx.env.now());
        if let Some((since, result)) = self.cache.get(&review).as_deref() {
            let ttl = if let Ok(Some(_)) = result {
                self.accepted_ttl
            } else {
                self.rejected_ttl
            };
            if now.0.saturating_sub(since.0) < ttl {
                return result.clone();
            }
        }
        let (response, bytes) = self
            .remote
            .review::<TokenReview, TokenReviewStatus>(cx, review.clone())
            .await
            .map_err(rejected)?;
        let result = read_status(&response);
        // An error may be that of the service's own backend, and pass.
        if result.is_ok() {
            self.cache.insert(&review, (now, result.clone()), bytes);
        }
        result
    }
}

fn read_status(review: &Tree) -> Result<Option<Authenticated>> {
    let Some(status) = review.path(&["status"]) else {
        return Ok(None);
    };
    if review
        .get(status, "authenticated")
        .and_then(|at| review.bool(at))
        != Some(true)
    {
        let error = review.text(status, &["error"]);
        return if error.is_empty() {
            Ok(None)
        } else {
            Err(rejected(error))
        };
    }
    let user = review
        .get(status, "user")
        .map(|at| read_user(review, at, "username"));
    let user = user
        .filter(|user| !user.name.is_empty())
        .ok_or_else(|| rejected("the webhook returned no user name"))?;
    Ok(Some((user, strings(review, status, "audiences"))))
}
