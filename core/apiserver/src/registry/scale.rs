//! The `scale` subresource, which has the same form for every scalable kind.
//!
//! Source: `ScaleREST` in `pkg/registry/apps/deployment/storage/storage.go`.

use crate::{
    extend::{Projection, Resource, Subresource},
    request::Selector,
    validation::{Errors, Field, metadata, name},
};
use luthier_object::{
    kinds::{Kind, ScalePaths, subresource_kind},
    status::{FieldError, Result, Status},
    tree::Tree,
};
use std::sync::Arc;

/// The replicas in the Scale that a patch starts from, if the custom resource has none.
const ABSENT_REPLICAS: i64 = i32::MIN as i64;

/// Keeps a patch that does not set the replicas from scaling a custom resource to 0.
pub(super) fn mark_absent_replicas(call: &super::Call, object: &Tree, view: &mut Tree) {
    let paths = call
        .kind
        .definition
        .as_ref()
        .and_then(|own| own.scale.as_ref());
    if let Some(paths) = paths.filter(|_| call.subresource() == "scale")
        && paths
            .spec
            .iter()
            .try_fold(object.root(), |at, name| object.get(at, name))
            .is_none()
    {
        let spec = view.object_at(view.root(), "spec");
        view.set(spec, "replicas", ABSENT_REPLICAS);
    }
}

/// Rejects a Scale with negative replicas. Mutating admission comes first, and may correct them. A
/// custom kind's own validation checks its replicas.
pub(super) fn check_replicas(call: &super::Call, object: &Tree) -> Result<()> {
    if call.subresource() == "scale"
        && !call.kind.custom
        && let Some(at) = object.path(&["spec", "replicas"])
        && let Some(replicas) = object.i64(at).filter(|replicas| *replicas < 0)
    {
        let why = "must be greater than or equal to 0";
        let errors = vec![FieldError::invalid("spec.replicas", replicas, why)];
        return Err(Status::invalid("autoscaling", "Scale", call.name(), errors));
    }
    Ok(())
}

/// Rejects the Scale of a built-in kind if its metadata is invalid, although none of it is stored.
/// Source: `ValidateScale` in `pkg/apis/autoscaling/validation/validation.go`.
pub(super) fn check_metadata(call: &super::Call, scale: &Tree) -> Result<()> {
    if call.subresource() != "scale" || call.kind.custom {
        return Ok(());
    }
    let mut errors = Errors::default();
    let given = Field::root(scale).peek("metadata");
    metadata::object(
        &given,
        call.kind.namespaced,
        name::path_segment,
        &mut errors,
    );
    if errors.0.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(
        "autoscaling",
        "Scale",
        call.name(),
        errors.0,
    ))
}

/// The mapping between an object and its Scale.
pub(crate) struct Scale {
    parent: Arc<Kind>,
    paths: ScalePaths,
}

impl Scale {
    /// Serves `scale` if the resource's kind lists it. A custom kind's definition has the paths.
    pub(crate) fn add_to(resource: Resource) -> Resource {
        let parent = resource.kind.clone();
        let Some(kind) = subresource_kind(&parent, "scale") else {
            return resource;
        };
        let paths = parent.definition.as_ref().and_then(|own| own.scale.clone());
        let paths = paths.unwrap_or_else(|| ScalePaths {
            spec: vec!["spec".into(), "replicas".into()],
            status: vec!["status".into(), "replicas".into()],
            selector: vec!["spec".into(), "selector".into()],
        });
        let scale = Subresource::Projection(Arc::new(kind), Arc::new(Self { parent, paths }));
        resource.with_subresource("scale", scale)
    }
}

impl Projection for Scale {
    fn project(&self, object: &Tree, for_update: bool) -> Result<Tree> {
        let find = |path: &[String]| {
            path.iter()
                .try_fold(object.root(), |at, name| object.get(at, name))
        };
        let number = |path| find(path).and_then(|at| object.i64(at));
        let replicas = number(&self.paths.spec);
        if !for_update && self.parent.custom && replicas.is_none() {
            let path = self.paths.spec.join(".");
            return Err(Status::internal(format!(
                "the spec replicas field \".{path}\" does not exist"
            )));
        }
        let mut scale = Tree::object();
        let root = scale.root();
        scale.set(root, "kind", "Scale");
        scale.set(root, "apiVersion", "autoscaling/v1");
        scale.object_at(root, "metadata");
        let spec = scale.object_at(root, "spec");
        if let Some(replicas) = replicas.filter(|replicas| *replicas != 0) {
            scale.set(spec, "replicas", replicas);
        }
        let status = scale.object_at(root, "status");
        scale.set(status, "replicas", number(&self.paths.status).unwrap_or(0));
        if let Some(selector) = find(&self.paths.selector).filter(|at| *at != object.root()) {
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

    fn merge(&self, view: &Tree, object: &mut Tree, is_partial: bool) -> Result<()> {
        let replicas = match view.path(&["spec", "replicas"]) {
            None if is_partial => return Ok(()),
            given => given.and_then(|at| view.i64(at)).unwrap_or(0),
        };
        if replicas == ABSENT_REPLICAS && self.parent.custom {
            let path = self.paths.spec.join(".");
            return Err(Status::bad_request(format!(
                "the spec replicas field \".{path}\" cannot be empty"
            )));
        }
        if let Some((last, parents)) = self.paths.spec.split_last() {
            let at = parents
                .iter()
                .fold(object.root(), |at, name| object.object_at(at, name));
            object.set(at, last, replicas);
        }
        Ok(())
    }
}
