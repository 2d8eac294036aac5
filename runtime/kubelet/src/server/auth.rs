//! Authentication and authorization of requests, delegated to the API server (Kubernetes:
//! pkg/kubelet/server/auth.go).

use super::{HttpError, http_error};
use crate::{agent::api::ApiServer, error::describe};
use http::{Method, StatusCode, header, request::Parts};
use k8s_openapi::api::{
    authentication::v1::{TokenReview, TokenReviewSpec, UserInfo},
    authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
};
use kube::{Api, api::PostParams};
use luthier_env::{MonotonicTime, hex, lock};
use luthier_pki::{Generation, Subject};
use ring::digest::{SHA256, digest};
use serde_json::json;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};
use tokio::sync::{Semaphore, SemaphorePermit};

const VALID_TOKEN_TTL: Duration = Duration::from_secs(120);
const INVALID_TOKEN_TTL: Duration = Duration::from_secs(10);
const ALLOWED_TTL: Duration = Duration::from_secs(300);
/// Replaces `ALLOWED_TTL` for a node, because its certificate can be revoked.
const ALLOWED_NODE_TTL: Duration = Duration::from_secs(5);
const DENIED_TTL: Duration = Duration::from_secs(30);
const MAX_CACHE_ENTRIES: usize = 1024;
const MAX_TOKEN_BYTES: usize = 16 << 10;
const MAX_REVIEWS_IN_FLIGHT: usize = 8;
const MAX_QUEUE_TIME: Duration = Duration::from_secs(5);
const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";

/// The client of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Peer {
    /// A client that is authorized without a review, also while the API is unreachable.
    Trusted,
    /// A client that no credentials can authorize.
    Excluded,
    /// A client with a verified certificate.
    Certified(UserInfo),
    /// A client whose requests need a bearer token.
    Anonymous,
}

/// The clients that the server authorizes.
#[derive(Debug)]
pub(crate) struct AccessPolicy {
    /// The users whose certificates need no review.
    pub(crate) trusted: Vec<String>,
    /// Whether the API server decides about other clients. Otherwise they are rejected.
    pub(crate) delegates: bool,
}

impl AccessPolicy {
    /// Classifies a client by its verified certificate, in DER.
    pub(super) fn classify(&self, certificate: Option<&[u8]>) -> Peer {
        match certificate.and_then(certified_user) {
            Some(UserInfo {
                username: Some(name),
                ..
            }) if self.trusted.contains(&name) => Peer::Trusted,
            _ if !self.delegates => Peer::Excluded,
            Some(user) => Peer::Certified(user),
            None => Peer::Anonymous,
        }
    }
}

/// Returns a certificate's user, with the attributes by which the API server finds a revocation.
fn certified_user(certificate: &[u8]) -> Option<UserInfo> {
    let subject = Subject::of(&certificate.into()).ok();
    let subject = subject.filter(|subject| !subject.user.is_empty())?;

    let id = format!("X509SHA256={}", hex(digest(&SHA256, certificate)));
    let mut extra = BTreeMap::from([(CREDENTIAL_ID_KEY.to_owned(), vec![id])]);
    if let Some(generation) = Generation::of(certificate) {
        extra.insert(
            Generation::ATTRIBUTE.to_owned(),
            vec![generation.to_string()],
        );
    }

    Some(UserInfo {
        username: Some(subject.user),
        groups: Some([subject.groups, vec!["system:authenticated".to_owned()]].concat()),
        extra: Some(extra),
        ..UserInfo::default()
    })
}

/// A client of the TokenReview and SubjectAccessReview APIs, with their recent results.
#[derive(Debug)]
pub(super) struct Reviewer {
    users: Cache<Option<UserInfo>>,
    decisions: Cache<bool>,
    in_flight: Semaphore,
}

impl Reviewer {
    pub(super) fn new() -> Self {
        Self {
            users: Cache::default(),
            decisions: Cache::default(),
            in_flight: Semaphore::new(MAX_REVIEWS_IN_FLIGHT),
        }
    }

    /// Authorizes a request, or returns the response that rejects it.
    pub(super) async fn check(
        &self,
        server: ApiServer<'_>,
        node_name: &str,
        peer: &Peer,
        request: &Parts,
    ) -> Result<(), HttpError> {
        let user = match (peer, bearer_token(request)) {
            (Peer::Trusted, _) => return Ok(()),
            (Peer::Certified(user), _) => Some(user.clone()),
            (Peer::Anonymous, Some(token)) => self.authenticate(server, token).await?,
            (Peer::Anonymous, None) | (Peer::Excluded, _) => None,
        };
        let user = user.ok_or_else(unauthorized)?;
        let verb = match request.method {
            Method::GET => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        let subresources = subresources(request.uri.path());
        for subresource in subresources {
            if self
                .authorize(server, node_name, &user, verb, subresource)
                .await?
            {
                return Ok(());
            }
        }
        let why = format!(
            "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])\n",
            user.username.unwrap_or_default(),
            subresources.join(" ")
        );
        Err(http_error(StatusCode::FORBIDDEN, why))
    }

    async fn authenticate(
        &self,
        server: ApiServer<'_>,
        token: &str,
    ) -> Result<Option<UserInfo>, HttpError> {
        if let Some(user) = self.users.get(token, server.env.now()) {
            return Ok(user);
        }
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: token.to_owned(),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let _permit = self.permit(server).await?;
        let api = Api::all(server.client.clone());
        let review = server
            .call(api.create(&PostParams::default(), &review))
            .await;
        let review = review.map_err(|e| {
            tracing::warn!("cannot review a client's token: {}", describe(&e));
            unauthorized()
        })?;
        let status = review.status.unwrap_or_default();
        let user = status.user.filter(|_| status.authenticated == Some(true));
        let ttl = user.as_ref().map_or(INVALID_TOKEN_TTL, |_| VALID_TOKEN_TTL);
        self.users
            .insert(token, user.clone(), server.env.now() + ttl);
        Ok(user)
    }

    async fn authorize(
        &self,
        server: ApiServer<'_>,
        node_name: &str,
        user: &UserInfo,
        verb: &str,
        subresource: &str,
    ) -> Result<bool, HttpError> {
        let key = json!([user, verb, subresource]).to_string();
        if let Some(allowed) = self.decisions.get(&key, server.env.now()) {
            return Ok(allowed);
        }
        let spec = SubjectAccessReviewSpec {
            user: user.username.clone(),
            uid: user.uid.clone(),
            groups: user.groups.clone(),
            extra: user.extra.clone(),
            resource_attributes: Some(ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".to_owned()),
                resource: Some("nodes".to_owned()),
                subresource: Some(subresource.to_owned()),
                name: Some(node_name.to_owned()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        };
        let review = SubjectAccessReview {
            spec,
            ..SubjectAccessReview::default()
        };
        let _permit = self.permit(server).await?;
        let api = Api::all(server.client.clone());
        let review = server
            .call(api.create(&PostParams::default(), &review))
            .await;
        let review = review.map_err(|e| {
            let why = format!(
                "Authorization error (user={}, verb={verb}, resource=nodes, \
                 subresource={subresource})",
                user.username.as_deref().unwrap_or_default()
            );
            tracing::warn!("{why}: {}", describe(&e));
            http_error(StatusCode::INTERNAL_SERVER_ERROR, why)
        })?;
        let allowed = review.status.is_some_and(|status| status.allowed);
        let ttl = if !allowed {
            DENIED_TTL
        } else if is_node(user) {
            ALLOWED_NODE_TTL
        } else {
            ALLOWED_TTL
        };
        self.decisions.insert(&key, allowed, server.env.now() + ttl);
        Ok(allowed)
    }

    async fn permit(&self, server: ApiServer<'_>) -> Result<SemaphorePermit<'_>, HttpError> {
        match server
            .env
            .timeout(MAX_QUEUE_TIME, self.in_flight.acquire())
            .await
        {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(http_error(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests await authorization",
            )),
        }
    }
}

pub(super) fn is_node(user: &UserInfo) -> bool {
    let name = user.username.as_deref().unwrap_or_default();
    name.starts_with("system:node:")
}

fn unauthorized() -> HttpError {
    http_error(StatusCode::UNAUTHORIZED, "Unauthorized")
}

fn bearer_token(request: &Parts) -> Option<&str> {
    let value = request.headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.trim().split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && token.len() <= MAX_TOKEN_BYTES).then_some(token)
}

/// Returns the subresources of the Node of which any grants access to `path`.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').nth(1) {
        Some("stats") => &["stats"],
        Some("metrics") => &["metrics"],
        Some("logs") => &["log"],
        Some("checkpoint") => &["checkpoint"],
        Some("statusz") => &["statusz"],
        Some("flagz") => &["configz"],
        Some("configz") => &["configz", "proxy"],
        Some("pods" | "runningpods") => &["pods", "proxy"],
        Some("healthz") => &["healthz", "proxy"],
        _ => &["proxy"],
    }
}

/// Values with expiry times. Keys are stored as hashes, since they can be secret or long.
#[derive(Debug, Default)]
struct Cache<V>(Mutex<BTreeMap<Vec<u8>, (MonotonicTime, V)>>);

impl<V: Clone> Cache<V> {
    fn get(&self, key: &str, now: MonotonicTime) -> Option<V> {
        let entry = lock(&self.0)
            .get(digest(&SHA256, key.as_bytes()).as_ref())
            .cloned();
        entry
            .filter(|(expires, _)| now < *expires)
            .map(|(_, value)| value)
    }

    /// Inserts a value. A full cache drops the entry that expires first, so that short-lived
    /// rejections do not displace valid clients.
    fn insert(&self, key: &str, value: V, expires: MonotonicTime) {
        let mut entries = lock(&self.0);
        entries.insert(
            digest(&SHA256, key.as_bytes()).as_ref().to_vec(),
            (expires, value),
        );
        if entries.len() > MAX_CACHE_ENTRIES
            && let Some((first, _)) = entries.iter().min_by_key(|(_, entry)| entry.0)
        {
            let first = first.clone();
            entries.remove(&first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_health_and_configuration_fall_back_to_the_proxy_subresource() {
        for (path, expected) in [
            ("/runningpods/", "pods proxy"),
            ("/healthz/ping", "healthz proxy"),
            ("/configz", "configz proxy"),
            ("/flagz", "configz"),
            ("/statusz", "statusz"),
            ("/logs/syslog", "log"),
            ("/metrics/slis", "metrics"),
            ("/checkpoint/ns/a/c", "checkpoint"),
            ("/logsx", "proxy"),
            ("/run/ns/a/c", "proxy"),
        ] {
            assert_eq!(subresources(path).join(" "), expected, "{path}");
        }
    }

    #[test]
    fn full_cache_drops_short_lived_entries_and_returns_no_expired_one() {
        let (cache, start) = (Cache::default(), MonotonicTime::default());
        cache.insert("valid", true, start + ALLOWED_TTL);
        for n in 0..MAX_CACHE_ENTRIES + 50 {
            cache.insert(&n.to_string(), false, start + DENIED_TTL);
        }
        assert_eq!(lock(&cache.0).len(), MAX_CACHE_ENTRIES);
        assert_eq!(cache.get("valid", start + DENIED_TTL), Some(true));
        assert_eq!(cache.get("valid", start + ALLOWED_TTL), None);
    }
}
