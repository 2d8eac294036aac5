//! The check that a store still has all that a server has seen of it.

use crate::{Error, Folder};
use luthier_env::{Cancel, Env, lock};
use luthier_store::{self as store, ErrorKind, KeyRange, RangeRequest, Revision, Store};
use luthier_store_recovery::{Position, Timelines, Witness};
use std::sync::{Arc, Mutex};

/// The most revisions by which a response of the store is ahead of the server's saved position.
pub(super) const UNSAVED_REVISIONS: u64 = 4096;
/// A jump by which `etcdutl snapshot restore --bump-revision` is recognized.
const MIN_BUMP_REVISIONS: u64 = 500_000_000;

/// A [`SharedMember`](crate::SharedMember)'s memory of its store, which others can empty or restore
/// at any time.
#[derive(Debug)]
pub struct Continuity {
    env: Env,
    pub(super) store: Arc<dyn Store>,
    cluster: String,
    timelines: Timelines,
    witness: Witness,
    seen: Mutex<Seen>,
    saving: futures::lock::Mutex<()>,
    pub(super) broken: Cancel,
}

#[derive(Debug, Default)]
struct Seen {
    /// The highest revision of any response, or 0.
    newest: u64,
    /// The highest revision that a start after a loss would skip.
    covered: u64,
    /// The newest known write.
    write: Option<(Revision, KeyRange)>,
    /// The newest before the last confirmation. Its absence reveals a restore after which other
    /// writers have raised the revision again.
    landmark: Option<(Revision, KeyRange)>,
}

impl Continuity {
    pub(super) fn new(folder: &Folder, store: Arc<dyn Store>, cluster: &str) -> Self {
        Self {
            env: folder.env.clone(),
            store,
            cluster: cluster.to_owned(),
            timelines: Timelines::at(format!("{}/timelines", folder.system)),
            witness: folder.witness(),
            seen: Mutex::default(),
            saving: futures::lock::Mutex::default(),
            broken: Cancel::new(),
        }
    }

    /// Confirms that earlier reads were of this cluster's store, and that it had lost nothing. Call
    /// it before an agent is told to stop work, or that it was removed. It takes two reads.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the store is, or if it was emptied or
    /// restored. The member's store has then [failed](Store::failed).
    pub async fn confirm(&self) -> crate::Result<()> {
        self.advance().await.map(drop).map_err(Error::store)
    }

    /// Confirms the store, and saves its position.
    pub(super) async fn save(&self) -> store::Result<()> {
        let revision = self.advance().await?;
        let witness = self.witness.clone();
        let saved = self.env.blocking(move || witness.save()).await;
        saved.map_err(|e| store::Error::new(ErrorKind::Unavailable, "save").with_source(e))?;

        let mut seen = lock(&self.seen);
        seen.covered = seen.covered.max(revision.0 + UNSAVED_REVISIONS);
        Ok(())
    }

    /// Returns the lowest revision that the response to a new request may have.
    pub(super) fn floor(&self) -> store::Result<u64> {
        if self.broken.is_cancelled() {
            return Err(self.fail());
        }
        Ok(lock(&self.seen).newest)
    }

    /// Checks the revision of a response, and returns once no loss would make it be used again.
    pub(super) async fn accept(&self, floor: u64, revision: Revision) -> store::Result<()> {
        self.check(floor, revision)?;
        let is_covered = || revision.0 <= lock(&self.seen).covered;
        if !is_covered() {
            let _turn = self.saving.lock().await;
            if !is_covered() {
                Box::pin(self.save()).await?;
            }
        }
        Ok(())
    }

    /// Notes that `key` was put at `revision`.
    pub(super) fn note_write(&self, key: KeyRange, revision: Revision) {
        let mut seen = lock(&self.seen);
        if revision > seen.write.as_ref().map_or(Revision(0), |it| it.0) {
            seen.write = Some((revision, key));
        }
    }

    /// Gives the store up, and returns the error of all further requests.
    pub(super) fn fail(&self) -> store::Error {
        self.broken.cancel();
        let why = "the store was emptied or restored while this server ran; start the server again";
        store::Error::new(ErrorKind::Corrupt, "use")
            .with_subject("the store")
            .with_source(why)
    }

    /// Moves the position to the store's revision, if the store includes the last one.
    async fn advance(&self) -> store::Result<Revision> {
        let floor = self.floor()?;
        let last = self.witness.position().unwrap_or_default();
        let write = lock(&self.seen).write.clone();
        let both =
            futures::future::try_join(self.timelines.read(&*self.store), self.find_landmark());
        let ((history, revision), ()) = both.await?;
        self.check(floor, revision)?;

        // The ID of a timeline is random, so it identifies the cluster too.
        if Position::parse(&last).is_some_and(|last| !history.includes(&last, revision.0)) {
            return Err(self.fail());
        }
        if let Some(position) = history.position(&self.cluster, revision.0) {
            let advanced = self.witness.advance(&position.to_string(), false);
            advanced.map_err(|_| self.fail())?;
        }

        let mut seen = lock(&self.seen);
        if write.as_ref().map(|it| it.0) > seen.landmark.as_ref().map(|it| it.0) {
            seen.landmark = write;
        }
        Ok(revision)
    }

    /// Fails if the store's history lacks the landmark.
    async fn find_landmark(&self) -> store::Result<()> {
        let Some((revision, key)) = lock(&self.seen).landmark.clone() else {
            return Ok(());
        };
        let read = RangeRequest::new(key)
            .with_revision(revision)
            .with_keys_only();
        match self.store.range(read).await {
            Ok(found) if found.kvs.iter().any(|kv| kv.modified == revision) => Ok(()),
            Ok(_) => Err(self.fail()),
            Err(error) => match error.kind() {
                ErrorKind::Compacted { .. } => Ok(()),
                ErrorKind::Future { .. } => Err(self.fail()),
                _ => Err(error),
            },
        }
    }

    fn check(&self, floor: u64, revision: Revision) -> store::Result<()> {
        let skipped = self.store.skipped_revisions();
        let ahead = skipped.distance(Revision(floor), revision);
        if floor > 0 && ahead.is_none_or(|ahead| ahead >= MIN_BUMP_REVISIONS) {
            return Err(self.fail());
        }
        let mut seen = lock(&self.seen);
        seen.newest = seen.newest.max(revision.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SharedMember;
    use luthier_env::MemoryDisk;
    use luthier_store::{MemoryStore, StoreExt, StoreWrapper, WrappedStore};
    use std::sync::OnceLock;

    /// A store, and its replacement.
    #[derive(Debug)]
    struct Replaceable(MemoryStore, OnceLock<MemoryStore>);

    impl StoreWrapper for Replaceable {
        fn inner(&self) -> &dyn Store {
            self.1.get().unwrap_or(&self.0)
        }
    }

    async fn start(env: &Env, disk: &MemoryDisk, store: Arc<dyn Store>) -> SharedMember {
        let folder = Folder::open(env, Arc::new(disk.clone()), "server", "test").unwrap();
        SharedMember::builder(folder, store).start().await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_survives_a_compaction_and_fails_once_the_timelines_are_deleted() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let member = start(&env, &MemoryDisk::new(), store.clone()).await;
        member.store().put("work", "1").await.unwrap();
        member.continuity().confirm().await.unwrap();
        store.delete("work").await.unwrap();
        member.continuity().confirm().await.unwrap();
        store
            .compact(store.put("other", "1").await.unwrap())
            .await
            .unwrap();
        member.continuity().confirm().await.unwrap();

        store.delete("test/timelines").await.unwrap();
        member.continuity().confirm().await.unwrap_err();
        member.store().get("work").await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_fails_after_a_restore_that_other_writers_have_overtaken() {
        let env = Env::simulated(1);
        let store = Arc::new(WrappedStore(Replaceable(
            MemoryStore::new(&env),
            OnceLock::new(),
        )));
        let member = start(&env, &MemoryDisk::new(), store.clone()).await;
        let lost = member.store().put("work", "1").await.unwrap();
        member.continuity().confirm().await.unwrap();

        let restored = MemoryStore::new(&env);
        let timelines = store.get("test/timelines").await.unwrap().unwrap();
        let copied = restored.put(timelines.key, timelines.value).await.unwrap();
        assert_eq!(copied, timelines.modified);
        while restored.put("other", "1").await.unwrap() <= lost {}
        store.0.1.set(restored).unwrap();

        member.store().put("later", "1").await.unwrap();
        member.continuity().confirm().await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn revisions_of_a_burst_before_a_crash_are_not_used_again() {
        let env = Env::simulated(1);
        let disk = MemoryDisk::new();
        let member = start(&env, &disk, Arc::new(MemoryStore::new(&env))).await;
        let store = member.store().clone();
        let mut lost = Revision(0);
        while lost.0 < UNSAVED_REVISIONS + 500 {
            lost = store.put("work", "1").await.unwrap();
        }
        drop(member);

        let member = start(&env, &disk, Arc::new(MemoryStore::new(&env))).await;
        assert!(member.store().put("work", "1").await.unwrap() > lost);
    }
}
