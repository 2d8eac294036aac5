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
use luthier_store::{ErrorKind, KeyRange, RangeRequest, Result, Revision, Store, StoreExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{cmp::Ordering, fmt};

/// The record is stored as an object, so that each view has the one of its revision. No route
/// serves this resource, and a custom resource's group must have a dot.
pub(crate) const RESOURCE: &str = "luthier/timelines";
const NAME: &str = "cluster";
const API_VERSION: &str = "luthier/v1";
const NAMESPACES: &str = "/namespaces";

const MAX_TIMELINES: usize = 256;
/// The number of times that a write with an unknown outcome is repeated.
const MAX_REPEATS: u32 = 3;
/// Half of the customary `--bump-revision 1000000000`, since a client is ahead of the snapshot.
const MIN_BUMP_REVISIONS: u64 = 500_000_000;

/// Begins a timeline that continues the history in `store`.
///
/// # Errors
/// Returns the store's error.
pub async fn begin(env: &Env, store: &dyn Store) -> Result<()> {
    append(env, store, |record| record).await
}

/// Begins a timeline that all clients of this cluster accept, whatever they have seen. They then
/// refuse the servers that still have the former history.
///
/// # Errors
/// Returns the store's error.
pub async fn begin_after_restore(env: &Env, store: &dyn Store) -> Result<()> {
    // A count would not do: a snapshot does not know the restores that came after it.
    let now_millis = env.wall().0 / 1_000_000;
    let restart = move |record: Record| Record {
        restored_at: now_millis.max(record.restored_at.saturating_add(1)),
        ..Record::default()
    };
    append(env, store, restart).await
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
    let Some(seen) = Position::parse(position) else {
        return Ok(None);
    };

    let stored = store.get(store_key(NAMESPACES, "default")).await?;
    let namespace = stored
        .and_then(|kv| Object::new(NAMESPACES, "default", kv.value.clone(), kv.modified.0).ok());
    if namespace.is_none_or(|namespace| namespace.uid() != seen.cluster) {
        return Ok(Some(Mismatch::OtherCluster));
    }

    let request = RangeRequest::new(KeyRange::one(store_key(RESOURCE, NAME)));
    let found = store.range(request).await?;
    let record = found
        .kvs
        .first()
        .and_then(|kv| Record::decode(&kv.value, kv.modified.0));
    let record = record.unwrap_or_default();
    if record.continues(&seen, found.revision.0) {
        return Ok(None);
    }

    // Leases that expire would take the store past the lost revisions within the same timeline.
    if record.timeline_at(seen.revision) == Some(seen.timeline)
        && let Err(error) = begin(env, store).await
    {
        tracing::warn!("cannot record that the store went back: {error}");
    }
    Ok(Some(Mismatch::WentBack))
}

async fn append(env: &Env, store: &dyn Store, prepare: impl Fn(Record) -> Record) -> Result<()> {
    let key = store_key(RESOURCE, NAME);
    let mut rng = env.fresh_rng(&format!("timeline {}", env.wall().0));
    let id = format!("{:016x}", rng.next_u64());

    let mut repeats = 0;
    loop {
        let stored = store.get(key.clone()).await?;
        let seen = stored.as_ref().map_or(Revision(0), |kv| kv.modified);
        let record = stored.and_then(|kv| Record::decode(&kv.value, seen.0));
        let mut record = prepare(record.unwrap_or_default());
        record.push(id.clone());

        let object = json!({
            "kind": "Timelines", "apiVersion": API_VERSION,
            "metadata": { "name": NAME }, "record": record,
        });
        match store.update(key.clone(), seen, object.to_string()).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => {}
            // Leaders change while servers restart. A timeline that is listed twice does no harm.
            Err(error) if *error.kind() == ErrorKind::Indeterminate && repeats < MAX_REPEATS => {
                repeats += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// The timelines since the last restore, the oldest first.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    /// The time of that restore in milliseconds since 1970, or 0.
    restored_at: u64,
    timelines: Vec<Timeline>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Timeline {
    id: String,
    /// The first revision. The newest timeline is stored with 0, and begins at the record's own.
    from: u64,
}

impl Record {
    /// Returns the record in `view`, if a timeline was ever begun.
    pub(crate) fn of(view: &View) -> Option<Self> {
        let object = view.collection(RESOURCE).get_key(NAME)?;
        Self::decode(object.stored(), object.revision())
    }

    fn decode(json: &[u8], revision: u64) -> Option<Self> {
        #[derive(Deserialize)]
        struct Stored {
            record: Record,
        }
        let stored = serde_json::from_slice::<Stored>(json).inspect_err(|error| {
            tracing::error!("cannot read the cluster's timelines, which start anew: {error}");
        });
        let mut record = stored.ok()?.record;
        record.timelines.last_mut()?.from = revision;
        Some(record)
    }

    fn push(&mut self, id: String) {
        if self.timelines.len() >= MAX_TIMELINES {
            self.timelines.remove(0);
        }
        self.timelines.push(Timeline { id, from: 0 });
    }

    fn timeline_at(&self, revision: u64) -> Option<&str> {
        let found = self.timelines.iter().rfind(|one| one.from <= revision);
        found.map(|timeline| timeline.id.as_str())
    }

    /// Returns the position of `view`.
    pub(crate) fn position<'a>(&'a self, view: &'a View) -> Option<Position<'a>> {
        Some(Position {
            // The cache may still lack the namespace that another server has just created.
            cluster: Some(cluster_id(view)).filter(|id| !id.is_empty())?,
            restored_at: self.restored_at,
            revision: view.revision(),
            timeline: self.timeline_at(view.revision())?,
        })
    }

    /// Checks that `view` includes everything up to `seen`, or replaces it by a restore.
    pub(crate) fn compare(&self, view: &View, seen: &Position<'_>) -> Option<Mismatch> {
        if seen.cluster != cluster_id(view) {
            return Some(Mismatch::OtherCluster);
        }
        (!self.continues(seen, view.revision())).then_some(Mismatch::WentBack)
    }

    fn continues(&self, seen: &Position<'_>, revision: u64) -> bool {
        match self.restored_at.cmp(&seen.restored_at) {
            Ordering::Greater => return true,
            Ordering::Less => return false,
            Ordering::Equal => {}
        }
        match revision.checked_sub(seen.revision) {
            None => false,
            Some(MIN_BUMP_REVISIONS..) => true,
            Some(_) => match self.timeline_at(seen.revision) {
                Some(timeline) => timeline == seen.timeline,
                None => self.timelines.len() >= MAX_TIMELINES,
            },
        }
    }
}

/// Returns the UID of the namespace `default`. It cannot be deleted, and the stores and snapshots of
/// every release have it.
fn cluster_id(view: &View) -> &str {
    let namespace = view.collection(NAMESPACES).get_key("default");
    namespace.map_or("", |namespace| namespace.uid())
}

/// The reason why a server must not serve a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mismatch {
    /// The store holds another cluster, or none.
    OtherCluster,
    /// The store has lost revisions without a restore.
    WentBack,
}

/// A point in a cluster's history. Its text is the fields in this order, with `;` between them.
#[derive(Debug)]
pub(crate) struct Position<'a> {
    pub(crate) cluster: &'a str,
    restored_at: u64,
    pub(crate) revision: u64,
    timeline: &'a str,
}

impl<'a> Position<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut fields = text.split(';');
        Some(Self {
            cluster: fields.next()?,
            restored_at: fields.next()?.parse().ok()?,
            revision: fields.next()?.parse().ok()?,
            timeline: fields.next()?,
        })
    }
}

impl fmt::Display for Position<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{};{};{};{}",
            self.cluster, self.restored_at, self.revision, self.timeline
        )
    }
}
