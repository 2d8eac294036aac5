//! Any [`Store`] as an etcd.

mod auth;
mod cluster;
mod feeds;
mod flight;
mod frames;
#[cfg(test)]
mod fuzz;
mod http;
mod kv;
mod leader;
mod lease;
mod maintenance;
mod metrics;
mod preface;
mod probes;
mod range;
mod scans;
mod totals;
mod txn;
mod unary;
mod watch;

use crate::proto::ResponseHeader;
pub use cluster::peer_address;
use flight::Flight;
use futures::future::BoxFuture;
use http::Offer;
use luthier_env::{Cancel, Env};
use luthier_store::{Revision, Store};
use scans::Scans;
use std::{sync::Arc, task::Context, time::Duration};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::Semaphore,
};
use totals::Totals;

/// The version of etcd's protocol that is spoken. Clients look at it before they use what older ones lack.
pub(crate) const VERSION: &str = "3.7.0";

/// Serves a [`Store`] to clients of etcd.
///
/// # Guarantees
/// - What a client is told, the store has promised: this end keeps nothing of its own, and may be started any number of times
///   over one store.
/// - Errors have etcd's codes and texts, by which its clients tell them apart.
/// - A client that does not read costs a place in the store's history, and no more; others do not wait for it.
///
/// # Caveats
/// Users and roles are not there: whoever the TLS configuration lets in may do everything. A defragmentation is answered at
/// once, as there is nothing to defragment. When 20 or more watches want the same keys, changes that follow each other closely are
/// sent together, up to 20 ms late.
#[derive(Clone, Debug)]
pub struct EtcdServer {
    core: Arc<Core>,
}

/// What all services share.
#[derive(Debug)]
pub(crate) struct Core {
    env: Env,
    store: Arc<dyn Store>,
    options: ServerOptions,
    requests: Flight,
    replies: Flight,
    feeds: Arc<feeds::Feeds>,
    scans: Scans,
    snapshots: Arc<Semaphore>,
    totals: Totals,
    /// The bytes of [`ServerOptions::watches`] that are free.
    watches: Arc<Semaphore>,
}

/// How an [`EtcdServer`] introduces itself, and what it takes at most.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The number of the cluster, in every answer.
    pub cluster: u64,
    /// The member's number, name and addresses.
    pub member: Member,
    /// Bytes of one request: 1.5 MiB unless changed, as with etcd.
    pub request: usize,
    /// Operations of one transaction, on each side: 128 unless changed, as with etcd.
    pub txn_ops: usize,
    /// Bytes of large replies that clients have yet to read, of all connections together: 512 MiB unless changed. Large requests
    /// that are still arriving have as much again.
    pub replies: usize,
    /// Bytes of all watches together, each accounted 2 KiB and three times its keys: 1 GiB unless changed. A further one is canceled
    /// when it is created, with etcd's text for too many requests.
    pub watches: usize,
    /// How often a watch that asked for it hears that nothing happened: every 10 minutes unless changed, as with etcd.
    pub progress: Duration,
}

/// A member of a cluster, as clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its number.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
}

impl Member {
    /// A member with its number and name.
    pub fn new(id: u64, name: impl Into<String>) -> Self {
        Self {
            id,
            name: name.into(),
            ..Self::default()
        }
    }
    /// Sets where clients reach it.
    pub fn with_client_urls(mut self, urls: impl IntoIterator<Item = String>) -> Self {
        self.client_urls = urls.into_iter().collect();
        self
    }
    /// Sets where other members reach it.
    pub fn with_peer_urls(mut self, urls: impl IntoIterator<Item = String>) -> Self {
        self.peer_urls = urls.into_iter().collect();
        self
    }
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            cluster: 1,
            member: Member::new(1, "default"),
            request: 3 << 19,
            txn_ops: 128,
            replies: 512 << 20,
            watches: 1 << 30,
            progress: Duration::from_secs(600),
        }
    }
}

impl ServerOptions {
    /// Sets the number of the cluster.
    pub fn with_cluster(mut self, cluster: u64) -> Self {
        self.cluster = cluster;
        self
    }
    /// Says who answers.
    pub fn with_member(mut self, member: Member) -> Self {
        self.member = member;
        self
    }
    /// Bounds requests, in bytes.
    pub fn with_request(mut self, bytes: usize) -> Self {
        self.request = bytes;
        self
    }
    /// Bounds the operations of a transaction.
    pub fn with_txn_ops(mut self, operations: usize) -> Self {
        self.txn_ops = operations;
        self
    }
    /// Bounds the replies that wait to be read, in bytes.
    pub fn with_replies(mut self, bytes: usize) -> Self {
        self.replies = bytes;
        self
    }
    /// Bounds all watches together, in bytes.
    pub fn with_watches(mut self, bytes: usize) -> Self {
        self.watches = bytes;
        self
    }
    /// Sets how often quiet watches hear that they are.
    pub fn with_progress(mut self, every: Duration) -> Self {
        self.progress = every;
        self
    }
}

impl EtcdServer {
    /// A server over `store`.
    pub fn new(env: &Env, store: Arc<dyn Store>, options: ServerOptions) -> Self {
        let replies = Flight::new(options.replies);
        let core = Arc::new(Core {
            env: env.clone(),
            store,
            requests: Flight::new(options.replies),
            feeds: feeds::Feeds::new(env, replies.clone()),
            replies,
            scans: Scans::default(),
            snapshots: Arc::new(Semaphore::new(maintenance::SNAPSHOTS)),
            totals: Totals::default(),
            watches: Arc::new(Semaphore::new(options.watches.min(Semaphore::MAX_PERMITS))),
            options,
        });
        Self { core }
    }

    /// Worker threads for a runtime that does little but this: one for each core, less one for the store's own thread.
    pub fn worker_threads() -> usize {
        std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1))
    }

    /// Answers on `listener` until `stop`, then lets answers under way come to their end. With a TLS configuration that
    /// asks for client certificates, only their owners get in.
    pub async fn serve(
        &self,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) {
        self.tcp(Offer::Everything, listener, tls, stop).await;
    }

    /// [`serve`](Self::serve) without gRPC, and so without access to any key: `/metrics`, `/health`, `/livez`, `/readyz` and `/version`.
    pub async fn serve_probes(
        &self,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) {
        self.tcp(Offer::Probes, listener, tls, stop).await;
    }

    /// [`serve`](Self::serve) on a Unix socket: the permissions of its path decide who gets in.
    pub async fn serve_unix(&self, listener: UnixListener, stop: Cancel) {
        self.unix(listener, stop).await;
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn tcp(
        &self,
        offer: Offer,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) -> BoxFuture<'static, ()> {
        let accept = http::tcp(listener);
        Box::pin(http::serve(self.core.clone(), offer, accept, tls, stop))
    }

    fn unix(&self, listener: UnixListener, stop: Cancel) -> BoxFuture<'static, ()> {
        let accept =
            move |cx: &mut Context<'_>| listener.poll_accept(cx).map_ok(|(stream, _)| stream);
        Box::pin(http::serve(
            self.core.clone(),
            Offer::Everything,
            accept,
            None,
            stop,
        ))
    }
}

impl Core {
    fn term(&self) -> u64 {
        self.store.membership().map_or(1, |m| m.term())
    }

    fn quota(&self) -> Option<u64> {
        self.store.quota()?.limit()
    }

    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.options.cluster,
            member_id: self.options.member.id,
            revision: crate::wire::signed(revision.0),
            raft_term: self.term(),
        })
    }
}
