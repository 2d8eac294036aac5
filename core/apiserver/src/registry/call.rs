//! A request for a resource, and its dispatch by verb and subresource.

use super::Reply;
use crate::{
    extend::{Backend, Context, Input, Resource, Review, Strategy, Subresource},
    offload,
    request::{Identity, Info, Operation, Query, Request, Write},
    storage::{Object, key_of},
};
use futures::{
    FutureExt,
    future::{self, BoxFuture},
};
use http::{HeaderMap, HeaderValue, header};
use luthier_object::{
    kinds::Kind,
    status::{Result, Status},
    tree::Tree,
};
use std::{fmt::Display, slice, sync::Arc};

/// An authorized request, with the resource that its path names.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) cx: Arc<Context>,
    pub(crate) request: Request,
    pub(crate) resource: Arc<Resource>,
    /// The requested kind and version.
    pub(crate) kind: Arc<Kind>,
}

/// A group, a version and a plural.
type Target<'a> = (&'a str, &'a str, &'a str);

impl Call {
    pub(crate) fn new(cx: Arc<Context>, request: Request, resource: Arc<Resource>) -> Self {
        Self {
            cx,
            request,
            kind: resource.kind.clone(),
            resource,
        }
    }

    /// Returns a request by the server itself. Fails with 404 if the resource is not served.
    pub(crate) fn internal(
        cx: &Arc<Context>,
        verb: &str,
        target: Target<'_>,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Self> {
        let info = Info {
            verb: verb.into(),
            is_resource: true,
            namespace: namespace.into(),
            ..Info::default()
        };
        let identity = Identity::new("system:apiserver").group("system:masters");
        let agent = HeaderValue::from_static("kube-apiserver");
        let headers = HeaderMap::from_iter([(header::USER_AGENT, agent)]);
        let request = Request::new(identity, info, Query::default(), headers);
        Self::about(cx, &request, target, subresource, name)
    }

    /// Returns a request by the same client for another object of its namespace. It is not
    /// authorized again.
    pub(crate) fn about(
        cx: &Arc<Context>,
        request: &Request,
        (group, version, plural): Target<'_>,
        subresource: &str,
        name: &str,
    ) -> Result<Self> {
        let resource = cx.catalog.get(group, version, plural);
        let resource = resource.ok_or_else(Status::no_such_resource)?;
        let request = request.retarget(Info {
            group: group.into(),
            version: version.into(),
            resource: plural.into(),
            subresource: subresource.into(),
            name: name.into(),
            ..request.info.clone()
        });
        Ok(Self::new(cx.clone(), request, resource))
    }

    /// Handles the request. Each verb has its own box, so that a read does not pay for the state
    /// of a write.
    pub(crate) fn run(&self, input: Input) -> BoxFuture<'_, Result<Reply>> {
        let subresource = self.resource.subresource(self.subresource());
        match (subresource, &self.resource.backend) {
            (None, _) if !self.subresource().is_empty() => {
                future::err(Status::no_such_resource()).boxed()
            }
            (Some(Subresource::Action(kind, handler)), _) => {
                self.act(kind, &**handler, input).boxed()
            }
            (Some(Subresource::Connect { verb, to }), _) => {
                self.connect(*verb, &**to, input).boxed()
            }
            (Some(Subresource::Stream(handler)), _) => self.delegate(&**handler, input).boxed(),
            (_, Backend::Computed(handler)) => match &*self.request.info.verb {
                "create" => self.act(&self.kind, &**handler, input).boxed(),
                "get" | "list" => self.delegate(&**handler, input).boxed(),
                _ => future::err(Status::method_not_allowed()).boxed(),
            },
            (Some(Subresource::Projection(kind, projection)), _) => {
                self.project(kind, &**projection, input.body).boxed()
            }
            (None | Some(Subresource::Part(..)), _) => match &*self.request.info.verb {
                "get" => self.get().boxed(),
                "list" => self.list().boxed(),
                "watch" => self.watch().boxed(),
                "create" => self.create(input.body).boxed(),
                "update" => self.put(input.body).boxed(),
                "patch" => self.patch(input.body).boxed(),
                "delete" => self.delete(input.body).boxed(),
                "deletecollection" => self.delete_collection(input.body).boxed(),
                _ => future::err(Status::method_not_allowed()).boxed(),
            },
        }
    }

    /// Returns the request's namespace, which is empty for a cluster-scoped kind.
    pub(crate) fn namespace(&self) -> &str {
        if self.kind.namespaced {
            &self.request.info.namespace
        } else {
            ""
        }
    }

    /// Returns the name in the path.
    pub(crate) fn name(&self) -> &str {
        &self.request.info.name
    }

    pub(crate) fn subresource(&self) -> &str {
        &self.request.info.subresource
    }

    /// Returns whether the response may hold only a part of each object.
    pub(crate) fn is_redacted(&self) -> bool {
        self.resource.redaction_for(&self.request.info).is_some()
    }

    /// Describes a write to admission and to the strategy.
    pub(crate) fn review<'a>(
        &'a self,
        operation: Operation,
        name: &'a str,
        old: Option<&'a Tree>,
    ) -> Review<'a> {
        let mut review = Review::from(Write {
            request: &self.request,
            operation,
            kind: &self.kind,
            subresource: self.subresource(),
            namespace: self.namespace(),
            name,
            old,
        });
        if let Some(Subresource::Projection(kind, to)) =
            self.resource.subresource(self.subresource())
        {
            review.projection = Some((kind, &**to));
        }
        review
    }

    /// Returns the strategy of the object itself.
    pub(super) fn strategy(&self) -> Result<&dyn Strategy> {
        self.resource.strategy("")
    }

    pub(crate) fn not_found(&self, name: &str) -> Status {
        Status::not_found(&self.kind.group, &self.kind.plural, name)
    }

    pub(crate) fn conflict(&self, name: &str, why: impl Display) -> Status {
        Status::conflict(&self.kind.group, &self.kind.plural, name, why)
    }

    /// Reads the newest version of an object in the request's namespace.
    pub(crate) async fn newest(&self, name: &str) -> Result<Option<Arc<Object>>> {
        let key = key_of(self.namespace(), name);
        self.cx.storage.read(&self.resource.collection, &key).await
    }

    /// Returns an object from the cache. It may be stale: an outcome needs a transaction on its
    /// revision, or a comparison with [`newest`](Self::newest).
    pub(super) fn cached(&self, name: &str) -> Option<Arc<Object>> {
        let view = self.cx.view();
        let all = view.collection(&self.resource.collection);
        all.get(self.namespace(), name).cloned()
    }

    /// Reads the object in the request's path, in the requested version. Fails with 404 if it is
    /// missing.
    pub(crate) async fn target(&self) -> Result<Tree> {
        let found = self.newest(self.name()).await?;
        let found = found.ok_or_else(|| self.not_found(self.name()))?;
        self.tree(&found).await
    }

    /// Returns whether the stored text of an object is in the requested version and schema.
    pub(crate) fn is_current(&self, object: &Object) -> bool {
        self.resource.is_storage_version() && self.is_migrated(object)
    }

    /// Returns whether an object is stored in the present storage version and schema.
    pub(super) fn is_migrated(&self, object: &Object) -> bool {
        let stored = &self.resource.stored;
        // A write that began before a change of the storage version can end after it.
        object.revision() >= self.resource.current_since
            && (!stored.custom || object.version() == stored.version)
    }

    /// Returns a stored object in the requested version.
    pub(crate) async fn tree(&self, object: &Object) -> Result<Tree> {
        offload::stage_of(object.stored().len()).await;
        let mut tree = self.parse(object);
        if !self.is_current(object) {
            self.resource
                .convert_stored(&self.cx, slice::from_mut(&mut tree))
                .await?;
        }
        Ok(tree)
    }

    /// Returns stored objects in the requested version, with at most one call of the converter.
    pub(crate) async fn trees(&self, objects: &[Arc<Object>]) -> Result<Vec<Tree>> {
        let mut trees = Vec::from_iter(objects.iter().map(|object| self.parse(object)));
        if !objects.iter().all(|object| self.is_current(object)) {
            self.resource.convert_stored(&self.cx, &mut trees).await?;
        }
        Ok(trees)
    }

    fn parse(&self, object: &Object) -> Tree {
        let mut tree = object.tree();
        if let Some(redaction) = self.resource.redaction_for(&self.request.info) {
            (redaction.reduce)(&mut tree);
        }
        tree
    }
}
