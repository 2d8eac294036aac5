//! The early end of a term whose holder is gone, so that new work need not wait for its lease.
//!
//! The store fences the writes of the built-in loops, so a holder that was only cut off does no
//! harm. The user's loops may also act outside the store, and begin only when its lease has expired.

use crate::{
    Mirror,
    fleet::server::{
        backend::{Servers, address_of},
        records::{DEPOSED, LEADER},
    },
};
use luthier_env::{Env, MonotonicTime, error_chain};
use luthier_store::{Compare, Delete, KeyRange, KeyValue, Put, Result, Store, StoreExt, Txn};
use luthier_store_raft::RaftStore;
use serde::de::IgnoredAny;
use std::{convert::Infallible, sync::Arc, time::Duration};

/// Raft has no event for a member that falls silent.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which the holder must be inactive, which it is after a second without a message.
const GRACE: Duration = Duration::from_secs(1);

/// Ends the term that an earlier process of this server has left behind. Only the lock of a Raft
/// directory proves that the process has ended.
pub(super) async fn end_earlier_term(store: &dyn Store, servers: &Servers, address: &str) {
    let end = async {
        if let Some(term) = store.get(LEADER).await?.filter(|kv| kv.value == address) {
            store.txn(ending(&term)).await?;
        }
        Ok::<_, luthier_store::Error>(())
    };
    if matches!(servers, Servers::Raft(_))
        && let Err(error) = end.await
    {
        let cause = error_chain(&error);
        tracing::debug!(cause, "an earlier term of this server is left to expire");
    }
}

/// Ends each term whose holder has stopped responding to this server, while that leads Raft.
pub(super) async fn depose_silent_leaders(env: &Env, servers: &Servers) -> Infallible {
    let Servers::Raft(store) = servers else {
        return std::future::pending().await;
    };
    let mut suspect: Option<(KeyValue, MonotonicTime)> = None;
    loop {
        env.sleep(CHECK_INTERVAL).await;
        // A store that fails has its own health check, and the lease still ends the term.
        let term = term_of_inactive_member(store).await.unwrap_or_default();
        suspect = term.map(|term| {
            let same = suspect.filter(|(earlier, _)| earlier.modified == term.modified);
            (term, same.map_or(env.now(), |(_, since)| since))
        });

        if let Some((term, _)) = suspect.take_if(|(_, since)| env.now() - *since >= GRACE)
            && let Err(error) = depose(store, servers, &term).await
        {
            let cause = error_chain(&error);
            tracing::warn!(cause, "cannot end the term of a leader that is silent");
        }
    }
}

/// Waits until the leases of all deposed leaders have expired.
pub(super) async fn deposed_leaders_stopped(env: &Env, store: Arc<dyn Store>) {
    let deposed = Mirror::<IgnoredAny>::start(env, store, DEPOSED);
    deposed.refresh().await;
    deposed.until(<[_]>::is_empty).await;
}

async fn term_of_inactive_member(store: &RaftStore) -> Result<Option<KeyValue>> {
    if store.is_alone() {
        return Ok(None);
    }
    let mut inactive = store.replication().await?;
    inactive.retain(|_, progress| !progress.is_active);
    if inactive.is_empty() {
        return Ok(None);
    }

    let mut members = store.members().await?;
    members.retain(|member| inactive.contains_key(&member.id));
    let term = store.get(LEADER).await?;
    Ok(term.filter(|term| members.iter().any(|it| term.value == address_of(it))))
}

async fn depose(store: &RaftStore, servers: &Servers, term: &KeyValue) -> Result<()> {
    // A server of an earlier release would start the user's loops at once.
    if !servers.without_fixed_settings().await?.is_empty() {
        return Ok(());
    }
    let mark = Put::new(format!("{DEPOSED}{}", term.created), "{}").with_lease(term.lease);
    if store.txn(ending(term).then(mark)).await?.succeeded {
        let leader = String::from_utf8_lossy(&term.value);
        tracing::warn!(%leader, "the leader is silent, so its term ends");
    }
    Ok(())
}

fn ending(term: &KeyValue) -> Txn {
    Txn::new()
        .when(Compare::modified(LEADER, term.modified))
        .then(Delete::new(KeyRange::one(LEADER)))
}
