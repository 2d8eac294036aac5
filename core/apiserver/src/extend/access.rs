//! Authentication and authorization.

use super::Context;
use crate::request::{Identity, Info, Request};
use async_trait::async_trait;
use http::HeaderMap;
use luthier_object::status::{Result, Status, go_quote};

/// The proof of identity that came with a request or a TokenReview.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Credentials<'a> {
    /// The request's headers; empty for a TokenReview.
    pub headers: &'a HeaderMap,
    /// The bearer token.
    pub token: Option<&'a str>,
    /// The client certificate in DER, which the TLS handshake has verified.
    pub certificate: Option<&'a [u8]>,
    /// The request's path; empty for a TokenReview.
    pub path: &'a str,
}

impl std::fmt::Debug for Credentials<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// A source of identities. A closure from `&Credentials` to `Option<Identity>` is one.
#[async_trait]
pub trait Authenticator: Send + Sync + 'static {
    /// Returns the user, or `None` to ask the next authenticator. The server adds the group
    /// `system:authenticated`.
    ///
    /// # Errors
    /// The request gets 401, unless another authenticator accepts it.
    async fn authenticate(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
    ) -> Result<Option<Identity>>;

    /// Returns the user, and the audiences for which the credentials are valid. Without any, they
    /// are valid for the server's own. The server rejects them unless one is in `wanted`.
    ///
    /// # Errors
    /// As for [`authenticate`](Self::authenticate), which it calls by default.
    async fn authenticate_for(
        &self,
        cx: &Context,
        credentials: &Credentials<'_>,
        _wanted: &[String],
    ) -> Result<Option<(Identity, Vec<String>)>> {
        let user = self.authenticate(cx, credentials).await?;
        Ok(user.map(|user| (user, Vec::new())))
    }
}

#[async_trait]
impl<F: Fn(&Credentials<'_>) -> Option<Identity> + Send + Sync + 'static> Authenticator for F {
    async fn authenticate(
        &self,
        _: &Context,
        credentials: &Credentials<'_>,
    ) -> Result<Option<Identity>> {
        Ok(self(credentials))
    }
}

/// A user and an action, to be authorized.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Attributes<'a> {
    /// The user.
    pub user: &'a Identity,
    /// The verb and target.
    pub info: &'a Info,
    /// The label selector of a list, watch or deletecollection; empty for other requests.
    pub labels: &'a str,
    /// Whether the reason of an `Allow` is read.
    pub(crate) wants_reason: bool,
}

impl<'a> Attributes<'a> {
    /// Creates attributes without a label selector.
    pub fn new(user: &'a Identity, info: &'a Info) -> Self {
        Self {
            user,
            info,
            labels: "",
            wants_reason: true,
        }
    }

    fn without_reason(self) -> Self {
        Self {
            wants_reason: false,
            ..self
        }
    }

    /// Returns the 403 for this action.
    pub(crate) fn forbidden(&self, reason: &str) -> Status {
        let info = self.info;
        let user = go_quote(&self.user.name);
        let verb = &info.verb;
        let action = if info.is_resource {
            let resource = match info.subresource.as_str() {
                "" => info.resource.clone(),
                sub => format!("{}/{sub}", info.resource),
            };
            let place = match info.namespace.as_str() {
                "" => "at the cluster scope".to_owned(),
                namespace => format!("in the namespace {}", go_quote(namespace)),
            };
            let (resource, group) = (go_quote(&resource), go_quote(&info.group));
            format!("User {user} cannot {verb} resource {resource} in API group {group} {place}")
        } else {
            format!("User {user} cannot {verb} path {}", go_quote(&info.path))
        };
        // Escaped, so that a browser cannot interpret the message as HTML.
        let mut text = action
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        if !reason.is_empty() {
            text = format!("{text}: {reason}");
        }
        Status::forbidden(&info.group, &info.resource, &info.name, text)
    }
}

/// The result of an authorizer, with a reason that may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allow(String),
    /// The request is forbidden, whatever later authorizers would decide.
    Deny(String),
    /// The next authorizer decides. A request that none allows is forbidden.
    NoOpinion(String),
}

impl Decision {
    /// No opinion, and no reason.
    pub const ABSTAIN: Self = Self::NoOpinion(String::new());

    /// Returns whether the request is allowed.
    pub fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow(_))
    }

    /// Returns the reason.
    pub fn reason(&self) -> &str {
        let (Self::Allow(reason) | Self::Deny(reason) | Self::NoOpinion(reason)) = self;
        reason
    }
}

/// A rule of access. A closure from `&Attributes` to `Decision` is one.
///
/// It also decides access reviews, impersonation and escalation. It is not asked about members of
/// `system:masters`.
#[async_trait]
pub trait Authorizer: Send + Sync + 'static {
    /// Decides without waiting, or returns `None` to have [`authorize`](Self::authorize) called.
    fn try_now(&self, _attributes: &Attributes<'_>) -> Option<Decision> {
        None
    }

    /// Decides.
    async fn authorize(&self, cx: &Context, attributes: &Attributes<'_>) -> Decision;

    /// Decides like [`authorize`](Self::authorize), which it calls by default, but can fail.
    ///
    /// # Errors
    /// A cause that the user may read. The request gets 500, unless a later authorizer decides.
    async fn try_authorize(
        &self,
        cx: &Context,
        attributes: &Attributes<'_>,
    ) -> std::result::Result<Decision, String> {
        Ok(self.authorize(cx, attributes).await)
    }
}

#[async_trait]
impl<F: Fn(&Attributes<'_>) -> Decision + Send + Sync + 'static> Authorizer for F {
    fn try_now(&self, attributes: &Attributes<'_>) -> Option<Decision> {
        Some(self(attributes))
    }

    async fn authorize(&self, _: &Context, attributes: &Attributes<'_>) -> Decision {
        self(attributes)
    }
}

impl Context {
    /// Asks the authorizers in order, until one has an opinion.
    pub async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        match self.decide(attributes).await {
            (Decision::NoOpinion(_), Some(error)) => Decision::NoOpinion(error),
            (decision, _) => decision,
        }
    }

    /// Returns the decision, and if no authorizer had an opinion, the first of their errors.
    pub(crate) async fn decide(&self, attributes: &Attributes<'_>) -> (Decision, Option<String>) {
        let mut reasons = Vec::new();
        let mut error = None;
        for authorizer in &self.authorizers {
            let decision = match authorizer.try_now(attributes) {
                Some(decision) => Ok(decision),
                None => authorizer.try_authorize(self, attributes).await,
            };
            match decision {
                Ok(Decision::NoOpinion(reason)) if reason.is_empty() => {}
                Ok(Decision::NoOpinion(reason)) => reasons.push(reason),
                Ok(decided) => return (decided, None),
                Err(why) => error = error.or(Some(why)),
            }
        }
        (Decision::NoOpinion(reasons.join("\n")), error)
    }

    /// Returns whether `user` may do `info`.
    pub async fn allows(&self, user: &Identity, info: &Info) -> bool {
        self.authorize(&Attributes::new(user, info).without_reason())
            .await
            .is_allowed()
    }

    /// Fails with 403 or 500 unless the request is allowed. An audited one gets the decision as
    /// annotations.
    pub(crate) async fn authorize_request(
        &self,
        request: &Request,
        is_audited: bool,
    ) -> Result<()> {
        let info = &request.info;
        let selects = matches!(&*info.verb, "list" | "watch" | "deletecollection");
        let labels = request
            .query
            .get("labelSelector")
            .filter(|_| selects)
            .unwrap_or_default();
        let attributes = Attributes {
            user: &request.identity,
            info,
            labels,
            wants_reason: is_audited,
        };
        let (decision, error) = self.decide(&attributes).await;
        if let Some(error) = error {
            request.annotate("authorization.k8s.io/reason", "internal error");
            return Err(Status::internal(error));
        }
        if is_audited {
            let word = if decision.is_allowed() {
                "allow"
            } else {
                "forbid"
            };
            request.annotate("authorization.k8s.io/decision", word);
            request.annotate("authorization.k8s.io/reason", decision.reason());
        }
        match decision {
            Decision::Allow(_) => Ok(()),
            other => Err(attributes.forbidden(other.reason())),
        }
    }

    /// Fails with 403 unless `user` may do `info`.
    pub(crate) async fn require(&self, user: &Identity, info: &Info) -> Result<()> {
        let attributes = Attributes::new(user, info).without_reason();
        match self.authorize(&attributes).await {
            Decision::Allow(_) => Ok(()),
            other => Err(attributes.forbidden(other.reason())),
        }
    }
}
