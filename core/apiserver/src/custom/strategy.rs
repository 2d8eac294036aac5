//! The strategy of custom resources.
//!
//! Sources: `k8s.io/apiextensions-apiserver/pkg/registry/customresource/strategy.go` and
//! `k8s.io/apiextensions-apiserver/pkg/registry/customresource/validator.go`.

use super::{
    GROUP, PLURAL, Version,
    check::{self, Path, Place},
    json::Json,
    printer_of, scale,
};
use crate::{
    extend::{Context, FieldMask, Resource, Strategy, Subresource},
    key_order::sort_content,
    offload,
    registry::Scale,
    request::Write,
    storage::Claims,
    validation::{metadata, name},
};
use luthier_cel::{Budget, REQUEST_COST_BUDGET};
use luthier_object::{
    kinds::Kind,
    status::{BadValue, FieldError, FieldErrorKind, Result, Status, go_quote},
    tree::Tree,
};
use std::{collections::BTreeSet, sync::Arc};

/// A write of the status changes no metadata but `managedFields`.
const STATUS: FieldMask = FieldMask::STATUS.with_fixed_metadata(&[
    "annotations",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "labels",
    "ownerReferences",
]);

/// Returns the resource of a custom kind, as its own storage version.
pub(super) fn resource(kind: Arc<Kind>, has_stored_definition: bool) -> Resource {
    let strategy = CustomStrategy {
        definition: has_stored_definition.then(|| kind.qualified()),
    };
    let mut resource = Resource::stored(kind.clone(), strategy.clone());
    resource.printer = printer_of(&kind).unwrap_or_default();
    if kind.subresource("status").is_some() {
        resource =
            resource.with_subresource("status", Subresource::Part(STATUS, Arc::new(strategy)));
    }
    Scale::add_to(resource)
}

#[derive(Clone)]
struct CustomStrategy {
    /// The name of the definition; `None` for an embedder's kind.
    definition: Option<String>,
}

impl Strategy for CustomStrategy {
    fn prepare(
        &self,
        cx: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        _: &mut Claims,
    ) -> Result<()> {
        complete_type(write, new)?;
        sort_content(new);
        if let (Some(name), None) = (&self.definition, write.old)
            && cx
                .view()
                .get(GROUP, PLURAL, "", name)
                .is_none_or(|found| found.is_terminating())
        {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(
                &write.kind.group,
                &write.kind.plural,
                write.name,
                why,
            ));
        }
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let Some(version) = Version::of(write.kind) else {
            return vec![FieldError::forbidden(
                "kind",
                "the kind has lost the schema of its definition",
            )];
        };
        if !version.is_compiled() && offload::is_deferred(u64::MAX) {
            return vec![FieldError::forbidden(
                "kind",
                "its schema is not compiled yet",
            )];
        }
        let mut warn = |warning| write.request.warn(warning);
        version.validate(
            write.kind,
            write.subresource == "status",
            new,
            write.old,
            &mut warn,
        )
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        let unqualified = |object: &Tree| {
            let mut names = Json::root(object).texts("metadata.finalizers");
            names.retain(|name| {
                !name.contains('/')
                    && !matches!(&**name, "kubernetes" | "orphan" | "foregroundDeletion")
            });
            BTreeSet::from_iter(names)
        };
        let warning = |name: &String| {
            let path = if name.contains('.') {
                " including a path (/)"
            } else {
                ""
            };
            format!(
                "metadata.finalizers: {}: prefer a domain-qualified finalizer name{path} to avoid \
                 accidental conflicts with other finalizer writers",
                go_quote(name)
            )
        };
        let before = write.old.map(unqualified).unwrap_or_default();
        unqualified(new).difference(&before).map(warning).collect()
    }
}

impl Version {
    /// Validates an object, or only its status. `warn` receives the failures of rules that an
    /// unchanged value is excused from.
    pub(crate) fn validate(
        &self,
        kind: &Kind,
        is_status: bool,
        new: &Tree,
        old: Option<&Tree>,
        warn: &mut dyn FnMut(String),
    ) -> Vec<FieldError> {
        let root = Place::root(self.check(), new, old);
        let path = Path::Root("");
        let mut errors = if is_status {
            root.field("status")
                .map(|status| check::values(status, "status"))
                .unwrap_or_default()
        } else {
            check::values(root, "")
        };
        if let Some(paths) = kind.definition.as_ref().and_then(|own| own.scale.as_ref()) {
            errors.extend(scale::check(paths, is_status, new));
        }
        if !is_status {
            check::embedded_below(root, &path, &mut errors);
        }
        let duplicates = |object| check::duplicates(Place::root(root.check, object, None));
        let found = duplicates(new);
        // An object that had duplicates before its lists became sets or maps may keep having them.
        if !found.is_empty() && old.is_none_or(|old| duplicates(old).is_empty()) {
            errors.extend(found);
        }
        // The registry reports the errors of the metadata, but they block the rules too.
        let is_blocked = || {
            errors.iter().any(blocks_rules)
                || !is_status
                    && metadata::validate(kind, "", name::subdomain, new, old)
                        .iter()
                        .any(blocks_rules)
        };
        if root.check.has_rules && is_blocked() {
            let why = "some validation rules were not checked because the object was invalid; \
                       correct the existing errors to complete validation";
            errors.push(FieldError::invalid(
                check::NO_FIELD,
                BadValue::plain("null"),
                why,
            ));
        } else {
            errors.extend(check::rules(
                root,
                &path,
                &mut Budget::new(REQUEST_COST_BUDGET),
                Some(warn),
            ));
        }
        errors
    }
}

/// Keeps an object from being stored without its type, which clients need to decode a watch event.
/// One that an earlier release stored without it is repaired.
fn complete_type(write: &Write<'_>, new: &mut Tree) -> Result<()> {
    let lacks = |object: &Tree, field: &str| object.text(object.root(), &[field]).is_empty();
    if lacks(new, "kind") {
        if write.old.is_some_and(|old| !lacks(old, "kind")) {
            let why = format!("the result must have the kind {}", write.kind.kind);
            return Err(Status::invalid(
                "",
                "",
                "",
                vec![FieldError::invalid("patch", "", why)],
            ));
        }
        new.set(new.root(), "kind", &*write.kind.kind);
    }
    if lacks(new, "apiVersion") {
        if write.old.is_none_or(|old| !lacks(old, "apiVersion")) {
            let version = write.kind.api_version();
            return Err(Status::bad_request(format!(
                "apiVersion is missing, and must be {version}"
            )));
        }
        new.set(new.root(), "apiVersion", &write.kind.api_version());
    }
    Ok(())
}

/// Returns whether an error breaks the types or sizes from which the rules' cost was estimated.
fn blocks_rules(error: &FieldError) -> bool {
    use FieldErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(
        error.kind(),
        NotSupported | Required | TooLong | TooMany | TypeInvalid
    )
}
