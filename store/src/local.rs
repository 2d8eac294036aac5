use crate::{
    ApplyResult, Command, Error, ErrorKind, Lease, LeaseId, Leases, Quota, RangeRequest,
    RangeResponse, Result, Revision, StateMachine, Store, StoreStatus, Txn, TxnResponse,
    WatchRequest, WatchStream, expiry::Expiry, state::no_lease,
};
use async_trait::async_trait;
use luthier_env::{Env, Mono, Rng, Task};
use std::{
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// Puts commands in order, keeps them, and applies them to a [`StateMachine`] of this process. That is all in which the stores that
/// hold their state in memory differ: [`MemoryStore`] applies at once, a journal writes first, raft asks the others.
#[async_trait]
pub trait Sequencer: Debug + Send + Sync + 'static {
    /// Applies `command` in its turn and returns what the machine answered.
    async fn submit(&self, command: Command) -> Result<ApplyResult>;

    /// Returns when the machine has everything that anybody was told is written.
    async fn barrier(&self) -> Result<()> {
        Ok(())
    }

    /// Whether this one leads others that order commands too, such as the members of a cluster; `None`: there is no other.
    ///
    /// Where there are others, leases are kept alive by commands, and whoever leads ends them. It may change from `None` to `Some`: see
    /// [`LocalStore::expect_others`].
    fn leads(&self) -> Option<bool> {
        None
    }

    /// Changes with each election. Whoever [leads](Self::leads) in another term than before may have been without a majority meanwhile.
    fn term(&self) -> u64 {
        0
    }
}

/// A [`Store`] from a [`StateMachine`] and a [`Sequencer`].
///
/// Leases run by the clock of its [`Env`]; a lease found in the state at the start, or by a new leader, has its whole time again. History beyond
/// [`Limits::history`] is compacted by itself.
#[derive(Debug)]
pub struct LocalStore<S>(Arc<Inner<S>>);

#[derive(Debug)]
struct Inner<S> {
    machine: StateMachine,
    sequencer: S,
    env: Env,
    limits: Limits,
    expiry: Mutex<Expiry>,
    /// Something changed for the task that ends leases. Shared, so that the task need not hold the store.
    changed: Arc<Notify>,
    ids: Mutex<Rng>,
    /// History is being compacted because it was full.
    compacting: AtomicBool,
    reclaimer: Task<()>,
}

/// What a store takes at most.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Bytes of keys and values in one transaction; more is [`TooLarge`](ErrorKind::TooLarge). 4 MiB unless changed.
    pub txn: usize,
    /// Bytes of history; beyond it the older half is compacted. 64 MiB unless changed.
    pub history: u64,
    /// Bytes of the whole state, history included: see [`Quota`]. None unless set.
    pub quota: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            txn: 4 << 20,
            history: 64 << 20,
            quota: None,
        }
    }
}

impl Limits {
    /// Bounds transactions, in bytes.
    pub fn with_txn(mut self, bytes: usize) -> Self {
        self.txn = bytes;
        self
    }
    /// Bounds the whole state, in bytes.
    pub fn with_quota(mut self, bytes: u64) -> Self {
        self.quota = Some(bytes);
        self
    }
    /// Bounds history, in bytes.
    pub fn with_history(mut self, bytes: u64) -> Self {
        self.history = bytes;
        self
    }
}

/// When to look again for leases that others changed, or that could not be ended.
const AGAIN: Duration = Duration::from_secs(1);

impl<S: Sequencer> LocalStore<S> {
    /// A store over `machine`, to which `sequencer` applies.
    pub fn with(env: &Env, machine: StateMachine, sequencer: S, limits: Limits) -> Self {
        let mut expiry = Expiry::default();
        expiry.follow(&machine.read(|state| state.leases.clone()), env.now());
        let changed = Arc::new(Notify::new());
        let inner = Arc::new(Inner {
            reclaimer: env.spawn(
                "store reclaimer",
                machine.clone().keep_reclaiming(env.clone()),
            ),
            machine,
            sequencer,
            env: env.clone(),
            limits,
            expiry: Mutex::new(expiry),
            changed: changed.clone(),
            ids: Mutex::new(env.rng("leases")),
            compacting: AtomicBool::new(false),
        });
        let (env, weak) = (env.clone(), Arc::downgrade(&inner));
        let ends = async move {
            let mut followed = None;
            while let Some(inner) = weak.upgrade() {
                let next = inner.end_leases(&mut followed).await;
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
        inner.env.spawn("store leases", ends).detach();
        Self(inner)
    }

    /// What applies commands.
    pub fn sequencer(&self) -> &S {
        &self.0.sequencer
    }

    /// To be called when [`Sequencer::leads`] has ceased to be `None`, so that leases which others grant are ended too.
    pub fn expect_others(&self) {
        self.0.changed.notify_one();
    }

    /// What holds the state.
    pub fn machine(&self) -> &StateMachine {
        &self.0.machine
    }
}

impl<S> Drop for LocalStore<S> {
    fn drop(&mut self) {
        self.0.reclaimer.abort();
        self.0.changed.notify_one(); // the task finds the store gone
    }
}

impl<S: Sequencer> Inner<S> {
    fn expiry(&self) -> MutexGuard<'_, Expiry> {
        self.expiry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Raises the alarm unless the quota has room for so many more bytes.
    async fn check_quota(&self, growth: u64) -> Result<()> {
        if let Some(quota) = self.limits.quota {
            let exceeds = || growth > 0 && self.machine.status().bytes + growth > quota;
            if exceeds() {
                // room may have been made through another member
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
                let subject = format!("beyond the quota of {quota} bytes");
                return Err(Error::new(ErrorKind::NoSpace, "write").with_subject(subject));
            }
        }
        Ok(())
    }

    /// Ends the leases whose time is over; when to look again. `followed`: in which term it led, if it did, when it last looked at all leases for what others
    /// have changed, and when the next such look is due.
    async fn end_leases(&self, followed: &mut Option<(Option<u64>, Mono)>) -> Option<Mono> {
        let now = self.env.now();
        let leads = self.sequencer.leads();
        if let Some(term) = leads.map(|leads| leads.then(|| self.sequencer.term()))
            && followed.is_none_or(|(led, due)| led != term || now >= due)
        {
            let leases = self.machine.read(|state| state.leases.clone());
            let mut expiry = self.expiry();
            let before = followed.replace((term, now + AGAIN));
            if term.is_some() && before.is_none_or(|(led, _)| led != term) {
                *expiry = Expiry::default(); // without a leader nobody could keep a lease alive
            }
            expiry.follow(&leases, now);
        }
        let look_again = followed.map(|(_, due)| due);
        if leads == Some(false) {
            return look_again;
        }
        let due = self.expiry().take(now);
        let expire = Command::Expire(due.iter().map(|(id, l)| (*id, l.renewed)).collect());
        if !due.is_empty()
            && let Err(e) = self.sequencer.submit(expire).await
        {
            tracing::warn!(error = %e, "leases could not be ended, trying again in a second");
            for (id, lease) in due {
                self.expiry().put_back(id, now + AGAIN, lease);
            }
        }
        self.expiry().next().into_iter().chain(look_again).min()
    }

    /// Begins or ends the time of a lease, as the state has it now.
    fn follow(&self, id: LeaseId) {
        let mut expiry = self.expiry();
        match self.machine.read(|state| state.leases.get(&id).copied()) {
            Some(lease) => {
                expiry.follow_one(id, lease, self.env.now());
                self.changed.notify_one();
            }
            None => drop(expiry.forget(id)),
        }
    }

    /// A name that no lease has. A member that starts again may draw the same names as before.
    fn new_lease(&self) -> LeaseId {
        let mut ids = self.ids.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let id = LeaseId((ids.next_u64() >> 1).max(1) as i64);
            if !self.machine.read(|state| state.leases.contains_key(&id)) {
                return id;
            }
        }
    }

    /// See [`Command::Grant`]. With the time, since a member that starts again may draw the same numbers as before.
    fn first_count(&self) -> u32 {
        let mut ids = self.ids.lock().unwrap_or_else(PoisonError::into_inner);
        (ids.next_u64() ^ self.env.wall().0) as u32
    }

    /// Has the older half of the history compacted, beside, when it is beyond its limit.
    fn bound_history(self: &Arc<Self>) {
        let Some(half) = self.machine.compaction_target(self.limits.history) else {
            return;
        };
        if self.compacting.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::debug!(revision = %half, "history is full, its older half goes");
        let inner = self.clone();
        let compact = async move {
            // if it fails, a later transaction tries again
            let _ = inner.sequencer.submit(Command::Compact(half)).await;
            inner.compacting.store(false, Ordering::Release);
        };
        self.env.spawn("store compaction", compact).detach();
    }

    /// Without its keys.
    fn of(&self, id: LeaseId, op: &'static str) -> Result<Lease> {
        let there = self.machine.read(|state| state.leases.get(&id).copied());
        let (mut expiry, now) = (self.expiry(), self.env.now());
        if let Some(lease) = &there
            && self.sequencer.leads().is_some()
        {
            expiry.follow_one(id, *lease, now); // it may have been granted or renewed through another member
        }
        match (there, expiry.remaining(id, now)) {
            (Some(lease), Some(remaining)) => Ok(Lease::new(
                id,
                Duration::from_secs(lease.seconds),
                remaining,
                vec![],
            )),
            _ => Err(no_lease(id, op)),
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
        let ApplyResult::Txn(answer) = self.0.sequencer.submit(command).await? else {
            return Err(
                Error::new(ErrorKind::Corrupt, "txn").with_subject("another command's answer")
            );
        };
        self.0.bound_history();
        Ok(answer)
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        if request.after.is_none() {
            self.0.sequencer.barrier().await?;
        }
        self.0.machine.watch(request)
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.0.sequencer.submit(Command::Compact(revision)).await?;
        self.0.machine.reclaim(&self.0.env).await; // so that the caller finds the room made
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

    fn quota(&self) -> Option<&dyn Quota> {
        Some(self)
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

/// In the pieces of [`State::save`](crate::State::save).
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
        let id = id.unwrap_or_else(|| self.0.new_lease());
        let seconds = ttl
            .as_secs()
            .saturating_add((ttl.subsec_nanos() > 0).into())
            .max(1);
        let command = Command::Grant(id, seconds, self.0.first_count());
        self.0.check_quota(command.growth()).await?;
        // on a task of its own: a caller who leaves must not leave a lease without an end
        let inner = self.0.clone();
        let granted = self.0.env.spawn("store grant", async move {
            let granted = inner.sequencer.submit(command).await;
            inner.follow(id);
            granted
        });
        let gone = |e| Error::new(ErrorKind::Indeterminate, "grant").with_source(e);
        granted.await.map_err(gone)??;
        let ttl = Duration::from_secs(seconds);
        Ok(Lease::new(id, ttl, ttl, vec![]))
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        if self.0.sequencer.leads().is_some() {
            self.0.sequencer.submit(Command::Renew(id)).await?;
            let lease = self.0.of(id, "keep_alive")?;
            return Ok(Lease {
                remaining: lease.ttl,
                ..lease
            });
        }
        // one that is being ended has no time remaining, and cannot be kept
        let lease = self.0.of(id, "keep_alive")?;
        if !self.0.expiry().renew(id, self.0.env.now()) {
            return Err(no_lease(id, "keep_alive"));
        }
        Ok(Lease {
            remaining: lease.ttl,
            ..lease
        })
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        self.0.sequencer.submit(Command::Revoke(id)).await?;
        self.0.follow(id); // it may have been granted again
        Ok(())
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        self.0.sequencer.barrier().await?;
        let lease = self.0.of(id, "lease")?;
        let keys = self.0.machine.state().leased_keys(id); // of a clone: writers go on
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

/// Applies at once, and keeps nothing beyond the process.
#[derive(Clone, Debug)]
pub struct InMemory(StateMachine);

#[async_trait]
impl Sequencer for InMemory {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        self.0.apply(&command)
    }
}

/// A store in memory: complete, and gone with the process. For tests, and for clusters that need not last.
pub type MemoryStore = LocalStore<InMemory>;

impl MemoryStore {
    /// An empty store. Call it inside a tokio runtime: a task of `env` ends its leases.
    pub fn new(env: &Env) -> Self {
        let machine = StateMachine::default();
        Self::with(env, machine.clone(), InMemory(machine), Limits::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreExt;

    /// Applies at once, and answers a second later.
    #[derive(Debug)]
    struct Late(StateMachine, Env);

    #[async_trait]
    impl Sequencer for Late {
        async fn submit(&self, command: Command) -> Result<ApplyResult> {
            let answer = self.0.apply(&command);
            self.1.sleep(SECOND).await;
            answer
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_lease_ends_though_whoever_asked_for_it_has_left() {
        let (env, machine) = (Env::simulated(1), StateMachine::default());
        let late = Late(machine.clone(), env.clone());
        let store = LocalStore::with(&env, machine, late, Limits::default());
        let grant = store.grant(SECOND * 5, None);
        assert!(env.timeout(SECOND / 2, grant).await.is_err());
        assert_eq!(Leases::list(&store).await.unwrap().len(), 1);
        env.sleep(SECOND * 10).await;
        assert_eq!(Leases::list(&store).await.unwrap(), []);
    }

    /// Holds up the end of leases for a second, and then fails once if the flag is set.
    #[derive(Debug)]
    struct LateToExpire(StateMachine, Env, AtomicBool);

    #[async_trait]
    impl Sequencer for LateToExpire {
        async fn submit(&self, command: Command) -> Result<ApplyResult> {
            if matches!(command, Command::Expire(_)) {
                self.1.sleep(SECOND).await;
                if self.2.swap(false, Ordering::Relaxed) {
                    return Err(Error::new(ErrorKind::Unavailable, "write"));
                }
            }
            self.0.apply(&command)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_lease_of_a_name_has_its_own_time_whatever_comes_of_the_end_of_the_last() {
        for fails in [false, true] {
            let (env, machine, id) = (Env::simulated(1), StateMachine::default(), LeaseId(7));
            let late = LateToExpire(machine.clone(), env.clone(), fails.into());
            let store = LocalStore::with(&env, machine, late, Limits::default());
            store.grant(SECOND, Some(id)).await.unwrap();
            env.sleep(SECOND * 3 / 2).await;
            store.revoke(id).await.unwrap();
            store.grant(SECOND * 10, Some(id)).await.unwrap();
            env.sleep(SECOND * 9).await;
            assert_eq!(Leases::list(&store).await.unwrap(), [id]);
            env.sleep(SECOND * 3).await;
            assert_eq!(Leases::list(&store).await.unwrap(), []);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn history_beyond_its_limit_loses_its_older_half_and_no_more() {
        let env = Env::simulated(1);
        let machine = StateMachine::default();
        let limits = Limits::default().with_history(4 << 20);
        let store = LocalStore::with(&env, machine.clone(), InMemory(machine), limits);
        let mut halves = std::collections::BTreeSet::new();
        for i in 0..20_000u64 {
            let now = store
                .put(format!("k{}", i % 100), vec![0; 600])
                .await
                .expect("writes");
            let status = store.status().await.expect("answers");
            assert!(status.bytes < 6 << 20, "{status:?}");
            assert!(
                i < 10_000 || now.0 - status.compacted.0 > 1000,
                "{status:?}"
            );
            halves.insert(status.compacted);
            tokio::task::yield_now().await;
        }
        assert!((3..20).contains(&halves.len()), "{halves:?}");
    }
}
