//! A running server's share of its cluster.

mod start;

pub use start::{MemberBuilder, PreparedMember};

use crate::{Authority, Backups, Error, ErrorKind, Folder, Result, Roster, backup::Saver, marks};
use futures::future::BoxFuture;
use luthier_env::{Disk, Env, Task, error_chain};
use luthier_macros::compiled_once;
use luthier_store_raft::RaftStore;
use luthier_store_recovery::Witness;
use std::{fmt, sync::Arc, time::Duration};

/// The age of the writes whose loss a server may miss after a crash. Its callers still notice.
pub(crate) const POSITION_INTERVAL: Duration = Duration::from_secs(5);

/// A member of a cluster's Raft store, with the cluster's keys.
///
/// # Guarantees
/// A server never serves an empty, older or foreign store under its cluster's CA, unless that
/// [`Loss`](crate::Loss) is accepted. If its folder went back in time together with its store, it
/// starts, and refuses the callers that have seen more.
pub struct Member {
    store: Arc<RaftStore>,
    authority: Arc<Authority>,
    roster: Roster,
    saver: Arc<Saver>,
    witness: Witness,
    tasks: Vec<Task<()>>,
    folder: Folder,
}

impl Member {
    /// Returns the settings of a server with its identity in `folder`, and its Raft log on `store`.
    /// If both are empty, it founds a cluster.
    pub fn builder(folder: Folder, store: Arc<dyn Disk>) -> MemberBuilder {
        MemberBuilder::new(folder, store)
    }

    /// Makes a stopped server the only member of its cluster, after a majority is lost for good.
    /// Others can then join it with empty stores.
    ///
    /// Writes that had not reached this server are lost, so callers take it for a
    /// [restore](crate::Backup::restore), with the same guarantees.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if there is no store, [`Damaged`](ErrorKind::Damaged) if
    /// it is, and [`Failed`](ErrorKind::Failed) if it has no data yet or cannot be written.
    #[compiled_once(Self)]
    pub async fn recover(folder: &Folder, store: Arc<dyn Disk>) -> Result<()> {
        if !RaftStore::exists_on(&*store).map_err(Error::opening)? {
            let why = "this server has none: recover another, or restore a backup";
            return Err(Error::new(ErrorKind::NotFound, "recover", "the store", why));
        }

        // The mark comes first, or a crash could leave a store that has lost writes unnoticed.
        let former = marks::get(&*store, marks::RESTORED)?;
        marks::set(&folder.env, &store, marks::RESTORED, Some("")).await?;
        if let Err(error) = RaftStore::recover_on(&folder.env, store.clone()).await {
            marks::set(&folder.env, &store, marks::RESTORED, former.as_deref()).await?;
            return Err(Error::opening(error));
        }
        marks::set(&folder.env, &folder.disk, marks::PEERS, None).await
    }

    /// Returns the store. Below `SYSTEM/`, this crate uses `cluster`, `timelines`, `tokens/`,
    /// `agents/`, `renewed/` and `removed/`.
    pub fn store(&self) -> &Arc<RaftStore> {
        &self.store
    }

    /// Returns the authority for tokens and callers.
    pub fn authority(&self) -> &Arc<Authority> {
        &self.authority
    }

    /// Returns the cluster's agents.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Saves a backup now, and returns its name. It counts towards the retention.
    ///
    /// # Errors
    /// [`Failed`](crate::ErrorKind::Failed) without a quorum, or if the file cannot be written.
    #[compiled_once]
    pub async fn back_up(&self, backups: &Backups) -> Result<String> {
        self.saver.save(backups).await
    }

    /// Returns a function that does as [`back_up`](Self::back_up), without borrowing the member.
    #[doc(hidden)]
    pub fn backing_up(
        &self,
        backups: Backups,
    ) -> impl Fn() -> BoxFuture<'static, Result<String>> + Send + Sync + use<> {
        let saver = self.saver.clone();
        move || {
            let saver = saver.clone();
            let backups = backups.clone();
            Box::pin(async move { saver.save(&backups).await })
        }
    }

    /// Hands over leadership, closes the store and unlocks the folder.
    #[compiled_once]
    pub async fn stop(self) {
        self.tasks.iter().for_each(Task::abort);
        let Folder { env, disk, .. } = &self.folder;
        remember(env, disk, &self.store, &self.authority, &self.witness).await;
        self.store.close().await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.tasks.iter().for_each(Task::abort);
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Member({})", self.store.member())
    }
}

async fn keep_remembering(
    env: Env,
    folder: Arc<dyn Disk>,
    store: Arc<RaftStore>,
    authority: Arc<Authority>,
    witness: Witness,
) {
    loop {
        env.sleep(POSITION_INTERVAL).await;
        remember(&env, &folder, &store, &authority, &witness).await;
    }
}

/// Saves what a later start must know if the store is lost: its position, and whether it has peers.
async fn remember(
    env: &Env,
    folder: &Arc<dyn Disk>,
    store: &RaftStore,
    authority: &Authority,
    witness: &Witness,
) {
    let peers = store.has_peers().await.then_some("");
    if let Err(error) = marks::set(env, folder, marks::PEERS, peers).await {
        tracing::warn!(
            error = error_chain(&error),
            "cannot record whether there are other servers"
        );
    }
    save_position(env, authority, witness).await;
}

pub(crate) async fn save_position(env: &Env, authority: &Authority, witness: &Witness) {
    if let Some(position) = authority.position().await
        && witness.advance(&position, false).is_ok()
    {
        let witness = witness.clone();
        if let Err(error) = env.blocking(move || witness.save()).await {
            tracing::debug!("the position was not saved: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::MemoryDisk;
    use luthier_store_raft::{Network, Options, testing::SimulatedNetwork};
    use std::task::Poll;

    #[tokio::test(start_paused = true)]
    async fn server_that_never_received_the_store_is_not_recovered() {
        let env = Env::simulated(1);
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
        let folder = Folder::open(&env, Arc::new(MemoryDisk::new()), "server", "pool").unwrap();
        let network = SimulatedNetwork::new(&env);
        let open = |disk, network| RaftStore::open_member(&env, disk, Options::default(), network);
        let seed = open(
            Arc::new(MemoryDisk::new()) as _,
            Network::new(network.at("a"), "a"),
        );
        let seed = seed.await.unwrap();

        // The joining server stops as soon as it has created its files.
        let joining = Network::new(network.at("b"), "b").with_join(["a"]);
        let mut joining = Box::pin(open(disk.clone(), joining));
        std::future::poll_fn(|cx| {
            assert!(joining.as_mut().poll(cx).is_pending());
            if RaftStore::exists_on(&*disk).unwrap() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        drop(joining);
        seed.close().await;
        env.sleep(Duration::from_secs(5)).await;

        let error = Member::recover(&folder, disk.clone()).await.unwrap_err();

        assert!(error.reason().contains("not finished joining"), "{error:?}");
        assert_eq!(marks::get(&*disk, marks::RESTORED).unwrap(), None);
    }
}
