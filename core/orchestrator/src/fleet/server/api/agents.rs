//! The leases and the availability of agents.

use crate::{
    encode,
    fleet::{
        client::AgentStatus,
        error::{Error, ErrorKind, Result},
        names::check_name,
        protocol::{Availability, Offer, Probation, Process},
        run::GangMember,
        server::records::{AGENTS, AVAILABILITY, HOSTS, LAPSES, PROBATIONS, decode, name_of},
    },
};
use futures::future::try_join_all;
use luthier_membership::{AgentId, MachineState, Permit, Roster};
use luthier_store::{
    Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Revision, Store, StoreExt, Txn,
};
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
        let leases = leases.expect("the start should have refused a store without leases");
        let key = format!("{HOSTS}{}", permit.name);
        let mut offer = offer.clone();
        offer.availability = Availability::Active;

        // If the lease expires after this read, the heartbeat fails and is repeated.
        let stored = self.store.get(key.clone()).await?;
        let lease = match &stored {
            Some(kv) => {
                leases.keep_alive(kv.lease).await?;
                if kv.value == encode(&key, &offer)? {
                    return Ok(());
                }
                kv.lease
            }
            None => leases.grant(self.timeout, None).await?.id,
        };

        let setting_key = format!("{AVAILABILITY}{}", permit.name);
        let setting = self.store.get(setting_key.clone()).await?;
        offer.availability = availability_in(setting.as_ref());
        let value = encode(&key, &offer)?;
        if stored.is_some_and(|kv| kv.value == value) {
            return Ok(());
        }

        // If the permit has lapsed, the next heartbeat reports that. After a conflict, it writes again.
        let txn = permit.txn().when(unchanged(setting_key, setting.as_ref()));
        let put = Put::new(key, value).with_lease(lease);
        self.store.txn(txn.then(put)).await.map(drop)
    }

    /// Deletes the mark by which the leader would count the agent's leased runs as stopped.
    pub(super) async fn renew_run_leases(&self, permit: &Permit<'_>) -> Result<()> {
        let key = format!("{LAPSES}{}", permit.name);
        // The read is linearizable, and the usual renewal needs no write.
        if self
            .store
            .get(key.clone())
            .await
            .map_err(Error::store)?
            .is_some()
        {
            self.store.delete(key).await.map_err(Error::store)?;
        }
        Ok(())
    }

    /// Adds to each peer the address of its agent.
    pub(super) async fn add_addresses(&self, peers: &mut [GangMember]) -> Result<()> {
        let agents = BTreeSet::from_iter(peers.iter().map(|peer| peer.agent.clone()));
        let reads = agents
            .iter()
            .map(|it| self.store.get(format!("{HOSTS}{it}")));
        let offers = try_join_all(reads).await.map_err(Error::store)?;
        for kv in offers.iter().flatten() {
            let agent = name_of(HOSTS, kv);
            let address = decode::<Offer>(kv)?.address;
            for peer in peers.iter_mut().filter(|peer| peer.agent == agent) {
                peer.address = address;
            }
        }
        Ok(())
    }

    /// Stores an agent's availability, together with the copy in its offer.
    pub(super) async fn set_availability(
        &self,
        name: &str,
        availability: Availability,
    ) -> Result<()> {
        loop {
            let [agent_key, key, offer_key] =
                [AGENTS, AVAILABILITY, HOSTS].map(|prefix| format!("{prefix}{name}"));
            let agent = self
                .store
                .get(agent_key.clone())
                .await
                .map_err(Error::store)?;
            if agent.is_none() {
                return Err(Error::new(
                    ErrorKind::NotFound,
                    "find",
                    name,
                    "no such agent",
                ));
            }
            let stored = self
                .store
                .get(offer_key.clone())
                .await
                .map_err(Error::store)?;

            let mut txn = Txn::new()
                .when(unchanged(agent_key, agent.as_ref()))
                .when(unchanged(offer_key, stored.as_ref()));
            txn = match availability {
                Availability::Active => txn.then(Delete::new(KeyRange::one(key))),
                _ => txn.then(Put::new(
                    key,
                    encode(name, &availability).map_err(Error::store)?,
                )),
            };
            if let Some(kv) = stored {
                let mut offer: Offer = decode(&kv)?;
                offer.availability = availability;
                let value = encode(name, &offer).map_err(Error::store)?;
                txn = txn.then(Put::new(kv.key, value).with_lease(kv.lease));
            }
            if self.store.txn(txn).await.map_err(Error::store)?.succeeded {
                tracing::info!(agent = name, ?availability, "the availability is set");
                return Ok(());
            }
        }
    }

    pub(super) async fn is_draining(&self, name: &str) -> Result<bool> {
        let setting = self.store.get(format!("{AVAILABILITY}{name}")).await;
        Ok(availability_in(setting.map_err(Error::store)?.as_ref()) == Availability::Draining)
    }

    /// Deletes an agent's probation, upon which the leader forgets its failures.
    pub(super) async fn release(&self, name: &str) -> Result<()> {
        let agent = self.store.get(format!("{AGENTS}{name}")).await;
        if agent.map_err(Error::store)?.is_none() {
            return Err(Error::new(
                ErrorKind::NotFound,
                "find",
                name,
                "no such agent",
            ));
        }
        let delete = Delete::new(KeyRange::one(format!("{PROBATIONS}{name}")));
        let deleted = self.store.txn(Txn::new().then(delete)).await;
        deleted.map_err(Error::store)?;
        tracing::info!(agent = name, "the agent is released at a client's request");
        Ok(())
    }

    /// Returns the state that follows from the failures of an agent's runs.
    pub(super) async fn state_by_runs(&self, name: &str) -> Result<MachineState> {
        let stored = self.store.get(format!("{PROBATIONS}{name}")).await;
        let Some(kv) = stored.map_err(Error::store)? else {
            return Ok(MachineState::Healthy);
        };
        Ok(decode::<Probation>(&kv).unwrap_or_default().health().state)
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
        let owned = [HOSTS, AVAILABILITY, PROBATIONS, LAPSES]
            .map(|prefix| KeyRange::one(format!("{prefix}{name}")));
        self.roster
            .remove(name, &owned)
            .await
            .map_err(Error::membership)?;
        tracing::info!(agent = name, "the agent is removed at a client's request");
        Ok(())
    }

    pub(super) async fn names(&self, prefix: &'static str) -> Result<BTreeSet<String>> {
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
    let mut prefixes = [AGENTS, AVAILABILITY, PROBATIONS, HOSTS].into_iter();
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
    let mut status = AgentStatus::new(name, offer);
    status.availability = availability_in(read(AVAILABILITY).await?.kvs.first());
    let probation = read(PROBATIONS).await?.kvs.pop();
    status.probation = probation.map(|kv| decode(&kv).unwrap_or_default());
    Ok(Some(status))
}

/// A value that this release does not know counts as a cordon, which harms no run.
fn availability_in(setting: Option<&KeyValue>) -> Availability {
    setting.map_or(Availability::Active, |kv| {
        decode(kv).unwrap_or(Availability::Cordoned)
    })
}

fn unchanged(key: String, seen: Option<&KeyValue>) -> Compare {
    Compare::modified(key, seen.map_or(Revision(0), |kv| kv.modified))
}
