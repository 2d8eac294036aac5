//! The verbs of the API, implemented for all kinds over the store and the cache.
//!
//! This code is generic. Kinds differ by their entries in the [table](crate::kinds), by the stages
//! in [`hooks`], and by a few special cases in `prepare`.

mod begin;
mod commit;
mod components;
mod conditions;
mod create;
mod definitions;
mod delete;
mod endpoints;
mod events;
mod eviction;
mod exchange;
mod forward;
mod list;
pub(crate) mod network_view;
mod options;
mod prepare;
mod proxy;
mod read;
mod render;
pub(crate) mod resource_metrics;
mod scale;
mod selector;
mod service;
mod service_cidr;
mod subresource;
mod update;
mod versions;
mod watch;

pub(crate) use begin::begin;
pub(crate) use conditions::reconcile as reconcile_conditions;
pub(crate) use definitions::reconcile as reconcile_definitions;
pub(crate) use endpoints::{Advertiser, is_own_endpoints};
pub(crate) use events::Encodings;
pub use selector::Selector;
pub use service::ServiceRanges;

use crate::{
    cache::Object,
    hooks::{self, Operation, Write},
    http::{ApiResponse, Format},
    kinds::Kind,
    request::Request,
    server::{Server, resource_of, stored_kind},
    status::{Result, Status},
    tree::Tree,
};
use bytes::Bytes;
use http::Method;
use hyper::upgrade::OnUpgrade;
use luthier_env::Cancel;
use std::sync::Arc;

/// A request for a resource, with its resolved kinds and response format.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) server: Arc<Server>,
    pub(crate) request: Request,
    /// The requested kind and version.
    pub(crate) kind: Arc<Kind>,
    /// The kind's storage version.
    pub(crate) stored: Arc<Kind>,
    /// `GROUP/PLURAL` in the cache.
    pub(crate) resource: String,
    pub(crate) format: Format,
    /// Revision at which a custom kind's definition last changed; 0 for others.
    pub(crate) defined: u64,
    /// Cancelled to end watches.
    pub(crate) closing: Cancel,
    /// The client's connection after a protocol upgrade.
    pub(crate) upgrade: Option<OnUpgrade>,
}

impl Call {
    pub(crate) fn new(
        server: Arc<Server>,
        request: Request,
        kind: Arc<Kind>,
        format: Format,
    ) -> Self {
        let stored = stored_kind(&server.kinds(), &kind);
        let definition = match kind.custom {
            true => server
                .view()
                .get(
                    "apiextensions.k8s.io",
                    "customresourcedefinitions",
                    "",
                    &kind.qualified(),
                )
                .cloned(),
            false => None,
        };
        Self {
            resource: resource_of(&kind),
            closing: server.closing.clone(),
            upgrade: None,
            defined: definition.map_or(0, |d| d.revision()),
            server,
            request,
            kind,
            stored,
            format,
        }
    }

    /// Returns the request's namespace, which is empty for a cluster-scoped kind.
    pub(crate) fn namespace(&self) -> &str {
        match self.kind.namespaced {
            true => &self.request.info.namespace,
            false => "",
        }
    }

    /// Returns the name in the path.
    pub(crate) fn name(&self) -> &str {
        &self.request.info.name
    }

    pub(crate) fn subresource(&self) -> &str {
        &self.request.info.subresource
    }

    /// Returns whether the response may hold only the [`network_view`] of pods.
    pub(crate) fn is_network_view(&self) -> bool {
        network_view::is_requested(&self.request.info)
    }

    /// Describes a write to the later stages.
    pub(crate) fn write<'a>(
        &'a self,
        operation: Operation,
        name: &'a str,
        old: Option<&'a Tree>,
    ) -> Write<'a> {
        Write {
            request: &self.request,
            operation,
            kind: &self.kind,
            subresource: self.subresource(),
            namespace: self.namespace(),
            name,
            old,
        }
    }

    pub(crate) fn not_found(&self, name: &str) -> Status {
        Status::not_found(&self.kind.group, &self.kind.plural, name)
    }

    pub(crate) fn conflict(&self, name: &str, why: impl std::fmt::Display) -> Status {
        Status::conflict(&self.kind.group, &self.kind.plural, name, why)
    }

    /// Converts a stored object to the requested version.
    pub(crate) async fn tree(&self, object: &Object) -> Result<Tree> {
        let mut tree = object.tree();
        if self.is_network_view() {
            network_view::reduce(&mut tree);
        }
        if self.skips_conversion() {
            return Ok(tree);
        }
        if !Arc::ptr_eq(&self.kind, &self.stored) {
            hooks::convert(&self.server, &self.stored, &self.kind, &mut tree).await?;
        }
        if self.is_older(object) {
            self.renew(&mut tree);
        }
        Ok(tree)
    }

    /// Returns whether an object was stored before its kind's definition last changed: then
    /// defaults may be missing.
    pub(crate) fn is_older(&self, object: &Object) -> bool {
        object.revision() < self.defined
    }

    /// Brings an object of an older definition up to date.
    pub(crate) fn renew(&self, tree: &mut Tree) {
        // A stored object was once accepted, and stays readable if it no longer matches its
        // definition.
        let _ = hooks::normalise(&self.server, &self.kind, tree);
        hooks::set_defaults(&self.server, &self.kind, tree);
        tree.set(tree.root(), "apiVersion", &self.kind.api_version());
    }

    /// Handles a request to an object or a collection.
    pub(crate) async fn run(self: &Arc<Self>, method: &Method, body: Bytes) -> Result<ApiResponse> {
        if let Some(answer) = self.write_without_webhook(&body).await? {
            return Ok(answer);
        }
        let body = match self.special(method, body).await? {
            Ok(answer) => return Ok(answer),
            Err(body) => body,
        };
        match self.request.info.verb.as_str() {
            "get" => self.get().await,
            "list" => self.list().await,
            "watch" => self.watch().await,
            "create" => self.create(body).await,
            "update" => self.put(body).await,
            "patch" => self.patch(body).await,
            "delete" => self.delete(body).await,
            "deletecollection" => self.delete_collection(body).await,
            _ => Err(Status::method_not_allowed()),
        }
    }
}
