//! Equality of built-in objects, in which `1Gi` equals `1073741824`.
//!
//! Source: `k8s.io/apimachinery/pkg/api/equality/semantic.go`.

use luthier_object::{
    schema::quantity,
    tree::{Kind, NodeId, Tree},
};
use std::collections::BTreeMap;

/// The maps of quantities that can be part of an immutable field.
const QUANTITY_MAPS: [&str; 6] = [
    "allocatedResources",
    "capacity",
    "consumedCapacity",
    "limits",
    "overhead",
    "requests",
];
/// The single quantities that can, each after the field that contains it.
const QUANTITIES: [(&str, &str); 2] = [("emptyDir", "sizeLimit"), ("resourceFieldRef", "divisor")];
/// The fields below which users choose the names.
const OPAQUE: [&str; 3] = ["data", "openAPIV3Schema", "parameters"];

pub(super) fn equal(new: &Tree, at: NodeId, old: &Tree, before: NodeId) -> bool {
    if new.equal(at, old, before) {
        return true;
    }
    let (kind, parent) = (new.kind(at), new.key(at));
    if !matches!(kind, Kind::Object | Kind::Array)
        || kind != old.kind(before)
        || OPAQUE.contains(&parent)
        || new.len(at) != old.len(before)
    {
        return false;
    }
    let amount = |tree: &Tree, at| Some(quantity::parse(&tree.str(at)?)?.nano());
    if kind == Kind::Array {
        let mut pairs = new.items(at).zip(old.items(before));
        return pairs.all(|(at, before)| equal(new, at, old, before));
    }
    let previous = BTreeMap::from_iter(old.fields(before));
    new.fields(at).all(|(name, at)| {
        let Some(&before) = previous.get(name) else {
            return false;
        };
        let is_quantity = QUANTITY_MAPS.contains(&parent) || QUANTITIES.contains(&(parent, name));
        let is_respelled = || amount(new, at).is_some_and(|it| Some(it) == amount(old, before));
        equal(new, at, old, before) || is_quantity && is_respelled()
    })
}
