//! Which children belong to a parent: those that name it as their controller and match its selector. Children without a
//! controller that match are adopted; children that match no longer are let go.

use crate::{
    error::{Error, Result},
    writer::{Kind, Writer, subject},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use kube::{
    Resource, ResourceExt,
    core::{Selector, SelectorExt},
};
use luthier_kube::{ObjectKey, Objects, controller_of, key_of, owned_by};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Whether `selector` matches the labels of `object`.
pub(crate) fn matches<T: Resource>(selector: &Selector, object: &T) -> bool {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    selector.matches(object.meta().labels.as_ref().unwrap_or(&NONE))
}

/// The selector of an object; nothing if it is malformed, or empty and so no selector at all.
pub(crate) fn selector(from: &LabelSelector) -> Option<Selector> {
    Selector::try_from(from.clone())
        .ok()
        .filter(|s| !s.selects_all())
}

/// Returns the cached objects that name `owner` in an owner reference.
///
/// The `owner` index spans namespaces, but a reference copied into another namespace is void.
pub(crate) fn dependents<C: Kind>(cache: &Objects<C>, owner: &impl Resource) -> Vec<Arc<C>> {
    let owner = owner.meta();
    let mut all = cache.by_index("owner", owner.uid.as_deref().unwrap_or(""));
    all.retain(|c| owner.namespace.is_none() || c.meta().namespace == owner.namespace);
    all
}

/// Sorts the cached objects that `parent` owns or might adopt, of those for which `wanted` holds.
pub(crate) fn find<P: Kind, C: Kind>(
    cache: &Objects<C>,
    parent: &P,
    selector: &Selector,
    wanted: impl Fn(&C) -> bool,
) -> Claims<C> {
    let meta = parent.meta();
    // Orphans are read first: one whose adoption reaches the cache between the two reads is then
    // seen twice, not missed.
    let mut orphans = cache.by_index("orphan", meta.namespace.as_deref().unwrap_or(""));
    let mut owned = dependents(cache, parent);
    orphans.retain(|c| wanted(c));
    owned.retain(|c| wanted(c));
    if !orphans.is_empty() {
        let controlled = owned.iter().filter(|c| controller_of(&***c).is_some());
        let controlled: BTreeSet<_> = controlled.map(|c| &c.meta().uid).collect();
        orphans.retain(|c| !controlled.contains(&c.meta().uid));
    }
    let (uid, ending) = (meta.uid.as_deref(), meta.deletion_timestamp.is_some());
    sort(uid.unwrap_or(""), selector, ending, owned, orphans)
}

/// What is to be done about children.
#[derive(Debug)]
pub(crate) struct Claims<T> {
    /// They are the parent's already.
    pub(crate) mine: Vec<Arc<T>>,
    /// They match, and nobody controls them.
    pub(crate) adopt: Vec<Arc<T>>,
    /// They are the parent's, and match no longer.
    pub(crate) release: Vec<Arc<T>>,
}

/// Sorts `owned` (children that have the parent's uid among their owners) and `orphans` (without a controller, of the
/// parent's namespace). A parent that is being deleted (`ending`) takes nothing and lets nothing go.
fn sort<T: Resource>(
    parent: &str,
    selector: &Selector,
    ending: bool,
    owned: Vec<Arc<T>>,
    orphans: Vec<Arc<T>>,
) -> Claims<T> {
    let mut claims = Claims {
        mine: Vec::with_capacity(owned.len()),
        adopt: vec![],
        release: vec![],
    };
    for child in owned {
        if controller_of(&*child).is_none_or(|c| c.uid != parent) {
            continue;
        }
        if matches(selector, &*child) {
            claims.mine.push(child);
        } else if !ending {
            claims.release.push(child);
        }
    }
    if !ending {
        claims.adopt = orphans
            .into_iter()
            .filter(|c| {
                controller_of(&**c).is_none()
                    && c.meta().deletion_timestamp.is_none()
                    && matches(selector, &**c)
            })
            .collect();
    }
    claims
}

/// Releases and adopts, and returns the children that `parent` then controls. `finalizer` is added
/// on adoption and removed on release.
///
/// # Errors
/// A conflict if there is something to adopt and the parent is gone or being deleted: the caller
/// must not replace children that were just orphaned on purpose.
pub(crate) async fn settle<P: Kind, C: Kind>(
    writer: &Writer,
    parent: &P,
    selector: &Selector,
    finalizer: Option<&str>,
    claims: Claims<C>,
) -> Result<Vec<Arc<C>>> {
    let owner = owned_by(parent);
    let mut mine = claims.mine;
    for child in &claims.release {
        let release = |c: &mut C| {
            let controlled = controller_of(c).is_some_and(|o| o.uid == owner.uid);
            if controlled && !matches(selector, c) {
                c.owner_references_mut().retain(|o| o.uid != owner.uid);
                c.finalizers_mut().retain(|f| Some(f.as_str()) != finalizer);
            }
            controlled
        };
        match writer.amend(&**child, release).await {
            // Its labels were restored meanwhile.
            Ok(c) if controller_of(&c).is_some() => mine.push(Arc::new(c)),
            Ok(_) => {}
            Err(e) => gone(e)?,
        }
    }
    if claims.adopt.is_empty() {
        return Ok(mine);
    }
    let live = writer.fresh(parent).await?;
    if live.is_none_or(|p| p.meta().deletion_timestamp.is_some()) {
        return Err(Error::conflict("adopt children for", subject(parent)));
    }
    for child in claims.adopt {
        let adopt = |c: &mut C| matches(selector, c) && adopt(c, &owner, finalizer);
        match writer.amend(&*child, adopt).await {
            Ok(c) => mine.push(Arc::new(c)),
            Err(e) => gone(e)?,
        }
    }
    Ok(mine)
}

/// That a child is gone, or claimed by another, is no failure to claim it.
fn gone(e: Error) -> Result<()> {
    if e.has_code(404) || e.has_code(422) || e.is_gone() {
        Ok(())
    } else {
        Err(e)
    }
}

/// The parents that a child concerns: the one that controls it, or all that might adopt it.
pub(crate) fn parents<P: Kind, C: Kind>(
    child: &C,
    parents: &Objects<P>,
    selector: impl Fn(&P) -> Option<Selector>,
) -> Vec<ObjectKey> {
    let meta = child.meta();
    let namespace = meta.namespace.clone().unwrap_or_default();
    match controller_of(child) {
        Some(c) if c.kind == P::kind(&()) => vec![ObjectKey::new(namespace, &c.name)],
        Some(_) => vec![],
        None if meta.labels.is_none() || meta.deletion_timestamp.is_some() => vec![],
        None => {
            let near = parents.by_index("namespace", &namespace);
            let may = near
                .iter()
                .filter(|p| selector(p).is_some_and(|s| matches(&s, child)));
            may.map(|p| key_of(&**p)).collect()
        }
    }
}

/// Makes `owner` the controller of `child` if it can, and returns whether it then is.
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
    use crate::pod_facts::examples::pod;
    use k8s_openapi::api::core::v1::Pod;

    fn labelled(name: &str, app: &str, owner: Option<&str>) -> Arc<Pod> {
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
    fn children_are_kept_adopted_or_let_go_by_owner_and_labels() {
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
        let names = |v: &[Arc<Pod>]| {
            v.iter()
                .map(|p| p.metadata.name.clone().unwrap())
                .collect::<Vec<_>>()
        };
        let c = sort("me", &web, false, owned.clone(), orphans.clone());
        assert_eq!(
            (names(&c.mine), names(&c.adopt), names(&c.release)),
            (
                vec!["a".to_owned()],
                vec!["c".to_owned()],
                vec!["b".to_owned()]
            )
        );
        let c = sort("me", &web, true, owned, orphans);
        assert_eq!((c.mine.len(), c.adopt.len(), c.release.len()), (1, 0, 0));
    }
}
