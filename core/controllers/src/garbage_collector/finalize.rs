//! The end of an orphaning or foreground deletion: the removal of the owner's finalizer.
//!
//! A cache that is still filling, or that lags behind the owner's, hides dependents. So the
//! finalizer is removed only after every kind has been listed from the API. One round of lists
//! serves all the owners of a namespace that were ready when it began.
//!
//! A kind that keeps failing is left out, and the orphaning is completed when its objects appear.
//!
//! That debt is kept only in memory, and only for the most recent owners. After a restart or a
//! change of leader, such objects name an owner that is gone, and are deleted.

use super::{
    GarbageCollector, Key, LAG_INTERVAL,
    decision::{FOREGROUND, ORPHAN, is_orphaning},
    kinds::{FEW_DEPENDENTS, Object, is_collected},
    recent::RecentSet,
};
use crate::{
    discovery::{self, ServedKind},
    error::{Error, Result},
    live::{self, concurrently},
};
use kube::core::PartialObjectMeta;
use luthier_core::{Ctx, Next};
use luthier_env::{MonotonicTime, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(15);
/// A kind that cannot be listed blocks finalization until it has failed for this long and in
/// [`MAX_FAILED_ROUNDS`] consecutive rounds. Then its cache is used instead, so that one broken API
/// does not block all deletions.
const MAX_FAILURE_TIME: Duration = Duration::from_secs(30);
const MAX_FAILED_ROUNDS: u32 = 3;
/// The pause between checks of an owner with so many dependents that their events do not queue it.
const BLOCKED_INTERVAL: Duration = Duration::from_millis(500);
/// The number of patches that are prepared at once.
const MAX_BATCH_PATCHES: usize = 256;

/// Objects by UID.
type Owners = BTreeMap<String, Object>;
/// Objects by the UID of each of their owners.
type Dependents = BTreeMap<String, Vec<Object>>;

#[derive(Debug, Default)]
pub(super) struct FinalizationState {
    /// The owners for the next round, by namespace.
    ready: Mutex<BTreeMap<String, Owners>>,
    /// The current list failures, by the name of the kind or group version.
    failures: Mutex<BTreeMap<String, ListFailure>>,
    /// The UID of an orphaning owner, and a kind or group version that its round left out.
    unlisted: RecentSet<(String, String)>,
}

#[derive(Debug)]
struct ListFailure {
    since: MonotonicTime,
    rounds: u32,
    given_up: bool,
}

impl GarbageCollector {
    /// Processes an owner's cached dependents, and queues the owner for a round once none blocks
    /// it.
    pub(super) async fn prepare(&self, owner: Object) -> Result<Next> {
        let (keys, dependents): (Vec<_>, Vec<_>) =
            self.kinds.dependents(owner.uid()).into_iter().unzip();
        if is_orphaning(owner.meta()) {
            self.orphan(&owner, &dependents).await?;
        } else {
            // Terminating dependents need no reconcile, and in a cycle they would enqueue the owner
            // again.
            let keys = keys.into_iter().zip(&dependents);
            let keys = keys.filter(|(_, d)| d.meta().deletion_timestamp.is_none());
            let keys = keys.map(|(key, _)| key).collect();
            self.queue(keys).await;
            if dependents.iter().any(|d| self.kinds.is_blocking(d, &owner)) {
                if dependents.len() > FEW_DEPENDENTS {
                    return Ok(Next::After(BLOCKED_INTERVAL));
                }
                return Ok(Next::Done);
            }
        }
        let namespace = owner.key().namespace;
        (lock(&self.finalizing.ready).entry(namespace.clone()))
            .or_default()
            .insert(owner.uid().to_owned(), owner);
        self.queue(vec![Key::Finalize(namespace)]).await;
        Ok(Next::Done)
    }

    /// Runs a round for a namespace. The empty namespace stands for cluster-scoped owners.
    pub(super) async fn finalize(&self, cx: &Ctx, namespace: &str) -> Result<Next> {
        let Some(owners) = lock(&self.finalizing.ready).get(namespace).cloned() else {
            return Ok(Next::Done);
        };
        let Some(dependents) = self.list_dependents(cx, namespace, &owners).await? else {
            return Ok(Next::After(LAG_INTERVAL));
        };
        let finishing = owners.iter().map(|(uid, owner)| {
            let dependents = dependents.get(uid).map_or(&[][..], Vec::as_slice);
            self.finish(cx, owner, dependents)
        });
        let finishing = Vec::from_iter(finishing);
        let results = concurrently(finishing).await;
        let mut ready = lock(&self.finalizing.ready);
        let left = ready.entry(namespace.to_owned()).or_default();
        let mut next = Ok(Next::After(LAG_INTERVAL));
        for ((uid, owner), result) in owners.iter().zip(results) {
            match result {
                // The entry may be a newer version by now, with the other finalizer.
                Ok(true) if left.get(uid).is_some_and(|o| o.meta() == owner.meta()) => {
                    left.remove(uid);
                }
                Ok(_) => {}
                Err(error) => next = Err(error),
            }
        }
        if !left.is_empty() {
            return next;
        }
        ready.remove(namespace);
        Ok(Next::Done)
    }

    /// Removes an owner's finalizer if its dependents allow that. Returns whether the owner needs
    /// no further round.
    async fn finish(&self, cx: &Ctx, owner: &Object, dependents: &[Object]) -> Result<bool> {
        if is_orphaning(owner.meta()) {
            self.orphan(owner, dependents).await?;
            self.remove_finalizer(owner, ORPHAN).await?;
            return Ok(true);
        }
        let mut blocked = false;
        for dependent in dependents {
            if self.kinds.is_blocking(dependent, owner) {
                blocked = true;
                self.collect(cx, dependent).await?;
            }
        }
        if !blocked {
            self.remove_finalizer(owner, FOREGROUND).await?;
            return Ok(true);
        }
        // Once a cache shows a blocking dependent, its deletion enqueues the owner, or the next
        // sweep does.
        let cached = self.kinds.dependents(owner.uid());
        Ok(cached.iter().any(|(_, d)| self.kinds.is_blocking(d, owner)))
    }

    async fn orphan(&self, owner: &Object, dependents: &[Object]) -> Result<()> {
        let mut outcome = Ok(());
        for batch in dependents.chunks(MAX_BATCH_PATCHES) {
            let patches = Vec::from_iter(batch.iter().map(|d| self.remove_owner(d, owner.uid())));
            let results = concurrently(patches).await;
            outcome = results.into_iter().fold(outcome, Result::and);
        }
        outcome
    }

    /// Lists the dependents of `owners` from the API. Returns `None` while a kind that fails is
    /// still waited for.
    async fn list_dependents(
        &self,
        cx: &Ctx,
        namespace: &str,
        owners: &Owners,
    ) -> Result<Option<Dependents>> {
        let discovery = discovery::discover(self.writer.client()).await;
        let discovery = discovery.inspect_err(|_| lock(&self.finalizing.failures).clear())?;
        let kinds = discovery.kinds.into_iter();
        let kinds = kinds.filter(|k| is_collected(k) && (k.namespaced || namespace.is_empty()));
        let kinds: Vec<_> = kinds.map(Arc::new).collect();
        let lists = Vec::from_iter(
            kinds
                .iter()
                .map(|k| self.list_owned(cx, k, namespace, owners)),
        );
        let lists = concurrently(lists).await;

        let stale = discovery.failed.into_iter();
        let mut failed: BTreeMap<_, _> =
            stale.map(|v| (v, "discovery failed".to_owned())).collect();
        let mut dependents = Dependents::new();
        for (served, list) in kinds.iter().zip(lists) {
            let list = list.unwrap_or_else(|cause| {
                failed.insert(served.name(), cause);
                vec![]
            });
            for object in list {
                let dependent = Object {
                    served: served.clone(),
                    object: Arc::new(object),
                };
                for uid in BTreeSet::from_iter(dependent.owners().iter().map(|r| &r.uid)) {
                    dependents
                        .entry(uid.clone())
                        .or_default()
                        .push(dependent.clone());
                }
            }
        }
        // If most core kinds fail, the fault is with the API server and not with single kinds.
        let core = Vec::from_iter(kinds.iter().filter(|k| k.resource.group.is_empty()));
        let core_failures = Vec::from_iter(core.iter().filter_map(|k| failed.get(&k.name())));
        if core_failures.len() * 2 > core.len() {
            lock(&self.finalizing.failures).clear();
            return Err(Error::invalid(
                "list",
                "the dependents of deleted owners",
                core_failures[0],
            ));
        }
        if !self.finalizing.gives_up_on(&failed, cx.env.now()) {
            return Ok(None);
        }
        for (uid, owner) in owners.iter().filter(|_| !failed.is_empty()) {
            for name in failed.keys().filter(|_| is_orphaning(owner.meta())) {
                self.finalizing.unlisted.insert((uid.clone(), name.clone()));
            }
            let cached = self.kinds.dependents(uid).into_iter().map(|(_, d)| d);
            let unlisted = cached.filter(|d| {
                failed.contains_key(&d.served.name())
                    || failed.contains_key(&d.served.resource.api_version)
            });
            dependents.entry(uid.clone()).or_default().extend(unlisted);
        }
        Ok(Some(dependents))
    }

    async fn list_owned(
        &self,
        cx: &Ctx,
        kind: &ServedKind,
        namespace: &str,
        owners: &Owners,
    ) -> std::result::Result<Vec<PartialObjectMeta>, String> {
        let is_owned = |object: &PartialObjectMeta| {
            let mut references = object.metadata.owner_references.iter().flatten();
            references.any(|r| owners.contains_key(&r.uid))
        };
        let list = live::list_metadata(self.writer.client(), kind.path(namespace), is_owned);
        match cx.env.timeout(LIST_TIMEOUT, list).await {
            Ok(listed) => listed.map_err(|e| e.to_string()),
            Err(_) => Err(format!("the list timed out after {LIST_TIMEOUT:?}")),
        }
    }
}

impl FinalizationState {
    /// Returns the UID of an owner that orphaned its dependents while the kind of `object` could
    /// not be listed.
    pub(super) fn missed_orphaning<'a>(&self, object: &'a Object) -> Option<&'a str> {
        let served = &object.served;
        let mut uids = object.owners().iter().map(|r| r.uid.as_str());
        uids.find(|uid| {
            let was_unlisted = |name: String| self.unlisted.contains(&((*uid).to_owned(), name));
            was_unlisted(served.name()) || was_unlisted(served.resource.api_version.clone())
        })
    }

    /// Records a round's failures, given with their causes. Returns whether all have lasted too
    /// long to wait for.
    fn gives_up_on(&self, failed: &BTreeMap<String, String>, now: MonotonicTime) -> bool {
        let mut failures = lock(&self.failures);
        failures.retain(|name, _| failed.contains_key(name));
        for (name, cause) in failed {
            let failure = failures.entry(name.clone()).or_insert(ListFailure {
                since: now,
                rounds: 0,
                given_up: false,
            });
            failure.rounds = failure.rounds.saturating_add(1);
            let lasting =
                now - failure.since >= MAX_FAILURE_TIME && failure.rounds >= MAX_FAILED_ROUNDS;
            if lasting && !std::mem::replace(&mut failure.given_up, true) {
                tracing::warn!("cannot list {name}, so deletions no longer wait for it: {cause}");
            }
        }
        failures.values().all(|failure| failure.given_up)
    }
}
