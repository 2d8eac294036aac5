//! A store behind the simulated network.

use super::{LinkError, Network};
use async_trait::async_trait;
use futures::{Stream, StreamExt};
use luthier_store::{
    Backup, BackupStream, ClusterStatus, Error, ErrorKind, Lease, LeaseId, Leases, Membership,
    Quota, RangeRequest, RangeResponse, Result, Revision, Store, StoreStatus, Txn, TxnResponse,
    WatchRequest, WatchStream,
};
use std::{pin::Pin, sync::Arc, time::Duration};

impl Network {
    /// Returns node `from`'s connection to `store`, which runs on node `to`.
    ///
    /// All requests cross the links, as do watches and the optional APIs such as leases. A write
    /// whose response is lost fails with [`Indeterminate`](ErrorKind::Indeterminate). Any other
    /// lost message gives [`Unavailable`](ErrorKind::Unavailable). A watch fails once a partition
    /// has blocked one of its changes for 30 s.
    ///
    /// ```
    /// use luthier_store::{ErrorKind, MemoryStore, StoreExt};
    ///
    /// luthier_sim::run(1, async |sim| {
    ///     let store = sim.network.store("host", "db", MemoryStore::new(&sim.env));
    ///     sim.network.set("db", "host", |link| link.cut = true);
    ///     let error = store.put("k", "v").await.unwrap_err();
    ///     assert_eq!(error.kind(), &ErrorKind::Indeterminate);
    ///     sim.network.heal();
    ///     assert!(store.get("k").await.unwrap().is_some());
    /// });
    /// ```
    pub fn store(&self, from: &str, to: &str, store: impl Store) -> Arc<dyn Store> {
        self.add_node(from);
        self.add_node(to);
        Arc::new(RemoteStore {
            network: self.clone(),
            from: from.to_owned(),
            to: to.to_owned(),
            store: Box::new(store),
        })
    }
}

#[derive(Debug)]
struct RemoteStore {
    network: Network,
    from: String,
    to: String,
    store: Box<dyn Store>,
}

impl RemoteStore {
    async fn read<T>(&self, op: &'static str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.network.call(&self.from, &self.to, work).await;
        result.map_err(|cause| error(ErrorKind::Unavailable, op, &self.to, cause))?
    }

    async fn write<T>(&self, op: &'static str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.network.call(&self.from, &self.to, work).await;
        result.map_err(|cause| {
            if cause.was_delivered() {
                error(ErrorKind::Indeterminate, op, &self.to, cause)
            } else {
                error(ErrorKind::Unavailable, op, &self.to, cause)
            }
        })?
    }

    fn receive<T: Send + 'static>(
        &self,
        op: &'static str,
        items: Pin<Box<dyn Stream<Item = Result<T>> + Send>>,
    ) -> Pin<Box<dyn Stream<Item = Result<T>> + Send>> {
        let server = self.to.clone();
        let items = self.network.stream(&self.to, &self.from, items);
        Box::pin(items.map(move |item| {
            item.map_err(|cause| error(ErrorKind::Unavailable, op, &server, cause))?
        }))
    }
}

fn error(kind: ErrorKind, op: &'static str, server: &str, cause: LinkError) -> Error {
    Error::new(kind, op).with_subject(server).with_source(cause)
}

/// Calls a method of one of the store's optional APIs across the network.
macro_rules! forward {
    ($self:ident.$send:ident, $api:ident.$method:ident($($arg:expr),*)) => {
        $self.$send(stringify!($method), async {
            let unsupported = || Error::new(ErrorKind::Unsupported, stringify!($method));
            $self.store.$api().ok_or_else(unsupported)?.$method($($arg),*).await
        })
    };
}

#[async_trait]
impl Store for RemoteStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.read("range", async { self.store.range(request).await })
            .await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let writes = txn.writes();
        let work = async { self.store.txn(txn).await };
        if writes {
            self.write("txn", work).await
        } else {
            self.read("txn", work).await
        }
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let work = async { self.store.watch(request).await };
        Ok(self.receive("watch", self.read("watch", work).await?))
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.write("compact", async { self.store.compact(revision).await })
            .await
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.read("status", async { self.store.status().await })
            .await
    }

    async fn progress(&self) -> Result<()> {
        self.read("progress", async { self.store.progress().await })
            .await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.store.leases().map(|_| self as _)
    }

    fn quota(&self) -> Option<&dyn Quota> {
        self.store.quota().map(|_| self as _)
    }

    fn membership(&self) -> Option<&dyn Membership> {
        self.store.membership().map(|_| self as _)
    }

    fn backup(&self) -> Option<&dyn Backup> {
        self.store.backup().map(|_| self as _)
    }
}

#[async_trait]
impl Leases for RemoteStore {
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        forward!(self.write, leases.grant(ttl, id)).await
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        forward!(self.write, leases.keep_alive(id)).await
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        forward!(self.write, leases.revoke(id)).await
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        forward!(self.read, leases.lease(id)).await
    }

    async fn list(&self) -> Result<Vec<LeaseId>> {
        forward!(self.read, leases.list()).await
    }
}

#[async_trait]
impl Quota for RemoteStore {
    fn limit(&self) -> Option<u64> {
        self.store.quota()?.limit()
    }

    async fn set_alarm(&self, raised: bool) -> Result<()> {
        forward!(self.write, quota.set_alarm(raised)).await
    }
}

#[async_trait]
impl Backup for RemoteStore {
    async fn save(&self) -> Result<BackupStream> {
        Ok(self.receive("save", forward!(self.read, backup.save()).await?))
    }
}

#[async_trait]
impl Membership for RemoteStore {
    fn term(&self) -> u64 {
        self.store.membership().map_or(0, Membership::term)
    }

    async fn cluster_status(&self) -> Result<ClusterStatus> {
        forward!(self.read, membership.cluster_status()).await
    }

    async fn add_member(&self, address: &str, learner: bool) -> Result<u64> {
        forward!(self.write, membership.add_member(address, learner)).await
    }

    async fn remove_member(&self, id: u64) -> Result<()> {
        forward!(self.write, membership.remove_member(id)).await
    }

    async fn update_member(&self, id: u64, address: &str) -> Result<()> {
        forward!(self.write, membership.update_member(id, address)).await
    }

    async fn promote_member(&self, id: u64) -> Result<()> {
        forward!(self.write, membership.promote_member(id)).await
    }

    async fn move_leader(&self, id: u64) -> Result<()> {
        forward!(self.write, membership.move_leader(id)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sim, run};
    use luthier_store::{MemoryStore, StoreExt, testing};

    #[derive(Debug)]
    struct Remote(Sim);

    #[async_trait]
    impl testing::Fixture for Remote {
        async fn open(&self) -> Arc<dyn Store> {
            let store = MemoryStore::new(&self.0.env);
            self.0.network.store("client", "db", store)
        }

        async fn advance(&self, time: Duration) {
            self.0.env.sleep(time).await;
        }
    }

    #[test]
    fn store_behind_healthy_links_passes_the_contract() {
        run(1, async |sim| {
            testing::verify_strict(&Remote(sim)).await.assert_passed();
        });
    }

    #[test]
    fn only_an_indeterminate_write_was_applied_despite_its_error() {
        run(1, async |sim| {
            let direct = Arc::new(MemoryStore::new(&sim.env));
            let store = sim.network.store("a", "db", direct.clone());
            for (from, to, kind, applied) in [
                ("a", "db", ErrorKind::Unavailable, false),
                ("db", "a", ErrorKind::Indeterminate, true),
            ] {
                sim.network.heal();
                sim.network.set(from, to, |link| link.cut = true);
                assert_eq!(store.put("k", "v").await.unwrap_err().kind(), &kind);
                assert_eq!(direct.get("k").await.unwrap().is_some(), applied);
                let read = store.get("k").await.unwrap_err();
                assert_eq!(read.kind(), &ErrorKind::Unavailable);
            }
        });
    }
}
