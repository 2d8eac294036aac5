//! The `scale` subresource, which has the same form forevery scalable kind.

use super::{
    Call, Selector,
    create::{metadata, text},
    options,
    update::Change,
};
use crate::{
    hooks,
    http::ApiResponse,
    kinds::Kind,
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree, Value},
};
use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, header};

/// The paths of the fields that a kind's scale subresource exposes.
struct Paths {
    spec: Vec<String>,
    status: Vec<String>,
    selector: Vec<String>,
}

struct Scaled {
    kind: Kind,
    body: Bytes,
    whole: bool,
}

impl Call {
    pub(super) async fn scale(&self, method: &Method, body: Bytes) -> Result<ApiResponse> {
        let kind = self.kind_of("scale")?;
        let changed = match *method {
            Method::GET => {
                let found = self
                    .server
                    .read(&self.stored, self.namespace(), self.name())
                    .await?;
                let found = found.ok_or_else(|| self.not_found(self.name()))?;
                self.tree(&found).await?
            }
            _ => {
                let whole = *method == Method::PUT;
                let options = if whole {
                    "UpdateOptions"
                } else {
                    "PatchOptions"
                };
                options::check_write(&self.request.query, options)?;
                let change = Scaled { kind, body, whole };
                self.update(&change).await?.object
            }
        };
        self.answer(200, self.scale_of(&changed, true)?)
    }

    fn scale_paths(&self) -> Paths {
        let own = self.kind.definition.as_ref().and_then(|d| d.scale.as_ref());
        let path = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        match own {
            Some(own) => Paths {
                spec: own.spec.clone(),
                status: own.status.clone(),
                selector: own.selector.clone(),
            },
            None => Paths {
                spec: path(&["spec", "replicas"]),
                status: path(&["status", "replicas"]),
                selector: path(&["spec", "selector"]),
            },
        }
    }

    /// Returns the Scale of an object. `strict` rejects an object without a replica count.
    fn scale_of(&self, object: &Tree, strict: bool) -> Result<Tree> {
        let paths = self.scale_paths();
        let find = |path: &[String]| {
            let names: Vec<&str> = path.iter().map(String::as_str).collect();
            object.path(&names)
        };
        let number = |path: &[String]| find(path).and_then(|at| object.i64(at));
        let replicas = number(&paths.spec);
        if strict && self.kind.custom && replicas.is_none() {
            let path = paths.spec.join(".");
            let why = format!("the spec replicas field \".{path}\" does not exist");
            return Err(Status::internal(why));
        }
        let mut scale = Tree::object();
        let root = scale.root();
        scale.set(root, "kind", "Scale");
        scale.set(root, "apiVersion", "autoscaling/v1");
        let own = scale.object_at(root, "metadata");
        let from = object.path(&["metadata"]);
        for name in [
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "creationTimestamp",
        ] {
            if let Some(value) = from.and_then(|m| object.get(m, name)) {
                scale.graft(own, name, object, value);
            }
        }
        let spec = scale.object_at(root, "spec");
        if let Some(n) = replicas.filter(|n| *n != 0) {
            scale.set(spec, "replicas", n);
        }
        let status = scale.object_at(root, "status");
        scale.set(status, "replicas", number(&paths.status).unwrap_or(0));
        if let Some(selector) = find(&paths.selector).filter(|_| !paths.selector.is_empty()) {
            let text = match object.str(selector) {
                Some(text) => text.into_owned(),
                None => Selector::of_labels(object, selector).to_string(),
            };
            if !text.is_empty() {
                scale.set(status, "selector", &text);
            }
        }
        Ok(scale)
    }
}

#[async_trait]
impl Change for Scaled {
    async fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let old = old.ok_or_else(|| call.not_found(call.name()))?;
        let scale = call.scale_of(old, false)?;
        let media = call.request.header(header::CONTENT_TYPE).unwrap_or("");
        let mut new = if self.whole {
            hooks::decode(&call.server, &call.request, &self.kind, self.body.clone())?
        } else if media.starts_with("application/apply-patch") {
            return self.applied(call, old);
        } else {
            hooks::patch(
                &call.server,
                &call.request,
                &self.kind,
                Some(&scale),
                &self.body,
            )?
        };
        let at = metadata(&mut new);
        if text(&new, at, "name") != call.name() {
            let (given, wanted) = (text(&new, at, "name"), call.name());
            return Err(Status::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({wanted})"
            )));
        }
        call.match_namespace(&mut new)?;
        let (wanted, uid) = (
            text(&new, at, "uid"),
            old.text(old.root(), &["metadata", "uid"]),
        );
        if !wanted.is_empty() && wanted != uid {
            let why = format!(
                "Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}"
            );
            return Err(call.conflict(call.name(), why));
        }
        let replicas = new.path(&["spec", "replicas"]).and_then(|at| new.i64(at));
        let replicas = replicas.unwrap_or(0);
        if replicas < 0 {
            return Err(self.negative(call, replicas));
        }
        let mut changed = old.clone();
        let (root, paths) = (changed.root(), call.scale_paths());
        set_path(&mut changed, root, &paths.spec, replicas);
        let version = text(&new, at, "resourceVersion");
        if !version.is_empty() {
            let own = metadata(&mut changed);
            changed.set(own, "resourceVersion", &version);
        }
        Ok(changed)
    }
}

impl Scaled {
    fn negative(&self, call: &Call, replicas: i64) -> Status {
        let (group, kind, field, why) = match call.kind.custom {
            true => (
                &*call.kind.group,
                &*call.kind.kind,
                ".spec.replicas",
                "should be a non-negative integer",
            ),
            false => (
                "autoscaling",
                "Scale",
                "spec.replicas",
                "must be greater than or equal to 0",
            ),
        };
        let error = FieldError::invalid(field, replicas, why);
        Status::invalid(group, kind, call.name(), vec![error])
    }

    /// Applies a Scale as a configuration of the object that has only its replicas.
    fn applied(&self, call: &Call, old: &Tree) -> Result<Tree> {
        let given =
            Tree::parse(self.body.clone()).map_err(|e| Status::bad_request(e.to_string()))?;
        let mut patch = Tree::object();
        let root = patch.root();
        patch.set(root, "kind", &*call.kind.kind);
        patch.set(root, "apiVersion", &call.kind.api_version());
        let at = patch.object_at(root, "metadata");
        patch.set(at, "name", call.name());
        if let Some(version) = given.path(&["metadata", "resourceVersion"]) {
            patch.graft(at, "resourceVersion", &given, version);
        }
        if let Some(n) = given
            .path(&["spec", "replicas"])
            .and_then(|at| given.i64(at))
        {
            set_path(&mut patch, root, &call.scale_paths().spec, n);
        }
        let body = patch.bytes().into();
        hooks::patch(&call.server, &call.request, &call.kind, Some(old), &body)
    }
}

fn set_path(tree: &mut Tree, mut at: NodeId, path: &[String], value: i64) {
    if let Some((last, parents)) = path.split_last() {
        for name in parents {
            at = tree.object_at(at, name);
        }
        tree.set(at, last, Value::Int(value));
    }
}
