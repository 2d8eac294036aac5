//! Adoption and release of child objects, as in Kubernetes' `ControllerRefManager`.
//!
//! A child belongs to a parent if its controller reference names the parent and it matches the
//! parent's selector. Matching children without a controller are adopted. Children that no longer
//! match are released.
//!
//! Source: `pkg/controller/controller_ref_manager.go`.

use crate::{
    error::{Error, Result},
    writer::{Kind, Writer, subject},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use kube::{
    Resource, ResourceExt,
    core::{Selector, SelectorExt},
};
use luthier_kube::{ObjectKey, Objects, SelectExt, Selects, controller_of, key_of, owned_by};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Up to this many orphans in a namespace are scanned, which spares the cache its label index.
const MAX_SCANNED_ORPHANS: usize = 64;

/// Returns whether `selector` matches the labels of `object`.
pub(crate) fn matches<T: Resource>(selector: &Selector, object: &T) -> bool {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    selector.matches(object.meta().labels.as_ref().unwrap_or(&NONE))
}

/// Converts a label selector. Returns `None` if it is malformed or empty.
pub(crate) fn selector(from: &LabelSelector) -> Option<Selector> {
    Selector::try_from(from.clone())
        .ok()
        .filter(|s| !s.selects_all())
}

/// Returns the cached objects that name `owner` in an owner reference.
///
/// The `owner` index spans namespaces, but a reference from another namespace is invalid.
pub(crate) fn dependents<C: Kind>(cache: &Objects<C>, owner: &impl Resource) -> Vec<Arc<C>> {
    let owner = owner.meta();
    let mut all = cache.by_index("owner", owner.uid.as_deref().unwrap_or(""));
    all.retain(|c| owner.namespace.is_none() || c.meta().namespace == owner.namespace);
    all
}

/// Classifies the cached objects that `parent` owns or could adopt and that `wanted` accepts.
pub(crate) fn find<P: Kind + Selects, C: Kind>(
    cache: &Objects<C>,
    parent: &P,
    selector: &Selector,
    wanted: impl Fn(&C) -> bool,
) -> Children<C> {
    let meta = parent.meta();
    // Orphans are read first: one whose adoption reaches the cache between the two reads is then
    // seen twice, not missed.
    let namespace = meta.namespace.as_deref().unwrap_or("");
    let mut orphans = if cache.count("orphan", namespace) <= MAX_SCANNED_ORPHANS {
        cache.by_index("orphan", namespace)
    } else {
        cache.selected_by(parent)
    };
    let mut owned = dependents(cache, parent);
    orphans.retain(|c| controller_of(&**c).is_none() && wanted(c));
    owned.retain(|c| wanted(c));
    if !orphans.is_empty() {
        let controlled = owned.iter().filter(|c| controller_of(&***c).is_some());
        let controlled: BTreeSet<_> = controlled.map(|c| &c.meta().uid).collect();
        orphans.retain(|c| !controlled.contains(&c.meta().uid));
    }
    let uid = meta.uid.as_deref();
    let terminating = meta.deletion_timestamp.is_some();
    classify(uid.unwrap_or(""), selector, terminating, owned, orphans)
}

/// A parent's children, classified by the action they need.
#[derive(Debug)]
pub(crate) struct Children<T> {
    /// Children that the parent controls and that match its selector.
    pub(crate) claimed: Vec<Arc<T>>,
    /// Children that match the selector and have no controller.
    pub(crate) adopt: Vec<Arc<T>>,
    /// Children that the parent controls but that no longer match.
    pub(crate) release: Vec<Arc<T>>,
}

/// Classifies `owned` (children with the parent's UID among their owners) and `orphans` (objects
/// without a controller in the parent's namespace). A terminating parent neither adopts nor
/// releases.
fn classify<T: Resource>(
    parent: &str,
    selector: &Selector,
    terminating: bool,
    owned: Vec<Arc<T>>,
    orphans: Vec<Arc<T>>,
) -> Children<T> {
    let mut children = Children {
        claimed: Vec::with_capacity(owned.len()),
        adopt: vec![],
        release: vec![],
    };
    for child in owned {
        if controller_of(&*child).is_none_or(|c| c.uid != parent) {
            continue;
        }
        if matches(selector, &*child) {
            children.claimed.push(child);
        } else if !terminating {
            children.release.push(child);
        }
    }
    if !terminating {
        children.adopt = orphans
            .into_iter()
            .filter(|c| {
                controller_of(&**c).is_none()
                    && c.meta().deletion_timestamp.is_none()
                    && matches(selector, &**c)
            })
            .collect();
    }
    children
}

/// Releases and adopts children, and returns those that `parent` then controls. `finalizer` is
/// added on adoption and removed on release.
///
/// # Errors
/// A conflict if there are children to adopt and the parent is deleted or terminating: the caller
/// must not replace children that were just orphaned on purpose.
pub(crate) async fn adopt_and_release<P: Kind, C: Kind>(
    writer: &Writer,
    parent: &P,
    selector: &Selector,
    finalizer: Option<&str>,
    children: Children<C>,
) -> Result<Vec<Arc<C>>> {
    let owner = owned_by(parent);
    let mut claimed = children.claimed;
    for child in &children.release {
        let release = |c: &mut C| {
            let controlled = controller_of(c).is_some_and(|o| o.uid == owner.uid);
            if controlled && !matches(selector, c) {
                c.owner_references_mut().retain(|o| o.uid != owner.uid);
                c.finalizers_mut().retain(|f| Some(f.as_str()) != finalizer);
            }
            controlled
        };
        match writer
            .update(
                &**child,
                "it no longer matches its controller's selector",
                release,
            )
            .await
        {
            // Its labels were restored in the meantime.
            Ok(c) if controller_of(&c).is_some() => claimed.push(Arc::new(c)),
            Ok(_) => {}
            Err(e) => ignore_unclaimable(e)?,
        }
    }
    if children.adopt.is_empty() {
        return Ok(claimed);
    }
    let live = writer.get_live(parent).await?;
    if live.is_none_or(|p| p.meta().deletion_timestamp.is_some()) {
        return Err(Error::conflict("adopt children for", subject(parent)));
    }
    for child in children.adopt {
        let adopt = |c: &mut C| matches(selector, c) && adopt(c, &owner, finalizer);
        match writer
            .update(&*child, "it is an orphan that matches the selector", adopt)
            .await
        {
            Ok(c) => claimed.push(Arc::new(c)),
            Err(e) => ignore_unclaimable(e)?,
        }
    }
    Ok(claimed)
}

/// Ignores the error for a child that was deleted or claimed by another controller.
fn ignore_unclaimable(e: Error) -> Result<()> {
    if e.has_code(404) || e.has_code(422) || e.is_obsolete() {
        Ok(())
    } else {
        Err(e)
    }
}

/// Returns the parents to enqueue for a child: its controller, or all that select it and that
/// `may_adopt` accepts.
pub(crate) fn parents<P: Kind + Selects, C: Kind>(
    child: &C,
    parents: &Objects<P>,
    may_adopt: impl Fn(&P) -> bool,
) -> Vec<ObjectKey> {
    let meta = child.meta();
    let namespace = meta.namespace.clone().unwrap_or_default();
    match controller_of(child) {
        Some(c) if c.kind == P::kind(&()) => vec![ObjectKey::new(namespace, &c.name)],
        Some(_) => vec![],
        None if meta.labels.is_none() || meta.deletion_timestamp.is_some() => vec![],
        None => {
            let selecting = parents.selecting(child);
            let adopters = selecting.iter().filter(|p| may_adopt(p));
            adopters.map(|p| key_of(&**p)).collect()
        }
    }
}

/// Makes `owner` the controller of `child` if possible. Returns whether it is the controller.
fn adopt<T: Resource>(child: &mut T, owner: &OwnerReference, finalizer: Option<&str>) -> bool {
    if let Some(controller) = controller_of(child) {
        return controller.uid == owner.uid;
    }
    if child.meta().deletion_timestamp.is_some() {
        return false;
    }
    let owners = child.owner_references_mut();
    owners.retain(|o| o.uid != owner.uid);
    owners.push(owner.clone());
    if let Some(new) = finalizer.filter(|f| !child.finalizers().iter().any(|has| has == f)) {
        child.finalizers_mut().push(new.to_owned());
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use luthier_kube::TrimmedPod;

    fn labelled(name: &str, app: &str, owner: Option<&str>) -> Arc<TrimmedPod> {
        let mut p = pod(name, "n", None);
        p.metadata.labels = Some([("app".to_owned(), app.to_owned())].into());
        p.metadata.owner_references = owner.map(|uid| {
            vec![OwnerReference {
                uid: uid.into(),
                controller: Some(true),
                ..Default::default()
            }]
        });
        Arc::new(p)
    }

    #[test]
    fn children_are_kept_adopted_or_released_by_owner_and_labels() {
        let web = Selector::from_iter([("app", "web")]);
        let owned = vec![
            labelled("a", "web", Some("me")),
            labelled("b", "db", Some("me")),
        ];
        let orphans = vec![
            labelled("c", "web", None),
            labelled("d", "db", None),
            labelled("e", "web", Some("you")),
        ];
        let names = |v: &[Arc<TrimmedPod>]| {
            v.iter()
                .map(|p| p.metadata.name.clone().unwrap())
                .collect::<Vec<_>>()
        };
        let c = classify("me", &web, false, owned.clone(), orphans.clone());
        assert_eq!(
            (names(&c.claimed), names(&c.adopt), names(&c.release)),
            (
                vec!["a".to_owned()],
                vec!["c".to_owned()],
                vec!["b".to_owned()]
            )
        );
        let c = classify("me", &web, true, owned, orphans);
        assert_eq!((c.claimed.len(), c.adopt.len(), c.release.len()), (1, 0, 0));
    }
}
