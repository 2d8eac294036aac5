//! The plugin OwnerReferencesPermissionEnforcement.
//!
//! An owner reference can make the garbage collector delete an object, or hold up the deletion of
//! its owner. So its writer needs the permission to do the same directly.
//!
//! Source: `plugin/pkg/admission/gc/gc_admission.go`.

use super::{Plugin, forbidden, is_create, is_own, is_pod_part, items};
use crate::{
    extend::Context,
    request::{Info, Write},
};
use luthier_object::{
    status::{Result, go_quote},
    tree::{NodeId, Tree},
};
use std::collections::BTreeSet;

pub(super) const PERMISSIONS: Plugin = Plugin::new("OwnerReferencesPermissionEnforcement", applies)
    .with_async_check(|cx, write, new| Box::pin(check(cx, write, new)));

fn applies(write: &Write<'_>) -> bool {
    // A write of a pod's status keeps the stored references, and a Scale has none.
    !is_own(write) && !is_pod_part(write, "status") && write.subresource != "scale"
}

async fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let old = write.old.filter(|_| !is_create(write));
    if let Some(old) = old {
        if has_same_references(old, new) {
            return Ok(());
        }
        if !cx.allows(&write.request.identity, &deletion(write)).await {
            let why = "cannot set an ownerRef on a resource you can't delete: , <nil>";
            return Err(forbidden(write, Some(new), why));
        }
    }

    let mut blocked_uids = BTreeSet::new();
    if let Some(old) = old {
        blocked_uids.extend(blocking_references(old).map(|at| old.text(at, &["uid"])));
    }
    let mut added = Vec::from_iter(blocking_references(new));
    added.retain(|at| !blocked_uids.contains(&new.text(*at, &["uid"])));

    // With this permission, the kinds of the owners need not be served.
    let any_owner = finalizer_update("*", "*", "*", "*");
    if added.is_empty() || cx.allows(&write.request.identity, &any_owner).await {
        return Ok(());
    }
    for reference in added {
        check_owner(cx, write, new, reference).await?;
    }
    Ok(())
}

/// Fails unless the user may update the finalizers of the owner that `reference` names.
async fn check_owner(cx: &Context, write: &Write<'_>, new: &Tree, reference: NodeId) -> Result<()> {
    let api_version = new.text(reference, &["apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let kind_name = new.text(reference, &["kind"]);
    let Some(kind) = cx.kinds().kind(group, version, &kind_name).cloned() else {
        let why = format!(
            "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for \
             APIVersion {api_version} Kind {kind_name}: no matches for kind {} in version {}",
            go_quote(&kind_name),
            go_quote(&api_version)
        );
        return Err(forbidden(write, Some(new), why));
    };

    let name = new.text(reference, &["name"]);
    let mut update = finalizer_update(group, version, &kind.plural, &name);
    if kind.namespaced {
        update.namespace = write.namespace.into();
    }
    if cx.allows(&write.request.identity, &update).await {
        return Ok(());
    }
    let why = "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't \
               set finalizers on: , <nil>";
    Err(forbidden(write, Some(new), why))
}

fn references(object: &Tree) -> impl Iterator<Item = NodeId> {
    items(object, object.root(), &["metadata", "ownerReferences"])
}

fn blocking_references(object: &Tree) -> impl Iterator<Item = NodeId> {
    references(object).filter(|at| {
        let field = object.get(*at, "blockOwnerDeletion");
        field.and_then(|field| object.bool(field)) == Some(true)
    })
}

fn has_same_references(old: &Tree, new: &Tree) -> bool {
    let mut pairs = references(old).zip(references(new));
    references(old).count() == references(new).count()
        && pairs.all(|(before, after)| old.equal(before, new, after))
}

/// Returns the request that would delete the written object.
fn deletion(write: &Write<'_>) -> Info {
    Info {
        verb: "delete".into(),
        is_resource: true,
        group: write.kind.group.to_string(),
        version: write.kind.version.to_string(),
        resource: write.kind.plural.to_string(),
        subresource: write.subresource.into(),
        namespace: write.request.info.namespace.clone(),
        name: write.name.into(),
        ..Info::default()
    }
}

fn finalizer_update(group: &str, version: &str, plural: &str, name: &str) -> Info {
    Info {
        verb: "update".into(),
        is_resource: true,
        group: group.into(),
        version: version.into(),
        resource: plural.into(),
        subresource: "finalizers".into(),
        name: name.into(),
        ..Info::default()
    }
}
