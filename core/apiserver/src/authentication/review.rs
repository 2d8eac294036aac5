//! TokenReview and SelfSubjectReview of `authentication.k8s.io`.

use super::Authenticator;
use crate::{
    Identity,
    request::Request,
    server::Server,
    status::{Result, Status},
    tree::Tree,
};
use serde_json::{Value, json};

/// Converts an identity to a `UserInfo` of `authentication.k8s.io/v1`.
pub(crate) fn user_info(who: &Identity) -> Value {
    let mut info = json!({"username": who.name});
    if !who.uid.is_empty() {
        info["uid"] = who.uid.as_str().into();
    }
    if !who.groups.is_empty() {
        info["groups"] = json!(who.groups);
    }
    if !who.extra.is_empty() {
        info["extra"] = json!(who.extra);
    }
    info
}

impl Authenticator {
    /// Evaluates a review of the given `kind` and returns the response body. `review` is the
    /// decoded request body.
    ///
    /// # Errors
    /// 400 without a token.
    pub(crate) fn review(
        &self,
        server: &Server,
        request: &Request,
        kind: &str,
        review: &Tree,
    ) -> Result<Tree> {
        if kind == "SelfSubjectReview" {
            let answer = json!({
                "kind": kind, "apiVersion": "authentication.k8s.io/v1", "metadata": {"creationTimestamp": server.time()},
                "status": {"userInfo": user_info(&request.identity)}
            });
            return Tree::from_serialize(&answer).map_err(Status::internal);
        }
        let token = review.path(&["spec", "token"]).and_then(|t| review.str(t));
        let token = token.unwrap_or_default();
        if token.is_empty() {
            return Err(Status::bad_request(
                "token is required for TokenReview in authentication",
            ));
        }
        let asked = review.path(&["spec", "audiences"]);
        let asked: Vec<String> = asked
            .into_iter()
            .flat_map(|a| review.items(a))
            .filter_map(|a| Some(review.str(a)?.into_owned()))
            .collect();
        let audiences = if asked.is_empty() {
            &self.audiences
        } else {
            &asked
        };
        let known = self.by_token(&server.view(), server.env.wall(), &token, audiences);
        let status = match known {
            Ok(known) => json!({
                "authenticated": true, "user": user_info(&known.identity), "audiences": known.audiences
            }),
            Err(why) => json!({"user": {}, "error": format!("[invalid bearer token, {why}]")}),
        };
        let mut answer = review.clone();
        let root = answer.root();
        let status = status.to_string();
        answer
            .set_json(root, "status", status.as_bytes())
            .map_err(Status::internal)?;
        Ok(answer)
    }
}
