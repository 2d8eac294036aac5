//! The server: the etcd v3 API on top of any [`Store`].

mod auth;
mod cluster;
mod counts;
mod feeds;
mod frames;
#[cfg(test)]
mod fuzz_tests;
mod http;
mod inflight;
mod kv;
mod leader;
mod lease;
mod maintenance;
mod metrics;
mod preface;
mod probes;
mod range;
mod scans;
mod txn;
mod unary;
mod watch;

use crate::proto::ResponseHeader;
pub use cluster::peer_address;
use counts::CountCache;
use futures::future::BoxFuture;
use http::ListenerMode;
use inflight::InflightBudget;
use luthier_env::{Cancel, Env};
use luthier_macros::compiled_once;
use luthier_store::{Revision, Store};
use scans::ScanLimiter;
use std::{sync::Arc, task::Context, time::Duration};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::Semaphore,
};

/// The etcd version that the server reports. Clients use it to detect features.
pub(crate) const VERSION: &str = "3.7.0";

/// An etcd v3 server on top of a [`Store`].
///
/// # Guarantees
/// - Responses carry the store's guarantees. The server has no persistent state, so several can
///   serve one store.
/// - Errors have etcd's codes and messages, which its clients match on.
/// - A client that stops reading only holds a position in the store's history, and does not block
///   other clients.
///
/// # Caveats
/// - There are no users or roles. Every client that passes TLS has full access.
/// - Defragment is a no-op.
/// - When 20 or more watches cover the same keys, events in quick succession are batched and
///   delayed by up to 20 ms.
///
/// # Examples
/// ```
/// use luthier_env::{Cancel, Env};
/// use luthier_store::{MemoryStore, StoreExt};
/// use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, ServerOptions};
/// use std::sync::Arc;
///
/// # tokio::runtime::Runtime::new().unwrap().block_on(async {
/// let env = Env::real();
/// let store = Arc::new(MemoryStore::new(&env));
/// let server = EtcdServer::new(&env, store.clone(), ServerOptions::default());
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
/// let url = format!("http://{}", listener.local_addr()?);
/// env.spawn("etcd", async move { server.serve(listener, None, Cancel::new()).await }).detach();
///
/// let client = EtcdStore::connect(&env, ClientOptions::new([url])).await?;
/// client.put("k", "v").await?;
/// assert!(store.get("k").await?.is_some());
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct EtcdServer {
    core: Arc<ServerState>,
}

/// State shared by all services.
#[derive(Debug)]
pub(crate) struct ServerState {
    env: Env,
    store: Arc<dyn Store>,
    options: ServerOptions,
    requests: InflightBudget,
    replies: InflightBudget,
    feeds: Arc<feeds::Feeds>,
    scans: ScanLimiter,
    snapshots: Arc<Semaphore>,
    counts: CountCache,
    /// The unused bytes of [`ServerOptions::watches`].
    watches: Arc<Semaphore>,
}

/// The identity and limits of an [`EtcdServer`].
///
/// ```
/// use luthier_store_etcd::{Member, ServerOptions};
///
/// let options = ServerOptions::default().with_member(Member::new(7, "a")).with_txn_ops(256);
/// assert_eq!((options.member.id, options.txn_ops), (7, 256));
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The cluster ID sent in every response header.
    #[doc(alias = "cluster_id")]
    pub cluster: u64,
    /// The ID, name and URLs of the local member.
    pub member: Member,
    /// Maximum request size in bytes. Defaults to 1.5 MiB, like etcd's `--max-request-bytes`.
    #[doc(alias = "max_request_bytes")]
    pub request: usize,
    /// Maximum operations per transaction branch. Defaults to 128, like etcd's `--max-txn-ops`.
    #[doc(alias = "max_txn_ops")]
    pub txn_ops: usize,
    /// Maximum bytes of large responses that clients have not read yet, across all connections.
    /// Defaults to 512 MiB. Partially received large requests have a separate budget of the same
    /// size.
    #[doc(alias = "max_inflight_bytes")]
    pub replies: usize,
    /// Maximum bytes of all watches, each counted as 2 KiB plus three times the size of its key
    /// range. Defaults to 1 GiB. Further watches are canceled on creation with etcd's "too many
    /// requests".
    #[doc(alias = "max_watch_bytes")]
    pub watches: usize,
    /// The interval of progress notifications for idle watches that request them. Defaults to 10
    /// minutes, as in etcd.
    #[doc(alias = "watch_progress_notify_interval")]
    pub progress: Duration,
}

/// A cluster member as reported to clients.
///
/// ```
/// use luthier_store_etcd::Member;
///
/// let member = Member::new(1, "a").with_client_urls(["https://10.0.0.1:2379".to_owned()]);
/// assert_eq!(member.client_urls, ["https://10.0.0.1:2379"]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The member ID.
    pub id: u64,
    /// The human-readable member name.
    pub name: String,
    /// The URLs advertised to clients.
    pub client_urls: Vec<String>,
    /// The URLs advertised to other members.
    pub peer_urls: Vec<String>,
}

impl Member {
    /// Creates a member without URLs.
    pub fn new(id: u64, name: impl Into<String>) -> Self {
        Self {
            id,
            name: name.into(),
            ..Self::default()
        }
    }
    /// Sets the URLs advertised to clients.
    pub fn with_client_urls(mut self, urls: impl IntoIterator<Item = String>) -> Self {
        self.client_urls = urls.into_iter().collect();
        self
    }
    /// Sets the URLs advertised to other members.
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
    /// Sets the cluster ID.
    pub fn with_cluster(mut self, cluster: u64) -> Self {
        self.cluster = cluster;
        self
    }
    /// Sets the identity of the local member.
    pub fn with_member(mut self, member: Member) -> Self {
        self.member = member;
        self
    }
    /// Sets the maximum request size in bytes.
    pub fn with_request(mut self, bytes: usize) -> Self {
        self.request = bytes;
        self
    }
    /// Sets the maximum number of operations per transaction branch.
    pub fn with_txn_ops(mut self, operations: usize) -> Self {
        self.txn_ops = operations;
        self
    }
    /// Sets the maximum bytes of unread responses. See [`replies`](Self::replies).
    pub fn with_replies(mut self, bytes: usize) -> Self {
        self.replies = bytes;
        self
    }
    /// Sets the maximum bytes of all watches. See [`watches`](Self::watches).
    pub fn with_watches(mut self, bytes: usize) -> Self {
        self.watches = bytes;
        self
    }
    /// Sets the interval of progress notifications for idle watches.
    pub fn with_progress(mut self, every: Duration) -> Self {
        self.progress = every;
        self
    }
}

impl EtcdServer {
    /// Creates a server for `store`.
    pub fn new(env: &Env, store: Arc<dyn Store>, options: ServerOptions) -> Self {
        let replies = InflightBudget::new(options.replies);
        let core = Arc::new(ServerState {
            env: env.clone(),
            store,
            requests: InflightBudget::new(options.replies),
            feeds: feeds::Feeds::new(env, replies.clone()),
            replies,
            scans: ScanLimiter::default(),
            snapshots: Arc::new(Semaphore::new(maintenance::MAX_SNAPSHOTS)),
            counts: CountCache::default(),
            watches: Arc::new(Semaphore::new(options.watches.min(Semaphore::MAX_PERMITS))),
            options,
        });
        Self { core }
    }

    /// Returns the recommended number of worker threads for a runtime dedicated to this server: one
    /// per core, minus one for the store's own thread, and at least one.
    pub fn worker_threads() -> usize {
        std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1))
    }

    /// Serves on `listener` until `stop` is cancelled, then drains in-flight requests for up to 5
    /// s.
    ///
    /// To authenticate clients, pass a TLS configuration that requires client certificates.
    #[compiled_once]
    pub async fn serve(
        &self,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) {
        self.tcp(ListenerMode::All, listener, tls, stop).await;
    }

    /// Serves only `/metrics`, `/health`, `/livez`, `/readyz` and `/version`. Unlike
    /// [`serve`](Self::serve), it offers no gRPC and so no access to keys.
    #[compiled_once]
    pub async fn serve_probes(
        &self,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) {
        self.tcp(ListenerMode::Probes, listener, tls, stop).await;
    }

    /// Serves like [`serve`](Self::serve), on a Unix socket. File permissions control access.
    #[compiled_once]
    pub async fn serve_unix(&self, listener: UnixListener, stop: Cancel) {
        self.unix(listener, stop).await;
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn tcp(
        &self,
        mode: ListenerMode,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        stop: Cancel,
    ) -> BoxFuture<'static, ()> {
        let accept = http::tcp(listener);
        Box::pin(http::serve(self.core.clone(), mode, accept, tls, stop))
    }

    fn unix(&self, listener: UnixListener, stop: Cancel) -> BoxFuture<'static, ()> {
        let accept =
            move |cx: &mut Context<'_>| listener.poll_accept(cx).map_ok(|(stream, _)| stream);
        Box::pin(http::serve(
            self.core.clone(),
            ListenerMode::All,
            accept,
            None,
            stop,
        ))
    }
}

impl ServerState {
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
