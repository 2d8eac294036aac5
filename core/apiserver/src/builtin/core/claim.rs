//! PersistentVolumeClaim.
//!
//! Sources: `ValidatePersistentVolumeClaim` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/persistentvolumeclaim/strategy.go`.

use super::{
    resources,
    volume::{self, CLASS_ANNOTATION},
};
use crate::{
    builtin::{Rules, rules::is_changed},
    extend::{Context, Resource},
    request::Write,
    tables::{Column, Row},
    validation::{Errors, Field, name, selector},
};
use luthier_object::{kinds::Kind, status::FieldError, tree::Tree};
use std::sync::Arc;

const RESIZE_STATES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(Rules::new(validate_status))
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    volume::PHASE.like("core.v1.PersistentVolumeClaimStatus.phase"),
    Column::string("Volume", |row| row.text("spec.volumeName"))
        .like("core.v1.PersistentVolumeClaimSpec.volumeName"),
    Column::string("Capacity", |row| {
        if_bound(row, row.or("status.capacity.storage", "0"))
    })
    .like("core.v1.PersistentVolumeClaimStatus.capacity"),
    Column::string("Access Modes", |row| {
        if_bound(row, volume::short_modes(row.get("status")))
    })
    .like("core.v1.PersistentVolumeClaimStatus.accessModes"),
    volume::CLASS,
    volume::ATTRIBUTES_CLASS,
    Column::AGE,
    volume::MODE.like("core.v1.PersistentVolumeClaimSpec.volumeMode"),
];

fn if_bound(row: Row<'_>, cell: String) -> String {
    if row.has("spec.volumeName") {
        cell
    } else {
        String::new()
    }
}

/// Drops the data sources that Kubernetes ignores, and sets both fields to the one that remains.
fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    let Some(spec) = new.path(&["spec"]) else {
        return;
    };
    let had = |field| {
        write
            .old
            .is_some_and(|old| old.path(&["spec", field]).is_some())
    };
    let is_local = |claim: &Tree| claim.text(spec, &["dataSourceRef", "namespace"]).is_empty();
    if !is_local(new) && !had("dataSourceRef") {
        new.remove(spec, "dataSourceRef");
    }
    match (new.get(spec, "dataSource"), new.get(spec, "dataSourceRef")) {
        (Some(source), None) => {
            let is_known = matches!(
                (
                    &*new.text(source, &["apiGroup"]),
                    &*new.text(source, &["kind"])
                ),
                ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
            );
            if is_known || had("dataSource") || had("dataSourceRef") {
                new.graft(spec, "dataSourceRef", &new.clone(), source);
            } else {
                new.remove(spec, "dataSource");
            }
        }
        (None, Some(reference)) if is_local(new) => {
            let source = new.graft(spec, "dataSource", &new.clone(), reference);
            new.remove(source, "namespace");
        }
        _ => {}
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let before = old.map(|old| old.get("spec"));
    errors.ratchet(&new.get("spec"), before.as_ref(), &validate_spec);
    if let Some(old) = old {
        // Sources are immutable, so a changed group is reported only as a change.
        let groups = ["spec.dataSource.apiGroup", "spec.dataSourceRef.apiGroup"];
        if groups.iter().any(|path| old.dig(path).exists()) {
            errors.0.retain(|error| !groups.contains(&error.field()));
        }
        validate_change(new, old, errors);
    }
}

/// Validates the spec of a claim, or of a template for claims.
pub(crate) fn validate_spec(spec: &Field<'_>, errors: &mut Errors) {
    volume::validate_modes(&spec.get("accessModes"), errors);
    selector::label_selector(&spec.get("selector"), errors);
    let resources = spec.get("resources");
    let size = resources
        .dig("requests.storage")
        .reported_at(&resources.key("storage"));
    match size.nano() {
        None => errors.required(&size, ""),
        Some(..=0) => errors.invalid(&size, "must be positive"),
        Some(_) => {}
    }
    for class in [
        spec.get("storageClassName"),
        spec.get("volumeAttributesClassName"),
    ] {
        if !class.is_empty() {
            errors.format(&class, name::subdomain);
        }
    }
    errors.optional_one_of(&spec.get("volumeMode"), &volume::VOLUME_MODES);
    let (source, reference) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    for target in [source, reference].iter().filter(|target| target.exists()) {
        errors.require(&target.get("name"));
        errors.require(&target.get("kind"));
        if !target.get("apiGroup").is_empty() {
            errors.format(&target.get("apiGroup"), name::subdomain);
        } else if !target.get("kind").is("PersistentVolumeClaim") {
            errors.invalid(
                target,
                "of the core group, only a PersistentVolumeClaim can be a source",
            );
        }
    }
    let namespace = reference.get("namespace");
    if !namespace.is_empty() {
        errors.format(&namespace, name::label);
    }
    if source.exists()
        && reference.exists()
        && !(namespace.is_empty() && source.same_except(&reference, &["namespace"]))
    {
        errors.invalid_as(
            spec,
            source.shown(),
            "`dataSource` must be absent or equal `dataSourceRef`",
        );
    }
}

fn validate_change(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (spec, before) = (new.get("spec"), old.get("spec"));
    let is_bound = old.dig("status.phase").is("Bound");
    let mut mutable = vec!["resources"];
    mutable.extend(before.get("volumeName").is_empty().then_some("volumeName"));
    mutable.extend(is_bound.then_some("volumeAttributesClassName"));
    mutable.extend(validate_class_change(new, old, errors).then_some("storageClassName"));
    let keeps_amounts = |path, is_resizable: bool| {
        let (new, old) = (spec.dig(path), before.dig(path));
        let is_resizable = is_resizable && new.exists();
        let (is, was) = (new.indexed(), old.indexed());
        new.entries()
            .chain(old.entries())
            .all(|(key, _)| is_resizable && key == "storage" || is(key).nano() == was(key).nano())
    };
    if !spec.same_except(&before, &mutable)
        || !keeps_amounts("resources.requests", is_bound)
        || !keeps_amounts("resources.limits", false)
    {
        // Deployment tools match on the start of this text.
        errors.forbidden(&spec, "spec is immutable after creation, but for the storage request and attributes class of a bound claim");
    }
    let size = spec.dig("resources.requests.storage");
    let [requested, previous, capacity] = [
        size,
        before.dig("resources.requests.storage"),
        old.dig("status.capacity.storage"),
    ]
    .map(|amount| amount.nano().unwrap_or(0));
    if requested < previous && requested <= capacity {
        errors.forbidden(&size, "can only be lowered to a size above status.capacity");
    }
    errors.unchanged(&spec.peek("volumeMode"), &before.get("volumeMode"));
    let path = "spec.volumeAttributesClassName";
    if new.dig(path).is_empty()
        && (is_changed(new, Some(old), path) || new.dig(path).exists() != old.dig(path).exists())
        && old.dig("status.currentVolumeAttributesClassName").exists()
    {
        errors.forbidden(&new.dig(path), "cannot be removed once a class is applied");
    }
}

/// Validates the class annotation, and returns whether the update may set `storageClassName`: once,
/// and to the class in the annotation if there is one.
fn validate_class_change(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) -> bool {
    let maps = [
        new.dig("metadata.annotations"),
        old.dig("metadata.annotations"),
    ];
    let [annotation, previous] = maps.each_ref().map(|map| map.get(CLASS_ANNOTATION));
    let class = new.dig("spec.storageClassName");
    let is_set = class.exists()
        && !old.dig("spec.storageClassName").exists()
        && (!previous.exists() || previous.same(&class));
    if annotation.exists() || !is_set {
        errors.unchanged(&annotation, &previous);
    }
    is_set
}

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let not_negative = |amount: Field<'_>, errors: &mut Errors| {
        if amount.nano().is_some_and(|amount| amount < 0) {
            errors.invalid(&amount, "must not be negative");
        }
    };
    for (_, amount) in new.dig("status.capacity").entries() {
        not_negative(amount, errors);
    }
    let states = new.dig("status.allocatedResourceStatuses");
    for (key, state) in states.entries() {
        is_valid_resource(&states, key, errors);
        errors.optional_one_of(&state.reported_at(&states), &RESIZE_STATES);
    }
    let allocated = new.dig("status.allocatedResources");
    for (key, amount) in allocated.entries() {
        if is_valid_resource(&allocated, key, errors) {
            not_negative(amount, errors);
        }
    }
}

fn is_valid_resource(map: &Field<'_>, key: &str, errors: &mut Errors) -> bool {
    let faults = name::qualified(key);
    if !faults.is_empty() {
        errors.faults_of(map, key, faults);
    } else if resources::is_native(key) && key != "storage" {
        errors.push(FieldError::not_supported(map.path(), key, &["storage"]));
    } else {
        return true;
    }
    false
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    volume::annotation_warning(new, CLASS_ANNOTATION, "storageClassName", warnings);
    spec_warnings(&new.get("spec"), warnings);
}

pub(crate) fn spec_warnings(spec: &Field<'_>, warnings: &mut Vec<String>) {
    for path in ["resources.requests", "resources.limits"] {
        resources::fractional_bytes(&spec.dig(path).key("storage"), warnings);
    }
}
