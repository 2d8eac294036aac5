//! Lists of quantities, and their sums.

use luthier_apimachinery::pod::{Side, Totals};
use luthier_object::{
    kinds::PodView,
    schema::quantity::{self, Quantity},
    tree::{NodeId, Tree},
};
use std::collections::BTreeMap;

/// Quantities by resource name.
pub(super) type Quantities = BTreeMap<String, Quantity>;

pub(super) fn quantities(tree: &Tree, at: NodeId, path: &[&str]) -> Quantities {
    let fields = tree
        .path_from(at, path)
        .into_iter()
        .flat_map(|at| tree.fields(at));
    fields
        .filter_map(|(name, at)| Some((name.to_owned(), quantity::parse(&tree.str(at)?)?)))
        .collect()
}

pub(super) fn add(sums: &mut Quantities, more: Quantities) {
    for (name, amount) in more {
        sums.entry(name)
            .and_modify(|own| *own = own.plus(&amount))
            .or_insert(amount);
    }
}

/// Raises each quantity to that in `other`.
pub(super) fn raise(peaks: &mut Quantities, other: Quantities) {
    for (name, amount) in other {
        if peaks
            .get(&name)
            .is_none_or(|own| own.nano() < amount.nano())
        {
            peaks.insert(name, amount);
        }
    }
}

/// Returns the requests or limits of a whole pod.
pub(super) fn of_pod(pod: &Tree, totals: Totals<'_>, side: Side) -> Quantities {
    totals
        .of(&PodView::of(pod), side)
        .into_iter()
        .map(|(name, total)| (name.to_owned(), total))
        .collect()
}
