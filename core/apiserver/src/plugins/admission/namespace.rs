//! NamespaceLifecycle admission: objects are created only in active namespaces.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/namespace/lifecycle/admission.go`.

use super::{forbidden, is_core, is_create, is_to};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    plugins::{access::lookup, delegation::Host},
    request::{Operation, Write},
    storage::Object,
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::BUILTIN,
    status::{Cause, Result, Status},
    tree::Tree,
};
use std::sync::Arc;

const IMMORTAL: [&str; 3] = ["default", "kube-public", "kube-system"];

pub(super) struct Lifecycle {
    /// The cluster that has the namespaces of the embedder's kinds, if it is not this server.
    pub(super) host: Option<Host>,
}

impl Lifecycle {
    /// Returns whether a write creates an object in a namespace that is being deleted.
    async fn is_too_late(&self, cx: &Context, review: &Review<'_>) -> Result<bool> {
        let kind = review.kind;
        if let Some(host) = &self.host
            && BUILTIN.versions(&kind.group, &kind.plural).next().is_none()
        {
            return Ok(is_create(review) && host.is_terminating(review.namespace).await?);
        }
        let namespace = namespace_of(cx, review).await?;
        Ok(is_create(review) && namespace.field("status.phase") == "Terminating")
    }
}

#[async_impl]
impl Admission for Lifecycle {
    fn name(&self) -> &str {
        "NamespaceLifecycle"
    }

    fn validates(&self) -> bool {
        false
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        match review.operation {
            Operation::Delete => is_core(review, "namespaces") && IMMORTAL.contains(&review.name),
            Operation::Connect => false,
            // An access review must not reveal whether a namespace exists.
            Operation::Create | Operation::Update => {
                !review.namespace.is_empty()
                    && !is_to(
                        review,
                        "authorization.k8s.io",
                        "localsubjectaccessreviews",
                        "",
                    )
            }
        }
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        if review.operation == Operation::Delete {
            return Err(forbidden(review, None, "this namespace may not be deleted"));
        }
        if !self.is_too_late(cx, review).await? {
            return Ok(());
        }
        let name = review.namespace;
        let why = format!(
            "unable to create new content in namespace {name} because it is being terminated"
        );
        let cause = format!("namespace {name} is being terminated");
        let cause = Cause::new("NamespaceTerminating", cause, "metadata.namespace");
        Err(forbidden(review, new.as_deref(), why).with_cause(cause))
    }
}

/// Returns the namespace of a write, or fails with 404.
pub(super) async fn namespace_of(cx: &Context, write: &Write<'_>) -> Result<Arc<Object>> {
    let found = lookup(cx, "/namespaces", "", write.namespace).await?;
    found.ok_or_else(|| Status::not_found("", "namespaces", write.namespace))
}
