//! The record by which a server recognizes that its store lacks what a client has seen.
//!
//! Revisions alone do not show this, because a store that went back in time soon reaches them again
//! with other writes. So each start of a server begins a *timeline* with a random ID, and a client
//! remembers a revision together with its timeline, as Raft pairs an index with its term.
//!
//! # Expected flow
//! Call [`begin`] before each [`Builder::build`](crate::Builder::build) on a durable store, or
//! [`begin_after_restore`] if its data was replaced on purpose. `luthier::ControlPlane` does this
//! when it has a data directory. Clients take part through `luthier::ClusterGuard`.
//!
//! # Guarantees
//! Such a client gets 421 from a server of another cluster, and from one that has lost a revision
//! without a restore. Its request has no effect.
//!
//! # Caveats
//! The last 256 timelines are kept. A client that has made no request in any of them is accepted,
//! and so is one that is 500 million revisions behind: that is how etcd marks a restore.

use super::{Object, View, store_key};
use luthier_env::Env;
use luthier_store::{Result, Revision, SkippedRevisions, Store, StoreExt};
use luthier_store_recovery::{History, Timelines};
use serde_json::json;

pub(crate) use luthier_store_recovery::Position;
pub use luthier_store_recovery::{Mismatch, Start};

/// The record is stored as an object, so that each view has the one of its revision. No route
/// serves this resource, and a custom resource's group must have a dot.
pub(crate) const RESOURCE: &str = "luthier/timelines";
const NAME: &str = "cluster";
const API_VERSION: &str = "luthier/v1";
const NAMESPACES: &str = "/namespaces";

/// Begins a timeline that continues the history in `store`.
///
/// # Errors
/// Returns the store's error.
pub async fn begin(env: &Env, store: &dyn Store) -> Result<()> {
    timelines().begin(env, store).await
}

/// Begins a timeline that all clients of this cluster accept, whatever they have seen. They then
/// refuse the servers that still have the former history.
///
/// # Errors
/// Returns the store's error.
pub async fn begin_after_restore(env: &Env, store: &dyn Store) -> Result<()> {
    timelines().begin_after_restore(env, store).await
}

/// Checks that `store` has all that was seen up to `position`, the value of a response's header
/// `luthier-position`. A malformed position passes.
///
/// A server calls this before [`begin`]. Otherwise starts that are refused again and again would
/// push the evidence out of the record.
///
/// # Errors
/// Returns the store's error.
pub async fn verify(env: &Env, store: &dyn Store, position: &str) -> Result<Option<Mismatch>> {
    let cluster = stored_cluster_id(store).await?;
    timelines().verify(env, store, &cluster, position).await
}

/// Calls [`verify`] and then [`begin`], or [`begin_after_restore`] if the store `is_restored`.
///
/// # Errors
/// Returns the store's error.
pub async fn start(
    env: &Env,
    store: &dyn Store,
    position: &str,
    is_restored: bool,
) -> Result<Start> {
    let cluster = stored_cluster_id(store).await?;
    timelines()
        .start(env, store, &cluster, position, is_restored)
        .await
}

async fn stored_cluster_id(store: &dyn Store) -> Result<String> {
    let stored = store.get(store_key(NAMESPACES, "default")).await?;
    let namespace = stored
        .and_then(|kv| Object::new(NAMESPACES, "default", kv.value.clone(), kv.modified.0).ok());
    Ok(namespace.map_or_else(String::new, |namespace| namespace.uid().to_owned()))
}

fn timelines() -> Timelines {
    Timelines::at(store_key(RESOURCE, NAME))
        .with_field("kind", "Timelines")
        .with_field("apiVersion", API_VERSION)
        .with_field("metadata", json!({ "name": NAME }))
}

/// The timelines of one view.
#[derive(Debug, Default)]
pub(crate) struct Record(History);

impl Record {
    /// Returns the record in `view`, if a timeline was ever begun.
    pub(crate) fn of(view: &View) -> Option<Self> {
        let object = view.collection(RESOURCE).get_key(NAME)?;
        History::decode(object.stored(), object.revision()).map(Self)
    }

    /// Returns the position of `view`.
    pub(crate) fn position<'a>(&'a self, view: &'a View) -> Option<Position<'a>> {
        // The cache may still lack the namespace that another server has just created.
        let cluster = Some(cluster_id(view)).filter(|id| !id.is_empty())?;
        self.0.position(cluster, view.revision())
    }

    /// Checks that `view` includes everything up to `seen`, or replaces it by a restore.
    pub(crate) fn compare(
        &self,
        view: &View,
        seen: &Position<'_>,
        skipped: &SkippedRevisions,
    ) -> Option<Mismatch> {
        if seen.cluster != cluster_id(view) {
            return Some(Mismatch::OtherCluster);
        }

        // The record is shared by all requests, so the skips are taken out of the revision instead.
        let ahead = skipped.distance(Revision(seen.revision), Revision(view.revision()));
        let revision = ahead.map_or(0, |ahead| seen.revision + ahead);
        (!self.0.continues(seen, revision)).then_some(Mismatch::WentBack)
    }
}

/// Returns the UID of the namespace `default`. It cannot be deleted, and the stores and snapshots of
/// every release have it.
fn cluster_id(view: &View) -> &str {
    let namespace = view.collection(NAMESPACES).get_key("default");
    namespace.map_or("", |namespace| namespace.uid())
}
