//! The start of a server on a shared store, and the checks that its folder belongs to that store.

use super::{
    Continuity, Guard, SharedMember, continuity::UNSAVED_REVISIONS, keep_remembering, sealed,
};
use crate::{
    Authority, Error, ErrorKind, Folder, Keys, Loss, Result, Role, Roster,
    identity::{Identity, Stage},
    keys::Signer,
};
use futures::future::try_join_all;
use luthier_env::{Impact, error_chain};
use luthier_macros::compiled_once;
use luthier_pki::JoinToken;
use luthier_store::{
    Compare, Delete, KeyRange, KeyValue, Put, Revision, Store, StoreExt, Txn, WrappedStore,
};
use luthier_store_recovery::{Position, Start, Timelines};
use std::{sync::Arc, time::Duration};

const RETRY_DELAY: Duration = Duration::from_millis(500);
const CONCURRENT_SKIPS: u64 = 256;

/// The settings of a [`SharedMember`].
#[derive(Debug)]
#[must_use = "nothing runs before start()"]
pub struct SharedMemberBuilder {
    folder: Folder,
    store: Arc<dyn Store>,
    join: Option<Keys>,
    accepted: Vec<Loss>,
}

impl SharedMemberBuilder {
    pub(super) fn new(folder: Folder, store: Arc<dyn Store>) -> Self {
        Self {
            folder,
            store,
            join: None,
            accepted: vec![],
        }
    }

    /// Returns the keys in the folder, or else those in the store if `token` decrypts them. A
    /// joining server that finds none must fetch them from another.
    ///
    /// # Errors
    /// Fails if the folder cannot be read, or the store has failed.
    #[compiled_once]
    pub async fn find_keys(&self, token: &JoinToken) -> Result<Option<Keys>> {
        if let Some(stored) = self.load()?.filter(|it| it.stage != Stage::Founding) {
            return Ok(Some(stored.keys));
        }
        let stored = self.until_available(|| self.get("keys")).await?;
        Ok(stored.and_then(|kv| sealed::open(&kv.value, token)))
    }

    /// Joins the cluster that has `keys`.
    pub fn with_join(mut self, keys: Keys) -> Self {
        self.join = Some(keys);
        self
    }

    /// Gives up what was lost, instead of refusing to start. Use it for one start of one server,
    /// while the others are stopped. It has no effect again until after an attempt without it.
    pub fn with_accepted_loss(mut self, loss: Loss) -> Self {
        self.accepted.push(loss);
        self
    }

    /// Checks the store, and records this start in it. It waits while the store is unavailable.
    ///
    /// After a loss of data, it writes once for each lost revision, so that none is used twice. An
    /// etcd that is restored with `--bump-revision` needs neither that nor an accepted loss.
    ///
    /// # Errors
    /// - [`Lost`](ErrorKind::Lost) if the store is empty or older than this server remembers, or if
    ///   it has a cluster whose keys the server lacks.
    /// - [`Denied`](ErrorKind::Denied) if the folder or the store is not of the cluster to join.
    /// - [`Invalid`](ErrorKind::Invalid) if the folder is that of a [`Member`](crate::Member).
    /// - [`Failed`](ErrorKind::Failed) if the folder cannot be used, or the store has failed.
    #[compiled_once]
    pub async fn start(self) -> Result<SharedMember> {
        let signer = Arc::new(self.until_available(|| self.settle()).await?);
        let folder = self.folder;
        let env = &folder.env;
        let tls = signer.server_tls(env);
        let tls = tls.map_err(|e| Error::new(ErrorKind::Failed, "issue", "a certificate", e))?;

        let continuity = Arc::new(Continuity::new(&folder, self.store, &signer.cluster));
        let store = Arc::new(WrappedStore(Guard(continuity.clone())));
        let authority = Arc::new(Authority::new(
            env,
            store.clone(),
            signer.clone(),
            folder.system,
        ));
        let roster = Roster {
            env: env.clone(),
            store: store.clone(),
            signer,
            timelines: authority.timelines(),
            system: folder.system,
        };

        // After a failure, the first request to the store saves it.
        let _ = continuity.save().await;
        let saving = keep_remembering(env.clone(), continuity.clone());
        Ok(SharedMember {
            task: env.spawn("server position", saving),
            store,
            authority,
            roster,
            tls,
            continuity,
            folder,
        })
    }

    /// Makes one attempt at a start. It can be repeated after a failure at any point.
    async fn settle(&self) -> Result<Signer> {
        let stored = self.load()?;
        let has_served = stored
            .as_ref()
            .is_some_and(|it| it.stage != Stage::Founding);
        let mut identity = self.identity(stored).await?;
        let signer = Signer::new(identity.keys.clone())?;
        let accepts = |loss| self.accepted.contains(&loss) && !identity.accepted.contains(&loss);

        let owner = self.get("cluster").await?;
        let is_own = owner.as_ref().is_some_and(|kv| kv.value == quoted(&signer));
        let is_emptied = owner.is_none() && has_served;
        let may_be_empty = self.store.is_volatile() && self.join.is_none();
        if !is_own && !has_served && self.join.is_some() {
            let why = "this store is not the one that its servers use";
            return Err(Error::new(ErrorKind::Denied, "join", "the cluster", why));
        }
        if !is_own && owner.is_some() && !accepts(Loss::Keys) {
            let why = "its store has a cluster whose keys it lacks";
            return Err(Error::lost(Loss::Keys, why));
        }
        if is_emptied && !may_be_empty && !accepts(Loss::Store) {
            let why = "its store is empty, but it remembers a cluster";
            return Err(Error::lost(Loss::Store, why));
        }

        let is_restored = is_emptied || accepts(Loss::History);
        self.begin_timeline(&signer.cluster, is_restored).await?;
        if !is_own {
            // The store must never name keys that a crash could lose.
            self.folder.save(&identity).await?;
            self.claim(&signer, owner).await?;
        }

        identity.stage = Stage::Serving;
        identity.accepted.clone_from(&self.accepted);
        self.folder.save(&identity).await?;
        Ok(signer)
    }

    fn load(&self) -> Result<Option<Identity>> {
        let stored = self.folder.load::<Identity>()?;
        if stored.as_ref().is_some_and(|it| !it.shares_store) {
            let why = "its state is in Raft, and cannot move to a store that the program supplies: \
                       supply none, or use an empty directory";
            return Err(Error::new(ErrorKind::Invalid, "start", "the server", why));
        }
        Ok(stored)
    }

    async fn identity(&self, stored: Option<Identity>) -> Result<Identity> {
        let new = |keys, stage| Identity {
            shares_store: true,
            ..Identity::new(keys, stage)
        };
        // A server that lost the race to found the cluster can still join it.
        let stored = stored.filter(|it| it.stage != Stage::Founding || self.join.is_none());
        match (stored, &self.join) {
            (Some(stored), Some(keys)) if stored.keys != *keys => {
                let why = "the folder belongs to another cluster";
                Err(Error::new(ErrorKind::Denied, "join", "the cluster", why))
            }
            (Some(mut stored), _) => {
                // Even a start that is refused makes an acceptance usable again.
                stored.accepted.retain(|used| self.accepted.contains(used));
                self.folder.save(&stored).await?;
                Ok(stored)
            }
            (None, Some(keys)) => Ok(new(keys.clone(), Stage::Serving)),
            (None, None) => {
                let keys = Keys::generate(&self.folder.env, self.folder.system)?;
                Ok(new(keys, Stage::Founding))
            }
        }
    }

    async fn begin_timeline(&self, cluster: &str, mut is_restored: bool) -> Result<()> {
        let timelines = Timelines::at(self.key("timelines"));
        let (history, revision) = timelines.read(&*self.store).await.map_err(Error::store)?;
        let text = self.folder.witness().position().unwrap_or_default();
        let seen = Position::parse(&text).filter(|seen| seen.cluster == cluster);
        let is_included = seen.is_some_and(|seen| history.includes(&seen, revision.0));

        // Only a bumped revision continues a position that the history knows and does not include.
        is_restored |= seen.is_some_and(|seen| {
            history.restored_at() == seen.restored_at
                && history.position(cluster, seen.revision).is_some()
                && history.continues(&seen, revision.0)
                && !is_included
        });
        let text = seen.map_or("", |_| &text);
        let env = &self.folder.env;
        if is_restored {
            // This records the loss, which the skipped revisions would hide after a crash.
            let verified = timelines.verify(env, &*self.store, cluster, text).await;
            verified.map_err(Error::store)?;
            let lost = seen.map_or(revision.0, |seen| seen.revision);
            self.skip(revision, lost + UNSAVED_REVISIONS).await?;
        } else if let Some(seen) = seen.filter(|it| it.restored_at < history.restored_at()) {
            // The server that has accepted the loss may have seen less.
            self.skip(revision, seen.revision + UNSAVED_REVISIONS)
                .await?;
        }

        let start = timelines.start(env, &*self.store, cluster, text, is_restored);
        match start.await.map_err(Error::store)? {
            Start::Refused(_) => Err(Error::lost(Loss::History, "its store went back in time")),
            Start::Unrecorded if is_restored => {
                let why = "the store is full";
                Err(Error::new(ErrorKind::Failed, "record", "the restore", why))
            }
            _ if is_included && !is_restored => Ok(()),
            _ => self.folder.forget_position(),
        }
    }

    /// Advances the store to the revision `target`. Revisions serve as IDs, which agents still hold.
    async fn skip(&self, from: Revision, target: u64) -> Result<()> {
        let mut left = target.saturating_sub(from.0);
        tracing::info!(revisions = left, "skipping the store's lost revisions");
        while left > 0 {
            let count = left.min(CONCURRENT_SKIPS);
            let writes = (0..count).map(|_| self.store.put(self.key("skipped"), "null"));
            let written = try_join_all(writes).await.map_err(Error::store)?;
            // A store that skips revisions by itself may cover the rest in one step.
            left = target.saturating_sub(written.into_iter().max().unwrap_or(from).0);
        }
        Ok(())
    }

    /// Marks the store as this cluster's, unless its `owner` has changed.
    async fn claim(&self, signer: &Signer, owner: Option<KeyValue>) -> Result<()> {
        let seen = owner.map_or(Revision(0), |kv| kv.modified);
        let keys = sealed::seal(&self.folder.env, &signer.keys, signer.token(Role::Server));
        let claim = Txn::new()
            .when(Compare::modified(self.key("cluster"), seen))
            .then(Put::new(self.key("cluster"), quoted(signer)))
            .then(Put::new(self.key("keys"), keys))
            .then(Delete::new(KeyRange::prefix(self.key("tokens/"))));
        if self.store.txn(claim).await.map_err(Error::store)?.succeeded {
            return Ok(());
        }
        let why = "another server has just claimed it";
        Err(Error::new(ErrorKind::Unavailable, "use", "the store", why))
    }

    async fn until_available<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let env = &self.folder.env;
        let check = env.check("store", "starting the server", Impact::Unready);
        loop {
            match attempt().await {
                Err(e) if e.kind() == ErrorKind::Unavailable => check.failed(error_chain(&e)),
                result => return result,
            }
            if let Ok(cause) = env.timeout(RETRY_DELAY, self.store.failed()).await {
                return Err(Error::new(ErrorKind::Failed, "use", "the store", cause));
            }
        }
    }

    async fn get(&self, name: &str) -> Result<Option<KeyValue>> {
        self.store.get(self.key(name)).await.map_err(Error::store)
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.folder.system)
    }
}

/// Returns the cluster's ID as JSON.
fn quoted(signer: &Signer) -> String {
    format!("\"{}\"", signer.cluster)
}
