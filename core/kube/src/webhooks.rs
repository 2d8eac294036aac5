//! Admission webhooks made of functions.
//!
//! Source of the protocol: `k8s.io/api/admission/v1`.

mod certificate;
mod patch;
mod self_signed;
mod server;

pub use certificate::WebhookCertificate;
pub(crate) use server::WebhookServer;

use crate::error::BoxError;
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{FutureExt, future::BoxFuture};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Bytes};
use k8s_openapi::api::authentication::v1::UserInfo;
use kube::core::admission::Operation;
use luthier_core::{error_chain, panic_message};
use luthier_env::lock;
use luthier_merge::reencode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

/// A review holds two objects of at most 3 MiB each.
const MAX_BODY_BYTES: usize = 7 << 20;

/// Returns the JSON patch with which the request is allowed, if any.
type Handler =
    Arc<dyn Fn(Review) -> BoxFuture<'static, Result<Option<String>, Denial>> + Send + Sync>;

/// A set of admission webhooks, each at a path.
///
/// [`Operator::with_webhooks`](crate::Operator::with_webhooks) serves it over TLS. It is also a
/// tower service, which a test cluster or a server of your own can call.
///
/// ```
/// use k8s_openapi::api::core::v1::ConfigMap;
/// use kube::ResourceExt;
/// use luthier_kube::{Admission, Webhooks};
///
/// let webhooks = Webhooks::new().validate("/teams", async |request: Admission<ConfigMap>| {
///     request.object.labels().get("team").ok_or("the label team is required")?;
///     Ok(())
/// });
/// ```
///
/// # Guarantees
/// A request is denied if its function fails or panics, or an object does not fit the Rust type.
///
/// # Caveats
/// Callers are not authenticated, so a function should change nothing outside its result.
#[derive(Clone, Default)]
#[must_use = "webhooks are served only by an Operator or as a service"]
pub struct Webhooks {
    handlers: Arc<BTreeMap<String, Handler>>,
}

/// A request that the API server asks a webhook to admit.
#[derive(Debug)]
#[non_exhaustive]
pub struct Admission<K> {
    /// The object to be stored, or the one to be deleted.
    pub object: K,
    /// For an update, the object as it is stored now.
    pub old: Option<K>,
    /// The operation. A patch is a create or an update.
    pub operation: Operation,
    /// The namespace of the request, or an empty string.
    pub namespace: String,
    /// The sender of the request.
    pub user: UserInfo,
    /// Whether the result will be discarded.
    pub is_dry_run: bool,
    warnings: Arc<Mutex<Vec<String>>>,
}

impl<K> Admission<K> {
    /// Sends a warning to the client, whether or not the request is allowed.
    pub fn warn(&self, warning: impl Into<String>) {
        lock(&self.warnings).push(warning.into());
    }
}

impl Webhooks {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a validating webhook. An error of `check` denies the request, with the error's text.
    ///
    /// # Panics
    /// Panics if `path` does not start with `/`, or already has a webhook.
    #[track_caller]
    pub fn validate<K, F>(
        self,
        path: &str,
        check: impl Fn(Admission<K>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        K: DeserializeOwned,
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |review| {
            let checked = review.decode().map(&check);
            Box::pin(async move { checked?.await.map(|()| None).map_err(Denial::forbidden) })
        });
        self.with_handler(path, handler)
    }

    /// Adds a mutating webhook. `change` returns the object to store, or an error that denies the
    /// request. For a deletion the object is ignored.
    ///
    /// Only the changes reach the object, so fields that `K` does not read stay. If it is unclear
    /// which list item they now belong to, the request is denied, by
    /// [the rule](luthier_merge#the-rule) for unknown fields.
    ///
    /// # Panics
    /// As for [`validate`](Self::validate).
    #[track_caller]
    pub fn mutate<K, F>(
        self,
        path: &str,
        change: impl Fn(Admission<K>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        K: DeserializeOwned + Serialize,
        F: Future<Output = Result<K, BoxError>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |review| {
            let decoded = review.decode::<K>();
            let started =
                decoded.and_then(|request| Ok((patch::encode(&request.object)?, change(request))));
            Box::pin(async move {
                let (before, changed) = started?;
                let after = patch::encode(&changed.await.map_err(Denial::forbidden)?)?;
                match review.object {
                    Some(sent) => patch::between(&sent, &before, &after, &reencode::<K>),
                    None => Ok(None),
                }
            })
        });
        self.with_handler(path, handler)
    }

    #[track_caller]
    fn with_handler(mut self, path: &str, handler: Handler) -> Self {
        assert!(
            path.starts_with('/'),
            "the path {path:?} of a webhook must start with '/'"
        );
        let earlier = Arc::make_mut(&mut self.handlers).insert(path.to_owned(), handler);
        assert!(earlier.is_none(), "{path} already has a webhook");
        self
    }

    async fn respond(&self, request: Request<Result<Bytes, BoxError>>) -> Response<String> {
        let path = request.uri().path();
        let Some(handler) = self.handlers.get(path) else {
            let message = format!("no webhook at {path}; there are {:?}", self.handlers.keys());
            return failure(StatusCode::NOT_FOUND, message);
        };
        if request.method() != Method::POST {
            return failure(StatusCode::METHOD_NOT_ALLOWED, "expected POST");
        }
        let envelope = match request.into_body() {
            Ok(body) => serde_json::from_slice::<Envelope>(&body),
            Err(error) if error.is::<LengthLimitError>() => {
                return failure(StatusCode::PAYLOAD_TOO_LARGE, "the body exceeds 7 MiB");
            }
            Err(error) => return failure(StatusCode::BAD_REQUEST, error),
        };
        let envelope = match envelope {
            Ok(envelope) => envelope,
            Err(error) => {
                let message = format!("expected an AdmissionReview: {error}");
                return failure(StatusCode::BAD_REQUEST, message);
            }
        };

        let decision = decide(handler, envelope.request).await;
        let review = json!({
            "apiVersion": envelope.api_version,
            "kind": "AdmissionReview",
            "response": decision,
        });
        let mut response = Response::new(review.to_string());
        let json = header::HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, json);
        response
    }
}

impl fmt::Debug for Webhooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.handlers.keys()).finish()
    }
}

impl<B> tower::Service<Request<B>> for Webhooks
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<String>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<String>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let webhooks = self.clone();
        let (head, body) = request.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().boxed();
        Box::pin(async move {
            let body = body.await.map(|body| body.to_bytes());
            Ok(webhooks.respond(Request::from_parts(head, body)).await)
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    api_version: String,
    request: Review,
}

/// The request of an `AdmissionReview`, with its objects as they were sent.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    uid: String,
    operation: Operation,
    namespace: Option<String>,
    #[serde(default)]
    user_info: UserInfo,
    object: Option<Value>,
    old_object: Option<Value>,
    dry_run: Option<bool>,
    #[serde(skip)]
    warnings: Arc<Mutex<Vec<String>>>,
}

impl Review {
    fn decode<K: DeserializeOwned>(&self) -> Result<Admission<K>, Denial> {
        let decode = |object: &Value| {
            K::deserialize(object).map_err(|error| Denial {
                code: StatusCode::BAD_REQUEST,
                message: format!("cannot decode the object: {error}"),
            })
        };
        let mut objects = self.object.iter().chain(&self.old_object);
        Ok(Admission {
            object: decode(objects.next().unwrap_or(&Value::Null))?,
            old: objects.next().map(decode).transpose()?,
            operation: self.operation.clone(),
            namespace: self.namespace.clone().unwrap_or_default(),
            user: self.user_info.clone(),
            is_dry_run: self.dry_run == Some(true),
            warnings: self.warnings.clone(),
        })
    }
}

struct Denial {
    code: StatusCode,
    message: String,
}

impl Denial {
    fn forbidden(error: BoxError) -> Self {
        Self {
            code: StatusCode::FORBIDDEN,
            message: error_chain(&*error),
        }
    }
}

/// Returns the response of an `AdmissionReview`.
async fn decide(handler: &Handler, review: Review) -> Value {
    let mut response = json!({ "uid": review.uid });
    let warnings = review.warnings.clone();
    let decision = AssertUnwindSafe(async { handler(review).await }).catch_unwind();
    let decision = decision.await.unwrap_or_else(|panic| {
        let message = format!("the webhook panicked: {}", panic_message(&*panic));
        tracing::error!("{message}");
        Err(Denial {
            code: StatusCode::INTERNAL_SERVER_ERROR,
            message,
        })
    });

    response["allowed"] = decision.is_ok().into();
    response["warnings"] = json!(*lock(&warnings));
    match decision {
        Ok(None) => {}
        Ok(Some(patch)) => {
            response["patchType"] = "JSONPatch".into();
            response["patch"] = BASE64_STANDARD.encode(patch).into();
        }
        Err(Denial { code, message }) => {
            response["status"] = json!({ "code": code.as_u16(), "message": message });
        }
    }
    response
}

fn failure(status: StatusCode, message: impl fmt::Display) -> Response<String> {
    let mut response = Response::new(format!("{message}\n"));
    *response.status_mut() = status;
    response
}
