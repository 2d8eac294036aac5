//! Authorization by a service that decides SubjectAccessReviews.
//!
//! Source: `k8s.io/apiserver/plugin/pkg/authorizer/webhook/webhook.go`.

use super::selectors::{FIELDS, LABELS};
use crate::{
    extend::{Attributes, Authorizer, Context, Decision},
    plugins::{
        access::{Cache, Remote},
        delegation::Host,
    },
    request::Selector,
};
use bytes::Bytes;
use k8s_openapi::api::authorization::v1::{SubjectAccessReview, SubjectAccessReviewStatus};
use luthier_env::{Check, MonotonicTime};
use luthier_macros::async_impl;
use luthier_object::tree::Tree;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) struct AccessWebhook {
    pub(crate) reviewer: Reviewer,
    /// The version of `authorization.k8s.io` that the service reads.
    pub(crate) version: String,
    pub(crate) accepted_ttl: Duration,
    pub(crate) rejected_ttl: Duration,
    /// The decisions by review, each with the time of its call.
    pub(crate) cache: Cache<(MonotonicTime, Decision)>,
}

/// The service that decides the reviews.
pub(crate) enum Reviewer {
    Webhook(Box<Remote>),
    /// The cluster that aggregates this server, and the check that reports its failures.
    Host(Box<Host>, Check),
}

impl Reviewer {
    /// Returns the review with its status. The error is for every user, so it names no URL.
    async fn decide(&self, cx: &Context, review: Bytes) -> Result<Tree, &'static str> {
        match self {
            Self::Webhook(remote) => remote
                .review::<SubjectAccessReview, SubjectAccessReviewStatus>(cx, review)
                .await
                .map(|(response, _)| response)
                .map_err(|_| "the authorization webhook failed; see the API server's log"),
            Self::Host(host, health) => host
                .review(review)
                .await
                .inspect(|_| health.passed())
                .inspect_err(|why| health.failed(why))
                .map_err(|_| "the cluster's access review failed; see the aggregated server's log"),
        }
    }
}

#[async_impl]
impl Authorizer for AccessWebhook {
    async fn authorize(&self, cx: &Context, attributes: &Attributes<'_>) -> Decision {
        self.try_authorize(cx, attributes)
            .await
            .unwrap_or_else(Decision::NoOpinion)
    }

    async fn try_authorize(
        &self,
        cx: &Context,
        attributes: &Attributes<'_>,
    ) -> Result<Decision, String> {
        let review = Bytes::from(self.review(attributes).to_string());
        let now = cx.env.now();
        if let Some((since, decision)) = self.cache.get(&review).as_deref() {
            let ttl = if decision.is_allowed() {
                self.accepted_ttl
            } else {
                self.rejected_ttl
            };
            if now.0.saturating_sub(since.0) < ttl {
                return Ok(decision.clone());
            }
        }
        let response = self.reviewer.decide(cx, review.clone()).await?;
        let is = |field| {
            response
                .path(&["status", field])
                .and_then(|at| response.bool(at))
                == Some(true)
        };
        let reason = response
            .text(response.root(), &["status", "reason"])
            .into_owned();
        let decision = match (is("denied"), is("allowed")) {
            (true, _) => Decision::Deny(reason),
            (false, true) => Decision::Allow(reason),
            (false, false) => Decision::NoOpinion(reason),
        };
        self.cache
            .insert(&review, (now, decision.clone()), decision.reason().len());
        Ok(decision)
    }
}

impl AccessWebhook {
    fn review(&self, attributes: &Attributes<'_>) -> Value {
        let (user, info) = (attributes.user, attributes.info);
        let mut spec = without_empty(&[("user", &user.name), ("uid", &user.uid)]);
        spec[if self.version == "v1" {
            "groups"
        } else {
            "group"
        }] = user.groups.clone().into();
        if !user.extra.is_empty() {
            spec["extra"] = Value::from_iter(user.extra.clone());
        }
        if info.is_resource {
            spec["resourceAttributes"] = resource_attributes(attributes);
        } else {
            spec["nonResourceAttributes"] =
                without_empty(&[("path", &info.path), ("verb", &info.verb)]);
        }
        let version = format!("authorization.k8s.io/{}", self.version);
        json!({"kind": "SubjectAccessReview", "apiVersion": version, "metadata": {}, "spec": spec})
    }
}

fn resource_attributes(attributes: &Attributes<'_>) -> Value {
    let info = attributes.info;
    let mut all = without_empty(&[
        ("namespace", &info.namespace),
        ("verb", &info.verb),
        ("group", &info.group),
        ("version", &info.version),
        ("resource", &info.resource),
        ("subresource", &info.subresource),
        ("name", &info.name),
    ]);
    for (which, labels, fields) in [(FIELDS, "", &*info.fields), (LABELS, attributes.labels, "")] {
        // Without its malformed selector, the request is authorized for all objects.
        let selector = Selector::parse(labels, fields).unwrap_or_default();
        let terms = selector.requirements();
        if !terms.is_empty() {
            let term = |(key, operator, values)| json!({"key": key, "operator": operator, "values": values});
            all[which]["requirements"] = terms.into_iter().map(term).collect();
        }
    }
    all
}

fn without_empty(fields: &[(&str, &str)]) -> Value {
    fields
        .iter()
        .copied()
        .filter(|(_, value)| !value.is_empty())
        .collect()
}
