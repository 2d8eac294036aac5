//! The comparison of a server's clock and disk with those of the others, and what follows from it.
//!
//! A server whose clock is wrong would write wrong times, and reject valid credentials. So its API
//! loses the store until the clock is set, and clients leave it as they leave one without a quorum.

use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{Clock, Env, MonotonicTime, WallTime};
use luthier_membership::{AgreedTime, ServerMonitor};
use luthier_store::{
    Error, ErrorKind, Lease, LeaseId, Leases, RangeRequest, RangeResponse, Result, Store, StoreExt,
    StoreWrapper, Txn, TxnResponse, WrappedStore,
};
use luthier_store_raft::RaftStore;
use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

const SHARED_KEY: &str = "/luthier/several-servers";

/// The monitor of a server. Until it is started, the server counts as the only one, and as healthy.
#[derive(Debug)]
pub(crate) struct Vitals {
    env: Env,
    store: Arc<dyn Store>,
    raft: Option<Arc<RaftStore>>,
    name: String,
    elections: Vec<&'static str>,
    monitor: OnceLock<ServerMonitor>,
    is_enforced: AtomicBool,
}

impl Vitals {
    pub(crate) fn new(
        env: &Env,
        store: Arc<dyn Store>,
        raft: Option<Arc<RaftStore>>,
        name: String,
        elections: Vec<&'static str>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            store,
            raft,
            name,
            elections,
            monitor: OnceLock::new(),
            is_enforced: AtomicBool::new(false),
        })
    }

    /// Starts the monitor. Call it once, when the store can have other servers.
    pub(crate) async fn start(&self) {
        let raft = self.raft.clone();
        let disk = move || raft.as_ref()?.sickness();
        let store = self.store.clone();
        let starting = ServerMonitor::start(
            &self.env,
            store,
            "/luthier",
            &self.name,
            &self.elections,
            disk,
        );
        let monitor = starting.await;

        if let Some(raft) = self.raft.clone() {
            monitor.expect_others_unless(move || raft.serves_alone());
        } else if self.has_been_shared(&monitor).await {
            monitor.expect_others();
        }
        self.monitor.get_or_init(|| monitor);
    }

    /// Returns whether a store without a list of members has had several servers at once, and
    /// records it if it has them now. After a power cut, the first server sees no other sign of them.
    async fn has_been_shared(&self, monitor: &ServerMonitor) -> bool {
        if !matches!(self.store.get(SHARED_KEY).await, Ok(None)) {
            return true;
        }
        let is_shared = monitor.live_servers().await.is_ok_and(|all| all.len() > 1);
        if is_shared && let Err(error) = self.store.put(SHARED_KEY, "").await {
            warn!("cannot record that the store has several servers: {error}");
        }
        is_shared
    }

    pub(crate) async fn stop(&self) {
        if let Some(monitor) = self.monitor.get() {
            monitor.stop().await;
        }
    }

    /// Returns whether this server may hold the Lease `election`.
    pub(crate) fn may_lead(&self, election: &str) -> bool {
        self.monitor.get().is_none_or(|it| it.may_lead(election))
    }

    /// Returns the earliest and the latest time on the clocks that count. Those are this server's
    /// alone if most servers agree with it. Returns `None` while another clock is unread, or this
    /// one is wrong.
    #[cfg(feature = "controllers")]
    pub(crate) fn clocks(&self) -> Option<std::ops::RangeInclusive<WallTime>> {
        self.time()?.range()
    }

    /// Returns a clock that shows the time in use, for the loops and for the times in objects.
    /// Those then do not depend on which server leads, or receives a request.
    pub(crate) fn clock_in_use(self: &Arc<Self>) -> Arc<dyn Clock> {
        Arc::new(ClockInUse {
            own: self.env.clock().clone(),
            vitals: Arc::downgrade(self),
        })
    }

    /// Returns `None` while this server's clock is wrong.
    fn time(&self) -> Option<AgreedTime> {
        // The monitor counts a removed member until its record has expired.
        let is_alone = self.raft.as_ref().is_some_and(|raft| raft.serves_alone());
        match self.monitor.get().filter(|_| !is_alone) {
            Some(monitor) => monitor.time().ok(),
            None => Some(self.env.wall().into()),
        }
    }

    /// Returns the store for the API. Once that is [enforced](Self::enforce), its requests fail
    /// while this server's clock is wrong.
    pub(crate) fn guarded_store(self: &Arc<Self>) -> Arc<dyn Store> {
        Arc::new(WrappedStore(GuardedStore(self.clone())))
    }

    /// Call it at the end of a start, which must succeed so that the server can wait for its clock.
    pub(crate) fn enforce(&self) {
        self.is_enforced.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct ClockInUse {
    own: Arc<dyn Clock>,
    /// An embedder may keep this clock in an environment, which must not keep the store open.
    vitals: Weak<Vitals>,
}

impl Clock for ClockInUse {
    fn now(&self) -> MonotonicTime {
        self.own.now()
    }

    fn wall(&self) -> WallTime {
        let time = self.vitals.upgrade().and_then(|it| it.time());
        time.map_or_else(|| self.own.wall(), |it| it.now)
    }

    fn sleep_until(&self, at: MonotonicTime) -> BoxFuture<'static, ()> {
        self.own.sleep_until(at)
    }
}

#[derive(Debug)]
struct GuardedStore(Arc<Vitals>);

impl GuardedStore {
    fn check_clock(&self, op: &'static str) -> Result<()> {
        let is_enforced = self.0.is_enforced.load(Ordering::Relaxed);
        let monitor = self.0.monitor.get().filter(|_| is_enforced);
        match monitor.map(ServerMonitor::time) {
            Some(Err(cause)) => {
                // The API's response has the subject, but no source.
                Err(Error::new(ErrorKind::Unavailable, op).with_subject(cause.reason()))
            }
            _ => Ok(()),
        }
    }

    fn inner_leases(&self) -> Result<&dyn Leases> {
        let leases = self.0.store.leases();
        leases.ok_or_else(|| Error::new(ErrorKind::Unsupported, "lease"))
    }
}

#[async_trait]
impl StoreWrapper for GuardedStore {
    fn inner(&self) -> &dyn Store {
        &*self.0.store
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.check_clock("range")?;
        self.0.store.range(request).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.check_clock("txn")?;
        self.0.store.txn(txn).await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.0.store.leases().and(Some(self))
    }
}

/// Leases keep a server among the API's endpoints, and let it hold the virtual IP.
#[async_trait]
impl Leases for GuardedStore {
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        self.check_clock("grant")?;
        self.inner_leases()?.grant(ttl, id).await
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        self.check_clock("keep_alive")?;
        self.inner_leases()?.keep_alive(id).await
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        self.inner_leases()?.revoke(id).await
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        self.inner_leases()?.lease(id).await
    }

    async fn list(&self) -> Result<Vec<LeaseId>> {
        self.inner_leases()?.list().await
    }
}

#[cfg(all(test, feature = "controllers"))]
mod tests {
    use super::*;
    use luthier_env::{MemoryDisk, SkewedClock, VirtualClock};
    use luthier_store::MemoryStore;
    use luthier_store_raft::{Network, Options, testing::SimulatedNetwork};

    #[tokio::test(start_paused = true)]
    async fn server_waits_five_minutes_for_the_clock_of_one_that_joins_without_a_monitor() {
        let env = Env::simulated(1);
        let network = SimulatedNetwork::new(&env);
        let at = |name: &str| Network::new(network.at(name), name).with_name(name);
        let open = async |network| {
            let disk = Arc::new(MemoryDisk::new());
            let store = RaftStore::open_member(&env, disk, Options::default(), network).await;
            Arc::new(store.unwrap())
        };
        let raft = open(at("a")).await;
        let first = Vitals::new(&env, raft.clone(), Some(raft), "a".into(), vec![]);
        first.start().await;
        env.sleep(Duration::from_secs(600)).await;
        assert_eq!(first.clocks(), Some(env.wall()..=env.wall()));

        let _second = open(at("b").with_join(["a"])).await;
        assert_eq!(first.clocks(), None);
        env.sleep(Duration::from_secs(280)).await;
        assert_eq!(first.clocks(), None);
        env.sleep(Duration::from_secs(20)).await;
        assert_eq!(first.clocks(), Some(env.wall()..=env.wall()));
    }

    #[tokio::test(start_paused = true)]
    async fn loops_of_a_server_with_another_clock_keep_the_time_in_use_once_it_leads() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let start = async |name: &str, seconds_ahead: i64| {
            let right = Arc::new(VirtualClock::new(env.wall()));
            let clock = SkewedClock::new(right, seconds_ahead * 1_000_000_000);
            let env = env.node(name, Some(Arc::new(clock)));
            let vitals = Vitals::new(&env, store.clone(), None, name.into(), vec!["loops"]);
            vitals.start().await;
            vitals
        };
        let first = start("a", 0).await;
        let second = start("b", 3600).await;
        env.sleep(Duration::from_secs(10)).await;

        let in_use = second.clock_in_use();
        first.stop().await;
        env.sleep(Duration::from_secs(3600)).await;

        assert!(second.may_lead("loops"));
        assert!(in_use.wall().0.abs_diff(env.wall().0) < 1_000_000_000);
        assert_eq!(second.clocks(), Some(in_use.wall()..=second.env.wall()));
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_starts_first_waits_only_if_the_store_has_had_others() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let start = async |name: &str| {
            let vitals = Vitals::new(&env, store.clone(), None, name.into(), vec![]);
            vitals.start().await;
            vitals
        };
        let first = start("a").await;
        assert_eq!(first.clocks(), Some(env.wall()..=env.wall()));
        start("b").await.stop().await;
        first.stop().await;

        let returned = start("a").await;
        assert_eq!(returned.clocks(), None);
        env.sleep(Duration::from_secs(300)).await;
        assert_eq!(returned.clocks(), Some(env.wall()..=env.wall()));
    }
}
