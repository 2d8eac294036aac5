//! TokenReview and SelfSubjectReview of `authentication.k8s.io`.
//!
//! Sources: `pkg/registry/authentication/tokenreview` and
//! `pkg/registry/authentication/selfsubjectreview`.

use super::Authenticator;
use crate::{
    extend::{Context, Credentials, Handler, Input, Outcome},
    plugins::access::strings,
    request::Request,
};
use http::HeaderMap;
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    managed_fields::{self, Manager},
    status::{Result, Status},
    tree::Tree,
};
use serde_json::json;
use std::sync::Arc;

pub(super) struct Reviews(pub(super) Authenticator, pub(super) Arc<Kind>);

#[async_impl]
impl Handler for Reviews {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let mut body = input.object.ok_or_else(Status::method_not_allowed)?;
        let manager = Manager::of(request, &self.1, false);
        managed_fields::update(&self.1, None, &mut body, &manager, &cx.time());
        Ok(Outcome::Object(
            201,
            self.0.review(cx, request, &self.1.kind, &body).await?,
        ))
    }
}

impl Authenticator {
    /// Evaluates a review of the given `kind` and returns the response body. `review` is the
    /// decoded request body.
    ///
    /// # Errors
    /// 400 without a token.
    pub(crate) async fn review(
        &self,
        cx: &Context,
        request: &Request,
        kind: &str,
        review: &Tree,
    ) -> Result<Tree> {
        if kind == "SelfSubjectReview" {
            let response = json!({
                "kind": kind, "apiVersion": "authentication.k8s.io/v1", "metadata": {"creationTimestamp": cx.time()},
                "status": {"userInfo": request.identity.user_info()}
            });
            return Tree::from_serialize(&response).map_err(Status::internal);
        }
        let token = review.path(&["spec", "token"]).and_then(|t| review.str(t));
        let token = token.unwrap_or_default();
        if token.is_empty() {
            return Err(Status::bad_request(
                "token is required for TokenReview in authentication",
            ));
        }
        let asked = review
            .path(&["spec"])
            .map(|spec| strings(review, spec, "audiences"))
            .unwrap_or_default();
        let audiences = if asked.is_empty() {
            &self.audiences
        } else {
            &asked
        };
        let credentials = Credentials {
            headers: &HeaderMap::new(),
            token: Some(&token),
            certificate: None,
            path: "",
        };
        let status = match self.ask_all(cx, &credentials, audiences).await {
            Ok(Some((user, audiences))) => {
                json!({"authenticated": true, "user": user.user_info(), "audiences": audiences})
            }
            rejected => json!({"user": {}, "error": rejected.err()}),
        };
        let mut response = review.clone();
        let root = response.root();
        let status = status.to_string();
        response
            .set_json(root, "status", status.as_bytes())
            .map_err(Status::internal)?;
        Ok(response)
    }
}
