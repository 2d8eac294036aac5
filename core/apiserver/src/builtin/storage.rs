//! The group `storage.k8s.io`.
//!
//! Source: `pkg/apis/storage/validation/validation.go`.

mod attachment;
mod capacity;
mod class;
mod csi_driver;
mod csi_node;

use crate::{
    extend::Extensions,
    validation::{Errors, Field},
};

/// The maximum size of a map that is passed to a driver, with its keys.
const MAX_MAP_BYTES: usize = 256 << 10;

pub(super) fn install(extensions: &mut Extensions) {
    const GROUP: &str = "storage.k8s.io";
    extensions.add_builtin(GROUP, "csidrivers", &csi_driver::resource);
    extensions.add_builtin(GROUP, "csinodes", &csi_node::resource);
    extensions.add_builtin(GROUP, "csistoragecapacities", &capacity::resource);
    extensions.add_builtin(GROUP, "storageclasses", &class::storage_classes);
    extensions.add_builtin(GROUP, "volumeattachments", &attachment::resource);
    extensions.add_builtin(GROUP, "volumeattributesclasses", &class::attributes_classes);
}

fn validate_map_size(map: &Field<'_>, errors: &mut Errors) {
    let sizes = map
        .entries()
        .map(|(key, value)| key.len() + value.text().len());
    if sizes.sum::<usize>() > MAX_MAP_BYTES {
        errors.too_long(map, MAX_MAP_BYTES);
    }
}
