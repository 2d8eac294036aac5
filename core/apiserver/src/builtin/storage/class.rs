//! StorageClass and VolumeAttributesClass.
//!
//! Sources: `pkg/apis/storage/validation/validation.go` and
//! `pkg/registry/storage/storageclass/strategy.go`.

use super::validate_map_size;
use crate::{
    builtin::{Rules, core::node, rules::is_changed},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::{kinds::Kind, limits::MAX_CAUSES};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const MAX_PARAMETERS: usize = 512;
const DEFAULT_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

pub(super) fn storage_classes(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
}

pub(super) fn attributes_classes(kind: Arc<Kind>) -> Resource {
    Rules::new(validate_attributes).resource(kind, ATTRIBUTES_COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::name("Name", |row| row.class_name(&DEFAULT_ANNOTATIONS)),
    Column::string("Provisioner", |row| row.text("provisioner"))
        .like("storage.v1.StorageClass.provisioner"),
    Column::string("ReclaimPolicy", |row| row.text("reclaimPolicy"))
        .like("storage.v1.StorageClass.reclaimPolicy"),
    Column::string("VolumeBindingMode", |row| row.text("volumeBindingMode"))
        .like("storage.v1.StorageClass.volumeBindingMode"),
    Column::boolean("AllowVolumeExpansion", |row| {
        row.flag("allowVolumeExpansion")
    })
    .declared_as("string")
    .like("storage.v1.StorageClass.allowVolumeExpansion"),
    Column::AGE,
];

const ATTRIBUTES_COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("DriverName", |row| row.text("driverName"))
        .like("storage.v1.VolumeAttributesClass.driverName"),
    Column::AGE,
];

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    validate_driver(&new.get("provisioner"), &new.get("parameters"), errors);
    let reclaim = new.get("reclaimPolicy");
    if !reclaim.is_empty() {
        errors.optional_one_of(&reclaim, &["Delete", "Retain"]);
    }
    errors.optional_one_of(
        &new.get("volumeBindingMode"),
        &["Immediate", "WaitForFirstConsumer"],
    );
    if is_changed(new, old, "allowedTopologies") {
        validate_topologies(&new.get("allowedTopologies"), errors);
    }
    errors.immutable(
        new,
        old,
        &[
            "parameters",
            "provisioner",
            "reclaimPolicy",
            "volumeBindingMode",
        ],
    );
}

fn validate_topologies(terms: &Field<'_>, errors: &mut Errors) {
    // Kubernetes counts an empty term as a duplicate of every term.
    let mut counts = BTreeMap::from([(BTreeMap::new(), terms.len())]);
    for term in terms.items() {
        let list = term.get("matchLabelExpressions");
        let mut labels = BTreeMap::new();
        for requirement in list.items() {
            let (key, values) = (requirement.get("key"), requirement.get("values"));
            errors.format(&key, name::qualified);
            errors.require(&values);
            let mut seen = BTreeSet::new();
            for value in values.items() {
                errors.unique(&value, &mut seen);
            }
            if labels.insert(key.string(), seen).is_some() {
                errors.duplicate(&key);
            }
        }
        let count = counts.entry(labels).or_default();
        for _ in 0..MAX_CAUSES.saturating_sub(errors.0.len()).min(*count) {
            errors.duplicate(&list);
        }
        *count += 1;
    }
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    for term in new.get("allowedTopologies").items() {
        for requirement in term.get("matchLabelExpressions").items() {
            let key = requirement.get("key");
            if let Some(advice) = node::deprecated_label(&key.text()) {
                warnings.push(format!("{}: {advice}", key.path()));
            }
        }
    }
}

fn validate_attributes(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    for field in ["driverName", "parameters"] {
        if old.is_some() && is_changed(new, old, field) {
            errors.forbidden(&new.get(field), "field is immutable");
        }
    }
    validate_driver(&new.get("driverName"), &new.get("parameters"), errors);
    errors.require(&new.get("parameters"));
}

fn validate_driver(driver: &Field<'_>, parameters: &Field<'_>, errors: &mut Errors) {
    errors.required_format(driver, |text| name::qualified(&text.to_lowercase()));
    if parameters.len() > MAX_PARAMETERS {
        return errors.too_long(parameters, MAX_PARAMETERS);
    }
    if parameters.get("").exists() {
        errors.invalid_as(parameters, "", "a key must not be empty");
    }
    validate_map_size(parameters, errors);
}
