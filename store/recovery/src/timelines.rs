//! The record by which a server recognizes that its store lacks what a client has seen.

use crate::{Mismatch, Position};
use bytes::Bytes;
use luthier_env::Env;
use luthier_store::{
    ErrorKind, KeyRange, RangeRequest, Result, Revision, SkippedRevisions, Store, StoreExt,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::cmp::Ordering;

const MAX_TIMELINES: usize = 256;
/// The number of times that a write with an unknown outcome is repeated.
const MAX_REPEATS: u32 = 3;
/// Half of the customary `--bump-revision 1000000000`, since a client is ahead of the snapshot.
const MIN_BUMP_REVISIONS: u64 = 500_000_000;

/// The key of a store that holds its [`History`].
///
/// A store that went back in time soon reaches the same revisions with other writes. So each start
/// of a server begins a *timeline* with a random ID, and a client remembers a revision together
/// with its timeline, as Raft pairs an index with its term.
///
/// # Errors
/// Each method returns the store's error.
#[derive(Clone, Debug)]
pub struct Timelines {
    key: Bytes,
    fields: Map<String, Value>,
}

/// The outcome of [`Timelines::start`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Start {
    /// The timeline has begun, so the server can forget that its store was restored.
    Recorded,
    /// The store is full, which is logged. The server should run, since only then can it free space.
    Unrecorded,
    /// The server must not serve this store.
    Refused(Mismatch),
}

impl Timelines {
    /// Refers to the JSON object at `key`, whose field `record` has the history.
    pub fn at(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            fields: Map::new(),
        }
    }

    /// Adds a constant field to that object, for a store whose values all have one shape.
    #[must_use]
    pub fn with_field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(name.to_owned(), value.into());
        self
    }

    /// [Verifies](Self::verify) the store of a starting server, and begins its timeline. A store that
    /// `is_restored`, or whose loss the operator accepts, may lack what the server had `seen`.
    pub async fn start(
        &self,
        env: &Env,
        store: &dyn Store,
        cluster: &str,
        seen: &str,
        is_restored: bool,
    ) -> Result<Start> {
        let begun = match self.verify(env, store, cluster, seen).await? {
            None | Some(Mismatch::WentBack) if is_restored => {
                self.begin_after_restore(env, store).await
            }
            None => self.begin(env, store).await,
            Some(mismatch) => return Ok(Start::Refused(mismatch)),
        };
        match begun {
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                tracing::warn!(
                    "cannot record this start in the store: {error}. After a restore, free some \
                     space and restart, or agents do not accept this server"
                );
                Ok(Start::Unrecorded)
            }
            begun => begun.map(|()| Start::Recorded),
        }
    }

    /// Begins a timeline that continues the history in `store`.
    pub async fn begin(&self, env: &Env, store: &dyn Store) -> Result<()> {
        self.append(env, store, |record| record).await
    }

    /// Begins a timeline that all clients of this cluster accept, whatever they have seen. They
    /// then refuse the servers that still have the former history.
    pub async fn begin_after_restore(&self, env: &Env, store: &dyn Store) -> Result<()> {
        // A count would not do: a snapshot does not know the restores that came after it.
        let now_millis = env.wall().0 / 1_000_000;
        let restart = move |record: History| History {
            restored_at: now_millis.max(record.restored_at.saturating_add(1)),
            ..History::default()
        };
        self.append(env, store, restart).await
    }

    /// Returns the history, and the store's current revision.
    pub async fn read(&self, store: &dyn Store) -> Result<(History, Revision)> {
        let request = RangeRequest::new(KeyRange::one(self.key.clone()));
        let found = store.range(request).await?;
        let history = found
            .kvs
            .first()
            .and_then(|kv| History::decode(&kv.value, kv.modified.0));
        let history = history.unwrap_or_default();
        Ok((
            history.with_skipped(store.skipped_revisions()),
            found.revision,
        ))
    }

    /// Checks that `store`, which holds `cluster`, has all up to the [`Position`] that a server had
    /// `seen` when it last ran. An empty or malformed position passes.
    ///
    /// Call it before [`begin`](Self::begin). Otherwise starts that are refused again and again
    /// would push the evidence out of the record.
    pub async fn verify(
        &self,
        env: &Env,
        store: &dyn Store,
        cluster: &str,
        seen: &str,
    ) -> Result<Option<Mismatch>> {
        let Some(seen) = Position::parse(seen) else {
            return Ok(None);
        };
        if seen.cluster != cluster {
            return Ok(Some(Mismatch::OtherCluster));
        }
        let (history, revision) = self.read(store).await?;
        if history.continues(&seen, revision.0) {
            return Ok(None);
        }

        // Leases that expire would take the store past the lost revisions within the same timeline.
        if history.timeline_at(seen.revision) == Some(seen.timeline)
            && let Err(error) = self.begin(env, store).await
        {
            tracing::warn!("cannot record that the store went back: {error}");
        }
        Ok(Some(Mismatch::WentBack))
    }

    async fn append(
        &self,
        env: &Env,
        store: &dyn Store,
        prepare: impl Fn(History) -> History,
    ) -> Result<()> {
        let key = &self.key;
        let mut rng = env.fresh_rng(&format!("timeline {}", env.wall().0));
        let id = format!("{:016x}", rng.next_u64());

        let mut repeats = 0;
        loop {
            let stored = store.get(key.clone()).await?;
            let seen = stored.as_ref().map_or(Revision(0), |kv| kv.modified);
            let record = stored.and_then(|kv| History::decode(&kv.value, seen.0));
            let mut record = prepare(record.unwrap_or_default());
            record.push(id.clone());

            let mut object = Value::Object(self.fields.clone());
            object["record"] = json!(record);
            match store.update(key.clone(), seen, object.to_string()).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                // Leaders change while servers restart. A timeline that is listed twice does no harm.
                Err(error)
                    if *error.kind() == ErrorKind::Indeterminate && repeats < MAX_REPEATS =>
                {
                    repeats += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// The timelines since the last restore, the oldest first.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// The time of that restore in milliseconds since 1970, or 0.
    restored_at: u64,
    timelines: Vec<Timeline>,
    #[serde(skip)]
    skipped: SkippedRevisions,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Timeline {
    id: String,
    /// The first revision. The newest timeline is stored with 0, and begins at the record's own.
    from: u64,
}

impl History {
    /// Returns the time of the last restore in milliseconds since 1970, or 0.
    pub fn restored_at(&self) -> u64 {
        self.restored_at
    }

    /// Sets the store's [skipped revisions](Store::skipped_revisions), as [`Timelines::read`] does.
    /// They do not count as a restore, and a position among them was lost.
    #[must_use]
    pub fn with_skipped(mut self, skipped: SkippedRevisions) -> Self {
        self.skipped = skipped;
        self
    }

    /// Returns the revisions that [`with_skipped`](Self::with_skipped) has set.
    pub fn skipped(&self) -> &SkippedRevisions {
        &self.skipped
    }

    /// Returns the position at `revision`, unless that precedes all timelines. The ID `cluster`
    /// must have no `;`.
    pub fn position<'a>(&'a self, cluster: &'a str, revision: u64) -> Option<Position<'a>> {
        Some(Position {
            cluster,
            restored_at: self.restored_at,
            revision,
            timeline: self.timeline_at(revision)?,
        })
    }

    /// Returns whether a store with this history and at `revision` includes everything up to
    /// `seen`, or replaces it by a restore. A jump of 500 million revisions counts as a restore,
    /// because that is how etcd marks one.
    pub fn continues(&self, seen: &Position<'_>, revision: u64) -> bool {
        match self.restored_at.cmp(&seen.restored_at) {
            Ordering::Greater => return true,
            Ordering::Less => return false,
            Ordering::Equal => {}
        }
        match self.revisions_since(seen, revision) {
            None => false,
            Some(MIN_BUMP_REVISIONS..) => true,
            Some(_) => match self.timeline_at(seen.revision) {
                Some(timeline) => timeline == seen.timeline,
                None => self.timelines.len() >= MAX_TIMELINES,
            },
        }
    }

    /// Returns whether such a store is known to have every write up to `seen`, so that a key which
    /// existed then and is missing now was deleted. After a restore it is not.
    pub fn includes(&self, seen: &Position<'_>, revision: u64) -> bool {
        let ahead = self.revisions_since(seen, revision);
        self.restored_at == seen.restored_at
            && ahead.is_some_and(|ahead| ahead < MIN_BUMP_REVISIONS)
            && self.timeline_at(seen.revision) == Some(seen.timeline)
    }

    /// Decodes the value of a [`Timelines`] key that was last changed at `revision`. A damaged one
    /// is logged.
    pub fn decode(json: &[u8], revision: u64) -> Option<Self> {
        #[derive(Deserialize)]
        struct Stored {
            record: History,
        }
        let stored = serde_json::from_slice::<Stored>(json).inspect_err(|error| {
            tracing::error!("cannot read the cluster's timelines, which start anew: {error}");
        });
        let mut record = stored.ok()?.record;
        record.timelines.last_mut()?.from = revision;
        Some(record)
    }

    fn revisions_since(&self, seen: &Position<'_>, revision: u64) -> Option<u64> {
        self.skipped
            .distance(Revision(seen.revision), Revision(revision))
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
}
