//! The identities and the leases of agents.

use super::records::{AGENTS, HOSTS, Registration, decode, name_of};
use crate::{
    encode,
    fleet::{
        authority::AgentId,
        client::AgentStatus,
        error::{Error, ErrorKind, Result},
        protocol::{Offer, Process, check_name},
    },
};
use luthier_store::{Compare, Delete, KeyRange, Put, RangeRequest, Revision, Store, StoreExt, Txn};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

const MAX_AGENTS: usize = 4096;
const MAX_CERTIFICATE_REQUEST_BYTES: usize = 4096;

pub(super) struct Agents {
    pub(super) store: Arc<dyn Store>,
    pub(super) timeout: Duration,
}

/// The proof that a process was the agent `name` when it was checked.
pub(super) struct Permit<'a> {
    pub(super) name: &'a str,
    /// The revision at which the process registered.
    pub(super) epoch: Revision,
}

impl Permit<'_> {
    /// Returns a transaction that applies only while the permit holds.
    pub(super) fn txn(&self) -> Txn {
        let key = format!("{AGENTS}{}", self.name);
        Txn::new().when(Compare::modified(key, self.epoch))
    }
}

impl Agents {
    /// Reserves a name for the key in the certificate request `request`.
    pub(super) async fn register(&self, agent: AgentId, request: &str) -> Result<()> {
        let refused = |kind, why: &str| Err(Error::new(kind, "register", &agent.name, why));
        if request.len() > MAX_CERTIFICATE_REQUEST_BYTES {
            return refused(ErrorKind::Invalid, "the certificate request exceeds 4 KiB");
        }
        let key = format!("{AGENTS}{}", agent.name);
        loop {
            if let Some(kv) = self.store.get(key.clone()).await.map_err(Error::store)? {
                if decode::<Registration>(&kv)?.request == request {
                    return Ok(());
                }
                let why = "another agent has this name; remove that agent, or choose another name";
                return refused(ErrorKind::Exists, why);
            }
            if self.names(AGENTS).await?.len() >= MAX_AGENTS {
                let why = format!("the fleet has {MAX_AGENTS} agents; remove one first");
                return refused(ErrorKind::Invalid, &why);
            }

            let registration = Registration {
                key_id: agent.key_id.clone(),
                request: request.to_owned(),
                process: Process::default(),
            };
            let value = encode(&key, &registration).map_err(Error::store)?;
            let created = self.store.create(key.clone(), value).await;
            if created.map_err(Error::store)?.is_some() {
                return Ok(());
            }
        }
    }

    /// Checks that the agent was not removed, and that `process` is its latest start.
    pub(super) async fn permit<'a>(
        &self,
        agent: &'a AgentId,
        process: Process,
    ) -> Result<Permit<'a>> {
        let name = agent.name.as_str();
        let revoked = |why: &str| Error::new(ErrorKind::Revoked, "admit", name, why);
        let removed = "the agent was removed; to join again, delete its folder `agent`";
        let key = format!("{AGENTS}{name}");
        loop {
            let kv = self.store.get(key.clone()).await.map_err(Error::store)?;
            let kv = kv.ok_or_else(|| revoked(removed))?;
            let mut registration: Registration = decode(&kv)?;
            if registration.key_id != agent.key_id {
                return Err(revoked(removed));
            }
            if registration.process == process {
                let epoch = kv.modified;
                return Ok(Permit { name, epoch });
            }
            if registration.process.starts >= process.starts {
                return Err(revoked("another process has started with this identity"));
            }

            registration.process = process;
            let value = encode(&key, &registration).map_err(Error::store)?;
            let update = self.store.update(key.clone(), kv.modified, value);
            update.await.map_err(Error::store)?;
        }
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

    pub(super) async fn list(&self) -> Result<Vec<AgentStatus>> {
        let live = self.names(HOSTS).await?;
        let status = |name: String| AgentStatus {
            is_live: live.contains(&name),
            name,
        };
        Ok(self.names(AGENTS).await?.into_iter().map(status).collect())
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        check_name(name)?;
        let delete = |prefix: &str| Delete::new(KeyRange::one(format!("{prefix}{name}")));
        let txn = Txn::new().then(delete(AGENTS)).then(delete(HOSTS));
        self.store.txn(txn).await.map(drop).map_err(Error::store)
    }

    async fn names(&self, prefix: &'static str) -> Result<BTreeSet<String>> {
        let request = RangeRequest::new(KeyRange::prefix(prefix)).with_keys_only();
        let found = self.store.range(request).await.map_err(Error::store)?;
        Ok(found.kvs.iter().map(|kv| name_of(prefix, kv)).collect())
    }
}
