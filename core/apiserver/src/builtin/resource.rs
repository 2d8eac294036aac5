//! The group `resource.k8s.io`, for dynamic resource allocation. Admission plugins check admin
//! access and the writers of a claim's status.
//!
//! Source: `pkg/apis/resource/validation/validation.go`.

mod capacity;
mod claim;
mod claim_status;
mod class;
mod names;
mod slice;

use crate::{
    extend::Extensions,
    validation::{Errors, Field},
};
use std::collections::BTreeSet;

/// The maximum length of most lists and maps of this group.
const MAX_ITEMS: usize = 32;
const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

pub(super) fn install(extensions: &mut Extensions) {
    const GROUP: &str = "resource.k8s.io";
    extensions.add_builtin(GROUP, "deviceclasses", &class::resource);
    extensions.add_builtin(GROUP, "resourceclaims", &claim::claims);
    extensions.add_builtin(GROUP, "resourceclaimtemplates", &claim::templates);
    extensions.add_builtin(GROUP, "resourceslices", &slice::resource);
}

/// Returns the items of a bounded list, and rejects those that repeat the field `key` or, without a
/// key, a whole item.
fn distinct<'a>(
    list: &'a Field<'a>,
    max_items: usize,
    key: Option<&str>,
    errors: &mut Errors,
) -> Vec<Field<'a>> {
    let items = errors.bounded(list, max_items);
    let mut seen = BTreeSet::new();
    for item in &items {
        let key = key.map_or(*item, |key| item.get(key));
        if !seen.insert(key.string()) {
            errors.duplicate(&key.called(&item.path()));
        }
    }
    items
}
