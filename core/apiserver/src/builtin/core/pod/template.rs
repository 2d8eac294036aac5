//! Pod templates, inside workloads and as the kind PodTemplate.
//!
//! Sources: `ValidatePodTemplateSpec` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/podtemplate/strategy.go`.

use super::{annotations, profile, spec};
use crate::{
    builtin::{Rules, empty::null_if_empty, gated::drop_gated},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, metadata},
};
use luthier_object::{
    kinds::Kind,
    tree::{Tree, Value},
};
use std::{collections::BTreeSet, sync::Arc};

/// The sources of a projected volume whose kinds Kubernetes does not serve by default.
const GATED_SOURCES: [&str; 2] = ["clusterTrustBundle", "podCertificate"];

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Containers", |row| {
        row.each("template.spec.containers", "name").join(",")
    })
    .about("The names of the containers."),
    Column::string("Images", |row| {
        row.each("template.spec.containers", "image").join(",")
    })
    .about("The images of the containers."),
    Column::string("Pod Labels", |row| row.labels("template.metadata.labels"))
        .about("The labels of the pods."),
];

pub(crate) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(|new, old, errors| {
        validate(
            &new.get("template"),
            old.map(|old| old.get("template")).as_ref(),
            errors,
        );
    })
    .with_prepare(|_, write, new| drop_disabled(new, write.old, &["template"]))
    .with_warnings(|new, old, found| {
        if old.is_none_or(|old| !old.get("template").same(&new.get("template"))) {
            warnings(&new.get("template"), found);
        }
    })
    .resource(kind, COLUMNS)
}

/// Validates a `PodTemplateSpec`. The faults that `old` already had are accepted.
pub(crate) fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if old.is_none_or(|old| !old.same(new)) {
        errors.ratchet(new, old, &|template, errors| check(template, old, errors));
    }
}

/// Validates the template of a StatefulSet, whose controller sets the host name and adds a volume
/// for each of `claims`.
pub(crate) fn validate_with_claims(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    claims: &[String],
    errors: &mut Errors,
) {
    let count = errors.0.len();
    let is_known = old.is_some_and(|old| old.same(new));
    errors.ratchet(new, old.filter(|_| !is_known), &|template, errors| {
        let completed = with_claims(template, claims);
        check(&Field::root(&completed).reported_at(template), old, errors);
    });
    if errors.0.len() > count {
        check_metadata(new, errors);
    }
}

fn with_claims(template: &Field<'_>, claims: &[String]) -> Tree {
    let mut copy = Tree::object();
    let mut names = BTreeSet::new();
    let claims = Vec::from_iter(claims.iter().filter(|claim| names.insert(*claim)));
    if let (tree, Some(at)) = template.position() {
        copy.replace_with(copy.root(), tree, at);
    }
    let spec = copy.object_at(copy.root(), "spec");
    copy.remove(spec, "hostname");
    copy.remove(spec, "subdomain");
    let volumes = copy.array_at(spec, "volumes");
    copy.retain(volumes, |tree, at| {
        !names.contains(&tree.text(at, &["name"]).into_owned())
    });
    for claim in claims.into_iter().rev() {
        let volume = copy.insert_at(volumes, 0, Value::Object);
        copy.set(volume, "name", claim);
        let source = copy.object_at(volume, "persistentVolumeClaim");
        copy.set(source, "claimName", claim);
    }
    copy
}

fn check(template: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    check_metadata(template, errors);
    spec::validate(&template.get("spec"), None, old, errors);
    profile::annotations_match(template, errors);
    errors.forbid(
        &template.dig("spec.ephemeralContainers"),
        "a template cannot have ephemeral containers",
    );
}

fn check_metadata(template: &Field<'_>, errors: &mut Errors) {
    let metadata = template.get("metadata").reported_at(template);
    metadata::labels(&metadata.get("labels"), errors);
    metadata::annotations(&metadata.get("annotations"), errors);
    annotations::validate(template, None, "annotations", errors);
}

/// Adds the warnings for a valid template.
pub(crate) fn warnings(new: &Field<'_>, warnings: &mut Vec<String>) {
    super::warnings::of_content(new, warnings);
    profile::app_armor_warnings(new, warnings);
}

/// Drops the fields of features that are off from the pod or template at `path`.
pub(crate) fn drop_disabled(new: &mut Tree, old: Option<&Tree>, path: &[&str]) {
    let Some(at) = new.path(path) else { return };
    let is_gated = |source: Field<'_>| GATED_SOURCES.iter().any(|field| source.get(field).exists());
    let volumes = Field::at(new, at, "").peek("spec.volumes").each();
    let is_affected = volumes
        .filter_map(|volume| volume.peek("projected.sources").present())
        .any(|sources| sources.is_empty() || sources.each().any(is_gated));
    if is_affected {
        let sources = [path, &["spec.volumes.*.projected.sources"]]
            .concat()
            .join(".");
        null_if_empty(new, old, &sources);
        for field in GATED_SOURCES {
            drop_gated(new, old, &format!("{sources}.*"), &[field]);
        }
    }
}
