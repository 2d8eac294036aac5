//! The deletion of children that a reconcile no longer applies.
//!
//! The proof that a child is this controller's is in its annotations and `managedFields`, so it
//! survives a restart. Objects are read with lists, which the role of a cache already allows.

use crate::{
    ApiError, Objects, Writer, kind::KnownKind, location::Location, own_writes::OwnWrites,
    predicates::controlled_by_uid, target::Target, writer::PRUNED_BY,
};
use async_trait::async_trait;
use kube::{Error, core::ObjectMeta};
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde_json::json;
use std::{collections::BTreeSet, sync::Mutex};

/// The UID and version of each child that has proved to be another manager's.
pub(super) type Foreign = Mutex<BTreeSet<(Option<String>, Option<String>)>>;

/// A cache of children of any kind.
#[async_trait]
pub(super) trait Children: Send + Sync {
    /// Returns the children that the owner with `uid` controls, except terminating ones.
    async fn of<'a>(
        &self,
        uid: &str,
        writer: &'a Writer,
    ) -> Result<Vec<(Target<'a>, ObjectMeta)>, Error>;
}

#[async_trait]
impl<C: KnownKind + Send + Sync + 'static> Children for Objects<C> {
    async fn of<'a>(
        &self,
        uid: &str,
        writer: &'a Writer,
    ) -> Result<Vec<(Target<'a>, ObjectMeta)>, Error> {
        let mut children = vec![];
        for child in controlled_by_uid(&**self, uid) {
            if child.meta().deletion_timestamp.is_none() {
                children.push((writer.target(&*child).await?, child.meta().clone()));
            }
        }
        Ok(children)
    }
}

/// The state after a successful reconcile of one owner.
pub(super) struct Pruning<'a> {
    pub(super) writer: &'a Writer,
    pub(super) target: Target<'a>,
    /// The owner as the reconcile received it.
    pub(super) owner: &'a ObjectMeta,
    /// Whether the API confirmed the version of `owner` just before the reconcile.
    pub(super) was_owner_latest: bool,
    pub(super) wanted: BTreeSet<Location>,
    pub(super) writes: &'a OwnWrites,
    pub(super) foreign: &'a Foreign,
}

impl Pruning<'_> {
    /// Deletes the unwanted children. Returns `false` if the reconcile must be repeated first,
    /// because the owner or a child has changed.
    #[compiled_once]
    pub(super) async fn run(&self, caches: &[Box<dyn Children>]) -> Result<bool, Error> {
        let uid = self.owner.uid.as_deref().unwrap_or_default();
        let mut candidates = vec![];
        for cache in caches {
            candidates.extend(cache.of(uid, self.writer).await?);
        }
        candidates.retain(|(target, cached)| {
            !self.wanted.contains(target.location()) && !self.writer.keeps(cached)
        });

        let known_foreign = std::mem::take(&mut *lock(self.foreign));
        let mut is_owner_confirmed = false;
        let mut result = Ok(true);
        for (target, cached) in candidates {
            let state = (cached.uid, cached.resource_version);
            if known_foreign.contains(&state) {
                lock(self.foreign).insert(state);
                continue;
            }
            let Some(live) = target.find().await?.filter(|live| live.uid == state.0) else {
                continue;
            };
            if !is_applied_for(&live, uid, self.writer.manager()) {
                lock(self.foreign).insert((live.uid, live.resource_version));
                continue;
            }

            is_owner_confirmed = is_owner_confirmed || self.is_owner_current().await?;
            if !is_owner_confirmed {
                return Ok(false);
            }
            tracing::info!(child = %target.location(), "deleting a child that is no longer applied");
            // A child that cannot be deleted must not protect the others.
            match target.delete_unchanged(&live).await {
                Err(error) if error.is_conflict() => result = result.and(Ok(false)),
                Err(error) if !error.is_not_found() => result = Err(error),
                _ => {}
            }
        }
        result
    }

    /// Returns whether the reconcile saw the owner's present spec, labels and annotations. Newer
    /// ones may want the child.
    async fn is_owner_current(&self) -> Result<bool, Error> {
        let Some(live) = self.target.find().await? else {
            return Ok(false);
        };
        if live.uid != self.owner.uid || live.deletion_timestamp.is_some() {
            return Ok(false);
        }
        let has_same_inputs = live.generation.is_some()
            && live.generation == self.owner.generation
            && live.labels == self.owner.labels
            && live.annotations == self.owner.annotations;
        if has_same_inputs || live.resource_version == self.owner.resource_version {
            return Ok(true);
        }

        // The reconcile's own write hides any change that the cache lacked before it.
        let written = self.writes.version_of(self.target.location());
        let written = written.map(|version| version.to_string());
        Ok(self.was_owner_latest && live.resource_version == written)
    }
}

/// Returns whether the API confirms that the object at `target` is still as `known`.
pub(super) async fn is_latest(target: &Target<'_>, known: &ObjectMeta) -> bool {
    // A lasting error is reported by the read that precedes a deletion.
    let live = target.find().await;
    matches!(live, Ok(Some(live)) if live.resource_version == known.resource_version)
}

/// Returns whether a reconcile of `manager`, and no other manager, has applied `child` for the
/// owner `uid`.
fn is_applied_for(child: &ObjectMeta, uid: &str, manager: &str) -> bool {
    let mut owners = child.owner_references.iter().flatten();
    let is_controlled = owners.any(|owner| owner.uid == uid && owner.controller == Some(true));
    let mark = child.annotations.as_ref().and_then(|a| a.get(PRUNED_BY));
    let is_marked = mark.is_some_and(|name| name == manager);

    let reference = format!("k:{}", json!({ "uid": uid }));
    let appliers = child.managed_fields.iter().flatten().filter_map(|entry| {
        entry.fields_v1.as_ref()?.0["f:metadata"]["f:ownerReferences"].get(&reference)?;
        (entry.operation.as_deref()? == "Apply").then_some(entry.manager.as_deref()?)
    });
    is_controlled && is_marked && appliers.eq([manager])
}
