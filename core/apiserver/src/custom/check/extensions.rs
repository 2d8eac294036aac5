//! The passes for `x-kubernetes-list-type` and `x-kubernetes-embedded-resource`.
//!
//! Sources: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/listtype/validation.go` and
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/objectmeta/validation.go`.

use super::{Path, Place, place::key_of};
use crate::custom::{
    embedded,
    json::{canonical, shown},
};
use luthier_object::{
    limits::MAX_CAUSES,
    status::{BadValue, FieldError},
    tree::Kind as Form,
};
use std::collections::BTreeMap;

/// Returns an error for each value that is repeated in a list of type set or map.
pub(in crate::custom) fn duplicates(root: Place<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    lists_below(root, &Path::Root(""), &mut errors);
    errors
}

/// Validates the embedded resources below a value.
pub(in crate::custom) fn embedded_below(
    place: Place<'_>,
    path: &Path<'_>,
    errors: &mut Vec<FieldError>,
) {
    place
        .without_old()
        .children(path, |check| check.has_embedded, &mut |child, path| {
            if child.check.embedded
                && child.tree.kind(child.at) == Form::Object
                && errors.len() < MAX_CAUSES
            {
                errors.extend(embedded::check(child.tree, child.at, &path.field()));
            }
            embedded_below(child, path, errors);
        });
}

fn lists_below(place: Place<'_>, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    place.children(path, |check| check.has_lists, &mut |child, path| {
        if child.check.list.is_some() && errors.len() < MAX_CAUSES {
            list(child, path, errors);
        }
        lists_below(child, path, errors);
    });
}

fn list(place: Place<'_>, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    let tree = place.tree;
    let items = || tree.items(place.at).enumerate();
    let field = |index| Path::Index(path, index).field();
    if place.keys().is_some()
        && let Some((index, item)) =
            items().find(|(_, item)| !matches!(tree.kind(*item), Form::Object | Form::Null))
    {
        let why = "must be an object for an array of list-type map";
        return errors.push(FieldError::invalid(field(index), shown(tree, item), why));
    }
    if items().nth(1).is_none() {
        return;
    }
    let identity = |item| {
        place
            .keys()
            .map_or_else(|| canonical(tree, item), |keys| key_of(tree, item, keys))
    };
    let mut seen = BTreeMap::new();
    for (index, item) in items() {
        let count = seen.entry(identity(item)).or_insert(0_usize);
        *count += 1;
        if *count == 2 && errors.len() < MAX_CAUSES {
            errors.push(FieldError::duplicate(
                field(index),
                BadValue::plain(identity(item)),
            ));
        }
    }
}
