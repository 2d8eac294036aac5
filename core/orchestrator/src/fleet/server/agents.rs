//! The leases of agents.

use super::records::{AGENTS, HOSTS, decode, name_of};
use crate::{
    encode,
    fleet::{
        client::AgentStatus,
        error::{Error, Result},
        protocol::{Offer, Process, check_name},
    },
};
use luthier_membership::{AgentId, Permit, Roster};
use luthier_store::{KeyRange, KeyValue, Put, RangeRequest, Revision, Store, StoreExt};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

pub(super) struct Agents {
    pub(super) store: Arc<dyn Store>,
    pub(super) roster: Roster,
    pub(super) timeout: Duration,
}

impl Agents {
    /// Checks that the agent was not removed, and that `process` is its latest start.
    pub(super) async fn permit<'a>(
        &self,
        agent: &'a AgentId,
        process: Process,
    ) -> Result<Permit<'a>> {
        self.roster
            .permit(agent, process)
            .await
            .map_err(Error::membership)
    }

    /// Keeps the agent's offer in the store for another timeout.
    pub(super) async fn renew(&self, permit: &Permit<'_>, offer: &Offer) -> Result<()> {
        offer.check()?;
        self.renew_lease(permit, offer).await.map_err(Error::store)
    }

    async fn renew_lease(&self, permit: &Permit<'_>, offer: &Offer) -> luthier_store::Result<()> {
        let leases = self.store.leases();
        let leases = leases.expect("the Raft store should have leases");
        let key = format!("{HOSTS}{}", permit.name);
        let value = encode(&key, offer)?;

        // If the lease expires after this read, the heartbeat fails and is repeated.
        let lease = match self.store.get(key.clone()).await? {
            Some(kv) => {
                leases.keep_alive(kv.lease).await?;
                if kv.value == value {
                    return Ok(());
                }
                kv.lease
            }
            None => leases.grant(self.timeout, None).await?.id,
        };

        // If the permit has lapsed, the next heartbeat reports that.
        let put = Put::new(key, value).with_lease(lease);
        self.store.txn(permit.txn().then(put)).await.map(drop)
    }

    /// Lists the agents for earlier clients. With their offers, they might exceed one response.
    pub(super) async fn list(&self) -> Result<Vec<AgentStatus>> {
        let live = self.names(HOSTS).await?;
        let status =
            |name: String| AgentStatus::new(&name, live.contains(&name).then(Offer::default));
        Ok(self.names(AGENTS).await?.into_iter().map(status).collect())
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        check_name(name)?;
        let owned = [KeyRange::one(format!("{HOSTS}{name}"))];
        self.roster
            .remove(name, &owned)
            .await
            .map_err(Error::membership)
    }

    async fn names(&self, prefix: &'static str) -> Result<BTreeSet<String>> {
        let request = RangeRequest::new(KeyRange::prefix(prefix)).with_keys_only();
        let found = self.store.range(request).await.map_err(Error::store)?;
        Ok(found.kvs.iter().map(|kv| name_of(prefix, kv)).collect())
    }
}

/// Returns a range that includes all keys of which a [`status`] is made.
pub(super) fn keys() -> KeyRange {
    // The tilde sorts after every name.
    KeyRange::Between(AGENTS.into(), format!("{HOSTS}~").into())
}

/// Returns the agent whose status depends on `kv`, if any.
pub(super) fn owner(kv: &KeyValue) -> Option<String> {
    let mut prefixes = [AGENTS, HOSTS].into_iter();
    prefixes
        .find(|prefix| kv.key.starts_with(prefix.as_bytes()))
        .map(|prefix| name_of(prefix, kv))
}

/// Returns the status of an agent at a revision that this server has applied.
pub(super) async fn status(
    store: &dyn Store,
    name: &str,
    revision: Revision,
) -> luthier_store::Result<Option<AgentStatus>> {
    let read = |prefix: &str| {
        let request = RangeRequest::new(KeyRange::one(format!("{prefix}{name}")));
        store.range(request.with_revision(revision).with_stale())
    };
    if read(AGENTS).await?.kvs.is_empty() {
        return Ok(None);
    }
    let offer = read(HOSTS).await?.kvs.pop();
    let offer = offer.map(|kv| decode(&kv).unwrap_or_default());
    Ok(Some(AgentStatus::new(name, offer)))
}
