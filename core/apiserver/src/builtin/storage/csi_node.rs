//! CSINode.
//!
//! Sources: `pkg/apis/storage/validation/validation.go` and
//! `pkg/registry/storage/csinode/strategy.go`.

use crate::{
    builtin::{Rules, core::volume, empty::null_if_empty},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::kinds::Kind;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const MAX_NODE_ID_BYTES: usize = 256;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_prepare(|_, write, new| {
            null_if_empty(new, write.old, "spec.drivers");
            null_if_empty(new, write.old, "spec.drivers.*.topologyKeys");
        })
        .resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Drivers", |row| row.count("spec.drivers")).about("The number of drivers."),
    Column::AGE,
];

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let drivers = spec.get("drivers");
    let before = old.map(|old| old.get("drivers"));
    let before = before.iter().flat_map(Field::items);
    let before = BTreeMap::from_iter(before.map(|driver| (driver.get("name").string(), driver)));
    let mut names = BTreeSet::new();
    for driver in drivers.items() {
        let (name, id) = (driver.get("name"), driver.get("nodeID"));
        volume::csi_driver(&name, errors);
        errors.unique(&name, &mut names);
        errors.require(&id);
        if id.text().len() > MAX_NODE_ID_BYTES {
            errors.invalid(&id, format!("must have at most {MAX_NODE_ID_BYTES} bytes"));
        }
        errors.not_negative(&driver.dig("allocatable.count"));
        let path = driver.path();
        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").items() {
            let key = key.called(&path);
            errors.require(&key);
            errors.unique(&key, &mut keys);
            errors.format(&key, name::qualified);
        }
        if before
            .get(&*name.text())
            .is_some_and(|old| !driver.same_except(old, &["allocatable"]))
        {
            errors.invalid_as(&drivers, driver.shown(), "field is immutable");
        }
    }
}
