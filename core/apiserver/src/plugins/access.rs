//! The parts that authentication, authorization, admission and audit share.

mod cache;
pub(crate) mod file;
mod remote;

pub(crate) use cache::Cache;
pub(crate) use remote::Remote;

use crate::{
    extend::Context,
    request::Identity,
    storage::{Object, key_of},
};
use luthier_object::{
    status::Result,
    tree::{NodeId, Tree},
};
use std::sync::Arc;

/// Returns an object unparsed: from the cache, or else from the store, because another server may
/// have just created it.
pub(crate) async fn lookup(
    cx: &Context,
    collection: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<Arc<Object>>> {
    let cached = cx
        .view()
        .collection(collection)
        .get(namespace, name)
        .cloned();
    match cached {
        Some(object) => Ok(Some(object)),
        None => Box::pin(cx.storage.read(collection, &key_of(namespace, name))).await,
    }
}

/// Returns the strings of an array field.
pub(crate) fn strings(tree: &Tree, at: NodeId, field: &str) -> Vec<String> {
    let items = tree
        .get(at, field)
        .into_iter()
        .flat_map(|list| tree.items(list));
    items
        .filter_map(|item| Some(tree.str(item)?.into_owned()))
        .collect()
}

/// Reads the user of a review, whose name is in `name_field`.
pub(crate) fn read_user(tree: &Tree, at: NodeId, name_field: &str) -> Identity {
    let entries = |extra| {
        tree.fields(extra)
            .map(move |(key, _)| (key.to_owned(), strings(tree, extra, key)))
    };
    Identity {
        name: tree.text(at, &[name_field]).into_owned(),
        uid: tree.text(at, &["uid"]).into_owned(),
        groups: strings(tree, at, "groups"),
        extra: tree
            .get(at, "extra")
            .into_iter()
            .flat_map(entries)
            .collect(),
        ..Identity::default()
    }
}
