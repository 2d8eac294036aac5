//! Dispatches and handles requests to subresources.

pub(super) mod table;

use super::{
    Call,
    commit::{Claims, Committed},
    create::{metadata, text},
    options,
};
use crate::{
    hooks::{self, Operation},
    http::{ApiResponse, Format},
    kinds::Kind,
    request::Request,
    server::key_of,
    status::{FieldError, Result, Status},
    tree::{Tree, Value},
};
use bytes::Bytes;
use http::Method;
use std::sync::Arc;
use table::Handler;

impl Call {
    /// Handles subresources that are more than a part of the object, and kinds that are not stored.
    /// Returns the body for all other requests.
    pub(super) async fn special(
        self: &Arc<Self>,
        method: &Method,
        body: Bytes,
    ) -> Result<std::result::Result<ApiResponse, Bytes>> {
        let sub = self.subresource();
        let answer = match table::handler(&self.kind, sub) {
            Some(Handler::Update(..)) => return Ok(Err(body)),
            Some(Handler::Scale) => self.scale(method, body).await?,
            Some(Handler::Binding) => self.bind(body).await?,
            Some(Handler::Eviction) => self.evict(body).await?,
            Some(Handler::Token) => self.token(body).await?,
            Some(Handler::Forward) => self.forward(method, body).await?,
            Some(Handler::Proxy) => self.proxy(method, body).await?,
            None if !sub.is_empty() => return Err(Status::no_such_resource()),
            None => match self.resource.as_str() {
                "/bindings" => self.bind(body).await?,
                "/componentstatuses" => self.component_status().await?,
                "metrics.k8s.io/nodes" | "metrics.k8s.io/pods" => match &self.server.scraper {
                    Some(scraper) => Box::pin(self.resource_metrics(scraper)).await?,
                    None => return Ok(Err(body)),
                },
                _ if self.kind.storage_hash.is_empty() && !self.kind.custom => {
                    self.review(body).await?
                }
                _ => return Ok(Err(body)),
            },
        };
        Ok(Ok(answer))
    }

    /// Returns the request and response kind of a subresource.
    pub(super) fn kind_of(&self, sub: &str) -> Result<Kind> {
        let missing = || Status::internal(format!("no type for {sub}"));
        let sub = self.kind.subresource(sub).ok_or_else(missing)?;
        let any = crate::kinds::BUILTIN.iter().next().ok_or_else(missing)?;
        let package = match &*sub.group {
            "" => "core",
            group => group.split('.').next().unwrap_or(group),
        };
        let name = format!("io.k8s.api.{package}.{}.{}", sub.version, sub.kind);
        let root = any.schema.named(&name).ok_or_else(missing)?;
        Ok(Kind {
            group: sub.group.clone(),
            version: sub.version.clone(),
            kind: sub.kind.clone(),
            custom: false,
            definition: None,
            columns: Vec::new(),
            schema: any.schema.clone(),
            root,
            ..(*self.kind).clone()
        })
    }

    /// Returns a request by the same client for another object.
    pub(super) fn about(
        &self,
        (group, version, plural): (&str, &str, &str),
        subresource: &str,
        name: &str,
    ) -> Result<Self> {
        let kinds = self.server.kinds();
        let kind = kinds.resource(group, version, plural);
        let kind = kind.ok_or_else(Status::no_such_resource)?;
        let mut info = self.request.info.clone();
        (info.group, info.version) = (group.into(), version.into());
        (info.resource, info.subresource) = (plural.into(), subresource.into());
        info.name = name.into();
        let request = Request::new(
            self.request.identity.clone(),
            info,
            self.request.query.clone(),
            self.request.headers.clone(),
        );
        let format = Format::default();
        Ok(Self::new(
            self.server.clone(),
            request,
            kind.clone(),
            format,
        ))
    }

    /// Changes the object in the request's path as the server itself, without admission, validation
    /// or field ownership.
    pub(super) async fn modify(
        &self,
        change: &(dyn Fn(&mut Tree) -> Result<()> + Send + Sync),
    ) -> Result<Tree> {
        let (namespace, name) = (self.namespace(), self.name());
        let key = key_of(namespace, name);
        let mut found = self.server.read(&self.stored, namespace, name).await?;
        let mut attempts = crate::limits::Attempts::default();
        loop {
            attempts.count()?;
            let object = found.as_ref().ok_or_else(|| self.not_found(name))?;
            let mut tree = self.tree(object).await?;
            change(&mut tree)?;
            hooks::normalise(&self.server, &self.kind, &mut tree)?;
            let text = self.encode(&tree).await?;
            if self.request.dry_run() || text == *object.stored() {
                return Ok(tree);
            }
            let none = Claims::default();
            match self
                .commit(&key, object.revision(), Some(text), &none)
                .await?
            {
                Committed::Done(revision) => {
                    let at = metadata(&mut tree);
                    tree.set(at, "resourceVersion", &revision.to_string());
                    return Ok(tree);
                }
                Committed::Otherwise(now) => found = now,
                Committed::Taken => {}
            }
        }
    }

    /// Handles the review kinds, whose result is returned in their own status.
    async fn review(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "CreateOptions")?;
        let mut question = hooks::decode(&self.server, &self.request, &self.kind, body)?;
        hooks::set_defaults(&self.server, &self.kind, &mut question);
        let answer = hooks::review(&self.server, &self.request, &self.kind, &question)?;
        self.answer(201, answer)
    }

    async fn token(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "CreateOptions")?;
        let kind = self.kind_of("token")?;
        let mut wanted = hooks::decode(&self.server, &self.request, &kind, body)?;
        hooks::set_defaults(&self.server, &kind, &mut wanted);
        let write = self.write(Operation::Create, self.name(), None);
        hooks::mutate(&self.server, &write, &mut wanted).await?;
        hooks::admit(&self.server, &write, Some(&wanted)).await?;
        let token = hooks::request_token(&self.server, &self.request, &wanted).await?;
        self.answer(201, token)
    }

    /// Binds a pod to a node.
    async fn bind(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "CreateOptions")?;
        let kinds = self.server.kinds();
        let kind = kinds.resource("", "v1", "bindings");
        let kind = kind.ok_or_else(Status::no_such_resource)?;
        let mut binding = hooks::decode(&self.server, &self.request, kind, body)?;
        self.match_namespace(&mut binding)?;
        let of = |path: &[&str]| {
            let value = binding.path(path).and_then(|at| binding.str(at));
            value.unwrap_or_default().into_owned()
        };
        let (name, node) = (of(&["metadata", "name"]), of(&["target", "name"]));
        let (target, uid) = (of(&["target", "kind"]), of(&["metadata", "uid"]));
        let version = of(&["metadata", "resourceVersion"]);
        if !self.name().is_empty() && name != self.name() {
            return Err(Status::bad_request(
                "name in URL does not match name in Binding object",
            ));
        }
        let mut errors = Vec::new();
        if !matches!(&*target, "" | "Node") {
            errors.push(FieldError::not_supported(
                "target.kind",
                &*target,
                &["Node", "<empty>"],
            ));
        }
        if node.is_empty() {
            errors.push(FieldError::required("target.name", ""));
        }
        if !errors.is_empty() {
            return Err(Status::invalid("", "Binding", &name, errors));
        }
        let pod = self.about(("", "v1", "pods"), "binding", &name)?;
        let write = pod.write(Operation::Create, &name, None);
        hooks::mutate(&self.server, &write, &mut binding).await?;
        hooks::admit(&self.server, &write, Some(&binding)).await?;
        // An admission hook may have chosen another node.
        let node = binding.text(binding.root(), &["target", "name"]);
        let now = self.server.time();
        let refuse = |why: String| Err(Status::conflict("", "pods/binding", &name, why));
        let notes =
            ["annotations", "labels"].map(|field| (field, binding.path(&["metadata", field])));
        pod.modify(&|tree| {
            let at = metadata(tree);
            if !uid.is_empty() && text(tree, at, "uid") != uid {
                let is = text(tree, at, "uid");
                return refuse(format!(
                    "Precondition failed: UID in precondition: {uid}, UID in object meta: {is}"
                ));
            }
            let is = text(tree, at, "resourceVersion");
            if !version.is_empty() && is != version {
                return refuse(format!(
                    "Precondition failed: ResourceVersion in precondition: {version}, \
                     ResourceVersion in object meta: {is}"
                ));
            }
            if tree.get(at, "deletionTimestamp").is_some() {
                return refuse(format!(
                    "pod {name} is being deleted, cannot be assigned to a host"
                ));
            }
            let spec = tree.object_at(tree.root(), "spec");
            let bound = text(tree, spec, "nodeName");
            if !bound.is_empty() {
                return refuse(format!(
                    "pod {name} is already assigned to node \"{bound}\""
                ));
            }
            if tree
                .get(spec, "schedulingGates")
                .is_some_and(|at| !tree.is_empty(at))
            {
                return refuse(format!("pod {name} has non-empty .spec.schedulingGates"));
            }
            tree.set(spec, "nodeName", &*node);
            if let Some(status) = tree.path(&["status"]) {
                tree.remove(status, "nominatedNodeName");
            }
            for (field, notes) in &notes {
                let Some(notes) = notes else { continue };
                let own = tree.object_at(at, field);
                for (key, value) in binding.fields(*notes) {
                    tree.graft(own, key, &binding, value);
                }
            }
            set_condition(
                tree,
                "PodScheduled",
                &[("status", "True"), ("lastTransitionTime", &now)],
            );
            Ok(())
        })
        .await?;
        self.created()
    }
}

/// Sets a condition in the object's status, in place of the one of its type.
pub(super) fn set_condition(tree: &mut Tree, kind: &str, values: &[(&str, &str)]) {
    let status = tree.object_at(tree.root(), "status");
    let all = tree.array_at(status, "conditions");
    let mut same = tree.items(all);
    let found = same.find(|c| tree.field_str(*c, "type").as_deref() == Some(kind));
    drop(same);
    let condition = found.unwrap_or_else(|| tree.push(all, Value::Object));
    for old in ["reason", "message"] {
        tree.remove(condition, old); // they were about the old status
    }
    tree.set(condition, "type", kind);
    for (name, value) in values {
        tree.set(condition, name, *value);
    }
}
