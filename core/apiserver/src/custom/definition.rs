//! The strategy of CustomResourceDefinitions.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/registry/customresourcedefinition/strategy.go`.

mod defaults;
mod junctors;
mod keywords;
mod rules;
mod schema;
mod spec;
mod structural;
mod version;

use super::{
    approval::check_approval, conditions::is_established, controller, json::Json,
    reserved::Reserved, version::versions, warnings::definition_warnings,
};
use crate::{
    extend::{Context, Deletion, FieldMask, Resource, Strategy, Subresource},
    request::{DeleteOptions, Write},
    storage::Claims,
    validation::{Errors, Field},
};
use luthier_object::{
    kinds::Kind,
    limits::out_of_range,
    status::{FieldError, Result, Status},
    tree::Tree,
};
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn resource(kind: Arc<Kind>, reserved: Arc<Reserved>) -> Resource {
    let status = Subresource::Part(FieldMask::STATUS, Arc::new(StatusStrategy));
    let mut resource = Resource::stored(kind, DefinitionStrategy(reserved));
    resource.propagation = None;
    resource.with_subresource("status", status)
}

/// Validates the spec of a definition that is not stored.
pub(super) fn validate_spec(definition: &Tree) -> Vec<FieldError> {
    let mut errors = Errors::default();
    spec::validate(&Field::root(definition).get("spec"), None, &mut errors);
    errors.0
}

struct DefinitionStrategy(Arc<Reserved>);

impl Strategy for DefinitionStrategy {
    fn set_defaults(&self, _: &Kind, object: &mut Tree) {
        if let Some(conversion) = object.path(&["spec", "conversion"])
            && let Some(webhook) = object.get(conversion, "webhook")
            && object.fields(webhook).all(|(_, at)| object.is_null(at))
        {
            object.remove(conversion, "webhook");
        }
    }

    fn prepare(&self, _: &Context, _: &Write<'_>, new: &mut Tree, _: &mut Claims) -> Result<()> {
        // Generators write bounds as `0.0`, and Kubernetes stores `0`.
        new.normalise_numbers()
            .map_err(|number| Status::bad_request(out_of_range(&number)))?;
        let storage = versions(new).find(|version| version.flag("storage"));
        let storage = storage.map(|version| version.text("name").into_owned());
        if let Some(name) = storage.filter(|name| {
            !Json::root(new)
                .texts("status.storedVersions")
                .contains(name)
        }) {
            let status = new.object_at(new.root(), "status");
            let stored = new.array_at(status, "storedVersions");
            new.push(stored, &name);
        }
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let root = Field::root(new);
        let mut errors = Errors::default();
        let (spec, status) = (root.get("spec"), root.get("status"));
        if write.old.is_none() {
            name(&root, &mut errors);
        }
        // A definition that was stored under laxer rules can still get labels and lose finalizers.
        if write
            .old
            .is_none_or(|old| !Json::root(old).is_same("spec", Json::root(new), "spec"))
        {
            spec::validate(&spec, write.old, &mut errors);
        }
        if let Some(old) = write.old {
            immutable(&spec, old, &mut errors);
        }
        stored_versions(&status.get("storedVersions"), new, &mut errors);
        errors.0.extend(check_approval(new, write.old));
        errors.0
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        definition_warnings(new, write.old, self.0.kinds())
    }

    fn deletion(&self, _: &Tree, _: &DeleteOptions) -> Deletion {
        Deletion::Marked(controller::mark)
    }
}

struct StatusStrategy;

impl Strategy for StatusStrategy {
    fn validate(&self, _: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let mut errors = Errors::default();
        spec::names(
            &Field::root(new).get("status").get("acceptedNames"),
            &mut errors,
        );
        errors.0
    }
}

fn name(root: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (root.get("metadata"), root.get("spec"));
    let wanted = format!(
        "{}.{}",
        spec.get("names").get("plural").text(),
        spec.get("group").text()
    );
    for name in [metadata.get("generateName"), metadata.get("name")] {
        if !name.is_empty() && name.text() != wanted {
            errors.invalid(&name, "must be spec.names.plural+\".\"+spec.group");
        }
    }
}

fn immutable(spec: &Field<'_>, old: &Tree, errors: &mut Errors) {
    let root = Field::root(old);
    let before = root.get("spec");
    if is_established(old) {
        errors.unchanged(&spec.get("scope"), &before.get("scope"));
        errors.unchanged(
            &spec.get("names").get("kind"),
            &before.get("names").get("kind"),
        );
    }
    errors.unchanged(&spec.get("group"), &before.get("group"));
    errors.unchanged(
        &spec.get("names").get("plural"),
        &before.get("names").get("plural"),
    );
}

fn stored_versions(stored: &Field<'_>, definition: &Tree, errors: &mut Errors) {
    if stored.is_empty() {
        return errors.invalid_as(
            stored,
            stored.shown_or_null(),
            "must have at least one stored version",
        );
    }
    let mut names = BTreeSet::from_iter(stored.texts());
    for version in versions(definition) {
        let name = version.text("name");
        if !names.remove(&*name) && version.flag("storage") {
            errors.invalid(stored, format!("must have the storage version {name}"));
        }
    }
    for item in stored.items() {
        let name = item.text();
        if names.contains(&name) {
            let why = format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.invalid(&item, why);
        }
    }
}

/// Returns the node of a field that is present.
fn json<'a>(field: &Field<'a>) -> Option<Json<'a>> {
    let (tree, at) = field.position();
    Some(Json { tree, at: at? })
}
