//! A server of a cluster whose store is supplied by the program.

mod continuity;
mod guard;
mod sealed;
mod start;

pub use continuity::Continuity;
pub use start::SharedMemberBuilder;

use crate::{Authority, Folder, Roster, member::POSITION_INTERVAL};
use guard::Guard;
use luthier_env::{Env, Task};
use luthier_macros::compiled_once;
use luthier_store::Store;
use luthier_store_raft::Tls;
use std::{fmt, sync::Arc};

/// A server of a cluster on any [`Store`] that all its servers reach, such as etcd.
///
/// It takes the place of a [`Member`](crate::Member). A folder serves only one of the two.
///
/// # Guarantees
/// - It does not start on an empty, older or foreign store, unless that [`Loss`](crate::Loss) is
///   accepted. A [volatile](Store::is_volatile) store may be empty.
/// - If the store goes back in time while the server runs, [`store`](Self::store)
///   [fails](Store::failed): within 5 s, and at the next [confirmation](Continuity::confirm).
/// - The store has the keys, encrypted with the first server token until that is revoked. So this
///   token and the store's own backup restore the cluster.
pub struct SharedMember {
    store: Arc<dyn Store>,
    authority: Arc<Authority>,
    roster: Roster,
    tls: Tls,
    continuity: Arc<Continuity>,
    task: Task<()>,
    folder: Folder,
}

impl SharedMember {
    /// Returns the settings of a server with its identity in `folder`. If neither that nor `store`
    /// has a cluster, it founds one.
    pub fn builder(folder: Folder, store: Arc<dyn Store>) -> SharedMemberBuilder {
        SharedMemberBuilder::new(folder, store)
    }

    /// Returns the store. This crate uses the [keys of a member](crate::Member::store), and
    /// `SYSTEM/keys` and `SYSTEM/skipped`.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Returns the check that the store was not emptied or restored.
    pub fn continuity(&self) -> &Arc<Continuity> {
        &self.continuity
    }

    /// Returns the authority for tokens and callers.
    pub fn authority(&self) -> &Arc<Authority> {
        &self.authority
    }

    /// Returns the cluster's agents.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the settings whose [`Tls::server`] serves callers.
    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Saves the server's position, and unlocks the folder. The store stays open.
    #[compiled_once]
    pub async fn stop(self) {
        self.task.abort();
        let env = &self.folder.env;
        let saving = self.continuity.save();
        if env.timeout(POSITION_INTERVAL, saving).await.is_err() {
            tracing::warn!("the store does not respond, so the last position is not saved");
        }
    }
}

impl Drop for SharedMember {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for SharedMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedMember").finish_non_exhaustive()
    }
}

/// Saves the server's position for as long as the store continues it.
async fn keep_remembering(env: Env, continuity: Arc<Continuity>) {
    while !continuity.broken.is_cancelled() {
        env.sleep(POSITION_INTERVAL).await;
        let _ = continuity.save().await; // callers report an outage
    }
}
