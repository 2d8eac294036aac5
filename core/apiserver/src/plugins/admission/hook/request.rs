//! The argument and the error of an admission hook.

use super::Failure;
use crate::{
    extend::Context,
    request::{Identity, Operation},
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    any::type_name,
    fmt,
    future::ready,
    sync::{Arc, Mutex, PoisonError},
};

/// A write, as an [`AdmissionHook`](crate::AdmissionHook) sees it.
#[derive(Debug)]
#[non_exhaustive]
pub struct AdmissionRequest<K> {
    /// The object to write, with its defaults. For a deletion, the object to delete.
    pub object: K,
    /// The stored object, for an update or a deletion.
    pub old_object: Option<K>,
    /// The operation. A patch is an update, and an apply that finds no object is a create.
    pub operation: Operation,
    /// The user who made the request.
    pub user: Identity,
    /// The plural with its group, such as `pods` or `deployments.apps`.
    pub resource: String,
    /// The subresource, such as `status`; empty for the object itself.
    pub subresource: String,
    /// The namespace; empty for a cluster-scoped object.
    pub namespace: String,
    /// The name. It is empty in a mutating hook if it has yet to be generated.
    pub name: String,
    /// Whether the write is a dry run, so that the hook must have no side effects.
    pub dry_run: bool,
    pub(super) context: Arc<Link>,
}

/// The link from a hook to its server and its response.
pub(super) struct Link {
    pub(super) cx: Arc<Context>,
    pub(super) warnings: Mutex<Vec<String>>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

impl<K> AdmissionRequest<K> {
    /// Adds a `Warning` header to the response, whether or not the write is admitted.
    pub fn warn(&self, message: impl Into<String>) {
        let warnings = self.context.warnings.lock();
        let mut warnings = warnings.unwrap_or_else(PoisonError::into_inner);
        warnings.push(message.into());
    }

    /// Returns a client that calls this server as `identity`. Its writes pass hooks too.
    pub fn client(&self, identity: Identity) -> kube::Client {
        self.context.cx.client(identity).unwrap_or_else(|stopped| {
            let fail = move |_| {
                ready(Err::<http::Response<kube::client::Body>, _>(
                    stopped.clone(),
                ))
            };
            kube::Client::new(tower::service_fn(fail), "default")
        })
    }
}

impl AdmissionRequest<Value> {
    pub(super) fn decode<K: DeserializeOwned>(&self) -> Result<AdmissionRequest<K>, Failure> {
        let decode = |what: &str, json: &Value| {
            K::deserialize(json).map_err(|e| {
                Failure::Broken(format!("cannot decode {what} as {}: {e}", type_name::<K>()))
            })
        };
        let old = self.old_object.as_ref();
        Ok(AdmissionRequest {
            object: decode("the object", &self.object)?,
            old_object: old
                .map(|old| decode("the stored object", old))
                .transpose()?,
            operation: self.operation,
            user: self.user.clone(),
            resource: self.resource.clone(),
            subresource: self.subresource.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            dry_run: self.dry_run,
            context: self.context.clone(),
        })
    }
}

/// The refusal of a write by an [`AdmissionHook`](crate::AdmissionHook).
///
/// A string converts to a denial with status 403, and a `kube::Error` to one with 500.
///
/// ```
/// use luthier_apiserver::Denial;
///
/// assert_eq!(Denial::from("no owner"), Denial::new("no owner").with_code(403));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Denial {
    pub(super) message: String,
    pub(super) code: u16,
}

impl Denial {
    /// Creates a denial with status 403 and this message for the client.
    pub fn new(message: impl Into<String>) -> Self {
        let message = message.into();
        Self { message, code: 403 }
    }

    /// Sets the HTTP status. One outside 400 to 599 becomes 400, as in Kubernetes.
    #[must_use]
    pub fn with_code(mut self, code: u16) -> Self {
        self.code = if (400..600).contains(&code) {
            code
        } else {
            400
        };
        self
    }
}

impl From<&str> for Denial {
    fn from(message: &str) -> Self {
        Self::new(message)
    }
}

impl From<String> for Denial {
    fn from(message: String) -> Self {
        Self::new(message)
    }
}

impl From<kube::Error> for Denial {
    fn from(error: kube::Error) -> Self {
        Self::new(error.to_string()).with_code(500)
    }
}
