use crate::{
    ApplyResult, Command, Error, ErrorKind, Lease, LeaseId, Leases, Quota, RangeRequest,
    RangeResponse, Result, Revision, SkippedRevisions, StateMachine, Store, StoreStatus, Txn,
    TxnResponse, WatchRequest, WatchStream, expiry::LeaseExpiry, state::lease_not_found,
};
use async_trait::async_trait;
use luthier_env::{Env, MonotonicTime, Rng, Task, lock};
use std::{
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// The component that orders commands, persists them, and applies them to a local [`StateMachine`].
///
/// Stores that hold their state in memory differ only in their sequencer: [`MemoryStore`] applies a
/// command immediately, a journal writes it first, and Raft replicates it first.
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{
///     ApplyResult, Command, Limits, LocalStore, Result, Sequencer, StateMachine, StoreExt,
/// };
///
/// #[derive(Debug)]
/// struct Immediate(StateMachine);
///
/// #[async_trait::async_trait]
/// impl Sequencer for Immediate {
///     async fn submit(&self, command: Command) -> Result<ApplyResult> {
///         self.0.apply(&command)
///     }
/// }
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let machine = StateMachine::default();
/// let sequencer = Immediate(machine.clone());
/// let store = LocalStore::with(&Env::real(), machine, sequencer, Limits::default());
/// store.put("k", "v").await?;
/// assert_eq!(store.machine().status().keys, 1);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Sequencer: Debug + Send + Sync + 'static {
    /// Orders and applies `command`, and returns the state machine's result.
    async fn submit(&self, command: Command) -> Result<ApplyResult>;

    /// Waits until the state machine has applied every write that was acknowledged to any client.
    #[doc(alias = "read_index")]
    async fn barrier(&self) -> Result<()> {
        Ok(())
    }

    /// Waits until no command can succeed any more, and returns the cause. See [`Store::failed`].
    async fn failed(&self) -> Error {
        std::future::pending().await
    }

    /// Returns whether commands outlast the process. See [`Store::is_durable`].
    fn is_durable(&self) -> bool {
        false
    }

    /// Returns whether commands are kept nowhere. See [`Store::is_volatile`].
    fn is_volatile(&self) -> bool {
        false
    }

    /// Returns whether this member is the leader, or `None` if it is the only source of commands.
    ///
    /// With several members, keep-alives are replicated as commands, and the leader expires leases.
    /// The result may change from `None` to `Some`; see [`LocalStore::expect_others`].
    #[doc(alias = "is_leader")]
    fn leads(&self) -> Option<bool> {
        None
    }

    /// Returns the election term. A [leader](Self::leads) whose term has changed may have been
    /// without a quorum in between.
    fn term(&self) -> u64 {
        0
    }

    /// Returns the time against which leases run, when the store's clock reads `now`. It may stand
    /// still while holders cannot renew, and must never go back or be ahead of `now`.
    fn lease_time(&self, now: MonotonicTime) -> MonotonicTime {
        now
    }
}

/// A [`Store`] built from a [`StateMachine`] and a [`Sequencer`].
///
/// Leases expire by the clock of its [`Env`]. Every lease gets its full TTL again on startup and on
/// a change of leader. History that exceeds [`Limits::history`] is compacted automatically.
#[derive(Debug)]
pub struct LocalStore<S>(Arc<Inner<S>>);

#[derive(Debug)]
struct Inner<S> {
    machine: StateMachine,
    sequencer: S,
    env: Env,
    limits: Limits,
    expiry: Mutex<LeaseExpiry>,
    /// Wakes the lease expiry task. Shared, so that the task need not keep the store alive.
    changed: Arc<Notify>,
    ids: Mutex<Rng>,
    /// Whether an automatic compaction is in progress.
    compacting: AtomicBool,
    reclaimer: Task<()>,
}

/// The size limits of a store.
///
/// ```
/// use luthier_store::Limits;
///
/// let limits = Limits::default().with_quota(2 << 30);
/// assert_eq!((limits.txn, limits.quota), (4 << 20, Some(2 << 30)));
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum bytes of keys and values in a transaction. A larger one fails with
    /// [`TooLarge`](ErrorKind::TooLarge). Defaults to 4 MiB.
    pub txn: usize,
    /// Maximum bytes of history, above which the older half is compacted. Defaults to 64 MiB.
    pub history: u64,
    /// Bytes of history above which a store without other members compacts early. Unset by default.
    ///
    /// The older half is then compacted once the history also exceeds a sixteenth of the size of
    /// the current keys and values, and every open watch has read that half. This suits a store
    /// whose only client keeps its own log of changes, as the API server does.
    pub early_compaction: Option<u64>,
    /// Maximum bytes of the whole state, including history; see [`Quota`]. Unlimited by default.
    pub quota: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            txn: 4 << 20,
            history: 64 << 20,
            early_compaction: None,
            quota: None,
        }
    }
}

impl Limits {
    /// Sets the maximum size of a transaction, in bytes.
    pub fn with_txn(mut self, bytes: usize) -> Self {
        self.txn = bytes;
        self
    }
    /// Sets the maximum size of the whole state, in bytes.
    pub fn with_quota(mut self, bytes: u64) -> Self {
        self.quota = Some(bytes);
        self
    }
    /// Sets the maximum size of the history, in bytes.
    pub fn with_history(mut self, bytes: u64) -> Self {
        self.history = bytes;
        self
    }
    /// Sets [`early_compaction`](Self::early_compaction), in bytes.
    pub fn with_early_compaction(mut self, bytes: u64) -> Self {
        self.early_compaction = Some(bytes);
        self
    }
}

/// Interval for picking up leases that other members changed, and for retrying a failed expiry.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A follower that knows of a lease with no more time left looks for its own election more often.
/// Each lease starts afresh when it notices, and a short one is meant for a fast failover.
const SHORT_LEASE: Duration = Duration::from_secs(2);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest wait for a [lease time](Sequencer::lease_time) that may be standing still.
const STOPPED_TIME_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<S: Sequencer> LocalStore<S> {
    /// Creates a store that reads from `machine`. `sequencer` must apply commands to the same
    /// machine.
    pub fn with(env: &Env, machine: StateMachine, sequencer: S, limits: Limits) -> Self {
        let mut expiry = LeaseExpiry::default();
        let now = sequencer.lease_time(env.now());
        expiry.sync(&machine.read(|state| state.leases.clone()), now);
        let changed = Arc::new(Notify::new());
        let inner = Arc::new(Inner {
            reclaimer: env.spawn(
                "store reclaimer",
                machine.clone().run_reclaimer(env.clone()),
            ),
            machine,
            sequencer,
            env: env.clone(),
            limits,
            expiry: Mutex::new(expiry),
            changed: changed.clone(),
            ids: Mutex::new(env.fresh_rng("leases")),
            compacting: AtomicBool::new(false),
        });
        let (env, weak) = (env.clone(), Arc::downgrade(&inner));
        let expiry_task = async move {
            let mut last_sync = None;
            while let Some(inner) = weak.upgrade() {
                let next = inner.expire_leases(&mut last_sync).await;
                let next = next.map(|due| inner.wake_time(due));
                drop(inner);
                match next {
                    None => changed.notified().await,
                    Some(at) => luthier_env::select! {
                        () = changed.notified() => {}
                        () = env.sleep_until(at) => {}
                    },
                }
            }
        };
        inner.env.spawn("store leases", expiry_task).detach();
        Self(inner)
    }

    /// Returns the sequencer.
    pub fn sequencer(&self) -> &S {
        &self.0.sequencer
    }

    /// Starts expiring leases that other members grant. Call it when [`Sequencer::leads`] changes
    /// from `None` to `Some`.
    pub fn expect_others(&self) {
        self.0.changed.notify_one();
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &StateMachine {
        &self.0.machine
    }
}

impl<S> Drop for LocalStore<S> {
    fn drop(&mut self) {
        self.0.reclaimer.abort();
        self.0.changed.notify_one(); // lets the expiry task exit
    }
}

impl<S: Sequencer> Inner<S> {
    fn expiry(&self) -> MutexGuard<'_, LeaseExpiry> {
        lock(&self.expiry)
    }

    fn lease_time(&self) -> MonotonicTime {
        self.sequencer.lease_time(self.env.now())
    }

    /// Returns when to look again whether the lease time has reached `due`.
    fn wake_time(&self, due: MonotonicTime) -> MonotonicTime {
        let now = self.env.now();
        let lag = now - self.sequencer.lease_time(now);
        if lag.is_zero() {
            return due;
        }
        (due + lag).max(now + STOPPED_TIME_POLL_INTERVAL)
    }

    /// Raises the NOSPACE alarm and fails if `growth` more bytes would exceed the quota.
    async fn check_quota(&self, growth: u64) -> Result<()> {
        if let Some(quota) = self.limits.quota {
            let exceeds = || growth > 0 && self.machine.status().bytes + growth > quota;
            if exceeds() {
                // Space may have been freed through another member.
                self.sequencer.barrier().await?;
                Box::pin(self.machine.reclaim(&self.env)).await;
            }
            if exceeds() {
                if !self.machine.status().no_space {
                    tracing::error!(
                        quota,
                        "the store is full: delete keys, compact, and disarm the alarm"
                    );
                    self.sequencer.submit(Command::Alarm(true)).await?;
                }
                let subject = format!("exceeding the quota of {quota} bytes");
                return Err(Error::new(ErrorKind::NoSpace, "write").with_subject(subject));
            }
        }
        Ok(())
    }

    /// Revokes the expired leases, and returns when to run again.
    ///
    /// `last_sync` describes the last scan for leases that other members changed: the term, if this
    /// member was the leader then, and the time at which the next scan is due.
    async fn expire_leases(
        &self,
        last_sync: &mut Option<(Option<u64>, MonotonicTime)>,
    ) -> Option<MonotonicTime> {
        let now = self.lease_time();
        let leads = self.sequencer.leads();
        if let Some(term) = leads.map(|leads| leads.then(|| self.sequencer.term()))
            && last_sync.is_none_or(|(led_term, due)| led_term != term || now >= due)
        {
            let leases = self.machine.read(|state| state.leases.clone());
            let mut expiry = self.expiry();
            let before = last_sync.replace((term, now + LEASE_POLL_INTERVAL));
            if term.is_some() && before.is_none_or(|(led_term, _)| led_term != term) {
                *expiry = LeaseExpiry::default(); // no keep-alive worked without a leader
            }
            expiry.sync(&leases, now);
        }
        let next_sync = last_sync.map(|(_, due)| due);
        if leads == Some(false) {
            let next_deadline = self.expiry().next();
            if next_deadline.is_some_and(|deadline| deadline <= now + SHORT_LEASE) {
                return next_sync.min(Some(now + ELECTION_POLL_INTERVAL));
            }
            return next_sync;
        }
        let due = {
            let mut expiry = self.expiry();
            let due = expiry.take_expired(now);
            if leads.is_some() {
                // A read would take a lease without a timer for new, and report its full TTL.
                for (id, lease) in &due {
                    expiry.reschedule(*id, now, *lease);
                }
            }
            due
        };
        let expire = Command::Expire(due.iter().map(|(id, l)| (*id, l.renewed)).collect());
        if !due.is_empty()
            && let Err(e) = self.sequencer.submit(expire).await
        {
            tracing::warn!(error = %e, "failed to expire leases; retrying in a second");
            for (id, lease) in due {
                self.expiry()
                    .reschedule(id, now + LEASE_POLL_INTERVAL, lease);
            }
        } else if leads.is_some() {
            for (id, _) in due {
                self.sync(id);
            }
        }
        self.expiry().next().into_iter().chain(next_sync).min()
    }

    /// Starts or stops the timer of a lease to match the state machine.
    fn sync(&self, id: LeaseId) {
        let mut expiry = self.expiry();
        match self.machine.read(|state| state.leases.get(&id).copied()) {
            Some(lease) => {
                expiry.sync_one(id, lease, self.lease_time());
                self.changed.notify_one();
            }
            None => drop(expiry.remove(id)),
        }
    }

    /// Returns an unused lease ID. A restarted member may draw the same random IDs as before.
    fn new_lease_id(&self) -> LeaseId {
        let mut ids = lock(&self.ids);
        loop {
            let id = LeaseId((ids.next_u64() >> 1).max(1) as i64);
            if !self.machine.read(|state| state.leases.contains_key(&id)) {
                return id;
            }
        }
    }

    /// Returns the initial renewal count for [`Command::Grant`]. The time is mixed in, because a
    /// restarted member may draw the same random numbers as before.
    fn initial_renewal_count(&self) -> u32 {
        let mut ids = lock(&self.ids);
        (ids.next_u64() ^ self.env.wall().0) as u32
    }

    fn compaction_target(&self) -> Option<Revision> {
        if let Some(target) = self.machine.compaction_target(self.limits.history) {
            return Some(target);
        }
        // The watches of other members are not known here.
        let is_alone = self.sequencer.leads().is_none();
        let min_bytes = self.limits.early_compaction.filter(|_| is_alone)?;
        self.machine.early_compaction_target(min_bytes)
    }

    /// Compacts the older half of the history in the background if the history exceeds its limit.
    fn compact_if_over_limit(self: &Arc<Self>) {
        let Some(midpoint) = self.compaction_target() else {
            return;
        };
        if self.compacting.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::debug!(revision = %midpoint, "history exceeds its limit; compacting");
        let inner = self.clone();
        let compact = async move {
            // On failure, a later transaction retries.
            let _ = inner.sequencer.submit(Command::Compact(midpoint)).await;
            inner.compacting.store(false, Ordering::Release);
        };
        self.env.spawn("store compaction", compact).detach();
    }

    /// Returns the status of a lease, without its keys.
    fn lease_status(&self, id: LeaseId, op: &'static str) -> Result<Lease> {
        let stored = self.machine.read(|state| state.leases.get(&id).copied());
        let mut expiry = self.expiry();
        let now = self.lease_time();
        if let Some(lease) = &stored
            && self.sequencer.leads().is_some()
        {
            expiry.sync_one(id, *lease, now); // another member may have granted or renewed it
        }
        match (stored, expiry.remaining(id, now)) {
            (Some(lease), Some(remaining)) => Ok(Lease::new(
                id,
                Duration::from_secs(lease.seconds),
                remaining,
                vec![],
            )),
            _ => Err(lease_not_found(id, op)),
        }
    }
}

#[async_trait]
impl<S: Sequencer> Store for LocalStore<S> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        if !request.stale {
            self.0.sequencer.barrier().await?;
        }
        self.0.machine.range(&request)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        txn.check()?;
        if txn.size() > self.0.limits.txn {
            return Err(Error::new(ErrorKind::TooLarge, "txn")
                .with_subject(format!("{} bytes", txn.size())));
        }
        let command = Command::Txn(txn);
        self.0.check_quota(command.growth()).await?;
        let ApplyResult::Txn(response) = self.0.sequencer.submit(command).await? else {
            return Err(Error::new(ErrorKind::Corrupt, "txn")
                .with_subject("returned the result of another command"));
        };
        self.0.compact_if_over_limit();
        Ok(response)
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        if request.after.is_none() {
            self.0.sequencer.barrier().await?;
        }
        self.0.machine.watch(request)
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.0.sequencer.submit(Command::Compact(revision)).await?;
        self.0.machine.reclaim(&self.0.env).await; // free the space before returning
        Ok(())
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.0.sequencer.barrier().await?;
        Ok(self.0.machine.status())
    }

    async fn progress(&self) -> Result<()> {
        self.0.sequencer.barrier().await?;
        self.0.machine.progress();
        Ok(())
    }

    async fn failed(&self) -> Error {
        self.0.sequencer.failed().await
    }

    fn quota(&self) -> Option<&dyn Quota> {
        Some(self)
    }

    fn is_volatile(&self) -> bool {
        self.0.sequencer.is_volatile()
    }

    fn is_durable(&self) -> bool {
        self.0.sequencer.is_durable()
    }

    fn skipped_revisions(&self) -> SkippedRevisions {
        self.0.machine.read(|state| state.skipped_revisions())
    }

    fn leases(&self) -> Option<&dyn Leases> {
        Some(self)
    }

    #[cfg(feature = "journal")]
    fn backup(&self) -> Option<&dyn crate::Backup> {
        Some(self)
    }
}

#[async_trait]
impl<S: Sequencer> Quota for LocalStore<S> {
    fn limit(&self) -> Option<u64> {
        self.0.limits.quota
    }

    async fn set_alarm(&self, raised: bool) -> Result<()> {
        self.0
            .sequencer
            .submit(Command::Alarm(raised))
            .await
            .map(drop)
    }
}

/// Streams the chunks of [`State::save`](crate::State::save).
#[cfg(feature = "journal")]
#[async_trait]
impl<S: Sequencer> crate::Backup for LocalStore<S> {
    async fn save(&self) -> Result<crate::BackupStream> {
        self.0.sequencer.barrier().await?;
        Ok(self.0.machine.state().stream(&self.0.env))
    }
}

#[async_trait]
impl<S: Sequencer> Leases for LocalStore<S> {
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        let id = id.unwrap_or_else(|| self.0.new_lease_id());
        let seconds = ttl
            .as_secs()
            .saturating_add((ttl.subsec_nanos() > 0).into())
            .max(1);
        let command = Command::Grant(id, seconds, self.0.initial_renewal_count());
        self.0.check_quota(command.growth()).await?;
        // Use a separate task, so that a cancelled call cannot leave a lease without a timer.
        let inner = self.0.clone();
        let granted = self.0.env.spawn("store grant", async move {
            let granted = inner.sequencer.submit(command).await;
            inner.sync(id);
            granted
        });
        let task_lost = |e| Error::new(ErrorKind::Indeterminate, "grant").with_source(e);
        granted.await.map_err(task_lost)??;
        let ttl = Duration::from_secs(seconds);
        Ok(Lease::new(id, ttl, ttl, vec![]))
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        if self.0.sequencer.leads().is_some() {
            self.0.sequencer.submit(Command::Renew(id)).await?;
            let lease = self.0.lease_status(id, "keep_alive")?;
            return Ok(Lease {
                remaining: lease.ttl,
                ..lease
            });
        }
        // A lease that is being expired has no remaining TTL and cannot be renewed.
        let lease = self.0.lease_status(id, "keep_alive")?;
        if !self.0.expiry().renew(id, self.0.lease_time()) {
            return Err(lease_not_found(id, "keep_alive"));
        }
        Ok(Lease {
            remaining: lease.ttl,
            ..lease
        })
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        self.0.sequencer.submit(Command::Revoke(id)).await?;
        self.0.sync(id); // the ID may have been granted again
        Ok(())
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        self.0.sequencer.barrier().await?;
        let lease = self.0.lease_status(id, "lease")?;
        let keys = self.0.machine.state().leased_keys(id); // a clone, so writers are not blocked
        Ok(Lease { keys, ..lease })
    }

    async fn list(&self) -> Result<Vec<LeaseId>> {
        self.0.sequencer.barrier().await?;
        Ok(self
            .0
            .machine
            .read(|state| state.leases.keys().copied().collect()))
    }
}

/// A [`Sequencer`] that applies commands immediately and persists nothing.
#[derive(Clone, Debug)]
pub struct InMemory(StateMachine);

#[async_trait]
impl Sequencer for InMemory {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        self.0.apply(&command)
    }

    fn is_volatile(&self) -> bool {
        true
    }
}

/// A full-featured [`Store`] that loses its data when the process exits. For tests and ephemeral
/// clusters.
pub type MemoryStore = LocalStore<InMemory>;

impl MemoryStore {
    /// Creates an empty store. Must be called inside a tokio runtime, because a task of `env`
    /// expires leases.
    pub fn new(env: &Env) -> Self {
        Self::with_limits(env, Limits::default())
    }

    /// Creates an empty store like [`new`](Self::new), with other limits.
    pub fn with_limits(env: &Env, limits: Limits) -> Self {
        let machine = StateMachine::default();
        Self::with(env, machine.clone(), InMemory(machine), limits)
    }
}

#[cfg(test)]
mod tests;
