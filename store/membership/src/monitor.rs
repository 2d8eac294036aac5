//! The exchange of clocks and health between the servers of a store.

#[cfg(test)]
mod tests;
mod view;

use crate::{
    AgreedTime, Error, ErrorKind, MachineEvidence, MachineHealth, MachineReason, MachineState,
    Result,
    clocks::{Verdict, agree, distance},
};
use futures::StreamExt;
use luthier_env::{Cancel, CancelOnDrop, Check, Env, Impact, WallTime, error_chain, lock};
use luthier_macros::compiled_once;
use luthier_store::{
    ErrorKind::NoSpace, KeyRange, KeyValue, Put, Revision, Store, StoreExt, Txn, WatchRequest,
};
use luthier_store_raft::Sickness;
use serde_json::json;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};
use view::{Other, Published, Record, View, decode};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
const RECORD_TTL: Duration = Duration::from_secs(20);
/// The time that the others get to report that their disks are slow too.
const SLOW_PATIENCE: Duration = ROUND_INTERVAL.saturating_mul(2);
/// The longest delay of a start or a stop.
const COURTESY_TIMEOUT: Duration = Duration::from_secs(2);
/// More than the size of a record.
const PROBE_BYTES: usize = 512;

/// A server's comparison of its clock and its health with those of the others. Dropping it ends it.
///
/// Each server keeps the key `SYSTEM/vitals/NAME` under a lease. It writes that when it starts, when
/// its clock is set, when its health or the time that it follows changes, when another asks, and
/// each hour unless it is alone. In between, the others advance its time by their monotonic clocks.
///
/// # Guarantees
/// - A server whose clock is a minute from that of most live servers is quarantined, and gets no
///   [`time`](Self::time). That holds from the instant at which its clock jumps.
/// - If no time has a majority, as between two servers, the server that has gone longest without a
///   start or a jump decides: the clock nearest to the time that it has been using gives the time.
///   Servers that differ from that are suspect, and a time has [passed](AgreedTime::passed) only
///   once it has on every clock.
/// - A server that outlives all others counts the last time in use as the steadiest clock, for a
///   day. So the restart of the server that gives the time does not change it.
/// - If that server's clock was undisputed, it gives [`now`](AgreedTime::now) even after a jump,
///   until another server returns. The jump still makes it suspect, and the remembered time still
///   decides between the two clocks.
///
/// # Health checks
/// `clock` fails while this server's clock is wrong or disputed. `servers` is advisory, and fails
/// while another server is sick or the records cannot be exchanged.
///
/// # Caveats
/// A server without a monitor is not counted. One that knows no other clock trusts its own, unless
/// it [expects others](Self::expect_others).
pub struct ServerMonitor {
    pub(crate) shared: Arc<Shared>,
    stop: CancelOnDrop,
}

pub(crate) struct Shared {
    env: Env,
    store: Arc<dyn Store>,
    prefix: String,
    key: String,
    elections: Vec<String>,
    disk: Box<dyn Fn() -> Option<Sickness> + Send + Sync>,
    is_alone: Mutex<Option<Box<dyn Fn() -> bool + Send>>>,
    view: Mutex<View>,
    /// Cancelled once the clocks of all live servers have been read.
    compared: Cancel,
}

impl ServerMonitor {
    /// Starts the monitor of the server `name`, which is a candidate in `elections`, and whose
    /// `disk` it polls. It waits up to 2 s for the clocks of the others. While `store` fails or has
    /// no leases, no time has passed.
    pub async fn start(
        env: &Env,
        store: Arc<dyn Store>,
        system: &str,
        name: &str,
        elections: &[&str],
        disk: impl Fn() -> Option<Sickness> + Send + Sync + 'static,
    ) -> Self {
        let prefix = format!("{system}/vitals/");
        let shared = Shared {
            env: env.clone(),
            store,
            key: format!("{prefix}{name}"),
            prefix,
            elections: elections.iter().map(|it| (*it).to_owned()).collect(),
            disk: Box::new(disk),
            is_alone: Mutex::default(),
            view: Mutex::default(),
            compared: Cancel::default(),
        };
        Self::spawn(Arc::new(shared)).await
    }

    #[compiled_once(Self)]
    async fn spawn(shared: Arc<Shared>) -> Self {
        let stop = CancelOnDrop::default();
        let stopped = stop.0.cancelled();
        let own = shared.clone();
        let running = async move {
            luthier_env::select! {
                () = stopped => {}
                () = own.run() => {}
            }
        };
        let env = &shared.env;
        env.spawn("server monitor", running).detach();

        // The record of a server that has just died is not written again.
        let _ = env
            .timeout(COURTESY_TIMEOUT, shared.compared.cancelled())
            .await;
        Self { shared, stop }
    }

    /// Declares that the store has other servers with a monitor, which may not have started yet.
    /// Until one has, no time has [passed](AgreedTime::passed), for at most five minutes.
    pub fn expect_others(&self) {
        lock(&self.shared.view).expects_others_since = Some(self.shared.env.now());
    }

    /// Like [`expect_others`](Self::expect_others), for a store with a list of members: others are
    /// expected while `is_alone` returns `false`, and the five minutes begin anew after each join.
    ///
    /// `is_alone` runs under the monitor's lock, so it must neither block nor call the monitor.
    pub fn expect_others_unless(&self, is_alone: impl Fn() -> bool + Send + 'static) {
        *lock(&self.shared.is_alone) = Some(Box::new(is_alone));
    }

    /// Returns the time on which this server may act.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while most servers have another time.
    pub fn time(&self) -> Result<AgreedTime> {
        self.shared.time()
    }

    /// Checks this server's own clock, before an act that reads it, such as signing a certificate.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) if it is a minute from the [`time`](Self::time).
    pub fn check_clock(&self) -> Result<()> {
        let now = self.time()?.now;
        let own = self.shared.env.wall();
        if agree(own, now) {
            return Ok(());
        }
        Err(disputed_clock(own, now))
    }

    /// Returns whether this server has a [`time`](Self::time), and no live candidate in `election`
    /// is in a better state. So if every disk is nearly full, one server still leads. A slow disk
    /// counts only after 10 s, because the same load may slow them all.
    pub fn may_lead(&self, election: &str) -> bool {
        let own = self.shared.health();
        let now = self.shared.env.now();
        let has_time = self.time().is_ok();
        let view = lock(&self.shared.view);
        let is_better = |other: &Other| {
            other.health.state < own.state && other.elections.iter().any(|it| it == election)
        };
        let is_newly_slow = own.reason == Some(MachineReason::DiskSlow)
            && (view.disk_sick_since).is_none_or(|since| now < since + SLOW_PATIENCE);
        has_time && (is_newly_slow || !view.others.values().any(is_better))
    }

    /// Reads the health of each live server, by its name. A server is live for 20 s after it has
    /// last reached the store.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) without a quorum.
    #[compiled_once]
    pub async fn live_servers(&self) -> Result<BTreeMap<String, MachineHealth>> {
        let Shared { store, prefix, .. } = &*self.shared;
        let (_, records) = store.list(prefix.clone()).await.map_err(Error::store)?;
        let entry = |kv: &KeyValue| {
            let name = String::from_utf8_lossy(&kv.key[prefix.len()..]);
            Some((name.into_owned(), decode(kv)?.health))
        };
        Ok(records.iter().filter_map(entry).collect())
    }

    /// Returns whether the store is too full for records. A server that is not among the
    /// [`live_servers`](Self::live_servers) may then be live all the same.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) without a quorum.
    #[compiled_once]
    pub async fn is_store_full(&self) -> Result<bool> {
        // A store refuses a put for which it has no space even in the branch that it does not take.
        let put = Put::new(self.shared.key.clone(), vec![0; PROBE_BYTES]);
        match self.shared.store.txn(Txn::new().otherwise(put)).await {
            Ok(_) => Ok(false),
            Err(error) if *error.kind() == NoSpace => Ok(true),
            Err(error) => Err(Error::store(error)),
        }
    }

    /// Ends the monitor, and withdraws this server's record.
    #[compiled_once]
    pub async fn stop(&self) {
        self.stop.0.cancel();
        let Shared {
            env, store, view, ..
        } = &*self.shared;
        let lease = lock(view).lease.take();
        if let Some((leases, lease)) = store.leases().zip(lease) {
            // After a failure, the lease expires.
            let _ = env.timeout(COURTESY_TIMEOUT, leases.revoke(lease)).await;
        }
    }
}

impl Shared {
    pub(crate) fn time(&self) -> Result<AgreedTime> {
        match self.verdict() {
            (now, Verdict::Right) => Ok(now.into()),
            // The jump may be a correction, or the end of a suspension.
            (now, Verdict::Open(time)) if lock(&self.view).is_left_undisputed() => {
                Ok(AgreedTime { now, ..time })
            }
            (_, Verdict::Open(time)) => Ok(time),
            (own, Verdict::Wrong(right)) => Err(wrong_clock(own, right)),
        }
    }

    fn health(&self) -> MachineHealth {
        let mut evidence = MachineEvidence {
            disk: (self.disk)(),
            ..MachineEvidence::default()
        };
        match self.verdict() {
            (own, Verdict::Wrong(right)) => evidence.clock_offset = distance(own, right),
            (own, verdict) => evidence.is_clock_disputed = verdict.followed_time(own).is_some(),
        }
        evidence.health()
    }

    /// Returns the time of this server's clock, and the verdict on it.
    fn verdict(&self) -> (WallTime, Verdict) {
        let mut view = lock(&self.view);
        let wall = self.env.wall();
        let now = self.env.now();
        if let Some(is_alone) = &*lock(&self.is_alone) {
            view.observe_members(is_alone(), now);
        }
        (wall, view.judge(wall, now))
    }

    async fn run(&self) {
        let env = &self.env;
        let exchange = env.check("servers", "the exchange of clocks", Impact::Advisory);
        let others = env.check("servers", "another server", Impact::Advisory);
        let clock = env.check("clock", "this server's clock", Impact::Unready);
        let dispute = env.check("clock", "the servers' clocks", Impact::Advisory);
        loop {
            self.observe_disk();
            let round = env.timeout(ROUND_TIMEOUT, self.round()).await;
            let (own, verdict) = self.verdict();
            let followed = verdict.followed_time(own);
            let (wrong, disputed) = match verdict {
                Verdict::Wrong(right) => (Some(wrong_clock(own, right)), None),
                _ => (None, followed.map(|it| disputed_clock(own, it))),
            };
            report(&clock, wrong.as_ref().map(Error::reason));
            report(&dispute, disputed.as_ref().map(Error::reason));
            report(&others, self.sickest_other());

            let pause = env.sleep(ROUND_INTERVAL);
            match round {
                Ok(Ok(revision)) => {
                    exchange.passed();
                    luthier_env::select! {
                        () = pause => {}
                        () = self.changed(revision) => {}
                    }
                }
                Ok(Err(error)) => {
                    exchange.failed(error_chain(&error));
                    pause.await;
                }
                Err(_) => exchange.failed("the store does not respond"),
            }
        }
    }

    fn observe_disk(&self) {
        let is_sick = (self.disk)().is_some();
        let mut view = lock(&self.view);
        let since = view.disk_sick_since.unwrap_or(self.env.now());
        view.disk_sick_since = is_sick.then_some(since);
    }

    /// Describes the live server in the worst state, unless all others are healthy.
    fn sickest_other(&self) -> Option<String> {
        let view = lock(&self.view);
        let (key, other) = view.others.iter().max_by_key(|(_, it)| it.health.state)?;
        let name = String::from_utf8_lossy(&key[self.prefix.len()..]);
        let health = other.health;
        (health.state != MachineState::Healthy).then(|| format!("{name} is {health}"))
    }

    /// Reads the records, and keeps this server's up to date. Returns the revision of the read.
    async fn round(&self) -> luthier_store::Result<Revision> {
        let began = self.env.now();
        let (revision, records) = self.store.list(self.prefix.clone()).await?;
        let (is_due, has_published_time) = {
            let mut view = lock(&self.view);
            let wall = self.env.wall();
            let now = self.env.now();
            view.observe(&self.key, &records, began, now);
            view.remember_time(wall, now);
            if view.own.is_some() && view.has_read_all() {
                self.compared.cancel();
            }
            (view.is_write_due(now), view.has_published(wall, now))
        };

        let published = lock(&self.view).own.map(|it| it.health);
        let is_true = has_published_time && published == Some(self.health());
        if is_true && !is_due {
            self.renew().await?;
        } else if let Err(error) = self.publish().await {
            // A record that cannot be replaced must expire only if it is no longer true.
            if is_true && *error.kind() == NoSpace {
                self.renew().await?;
            }
            return Err(error);
        }
        Ok(revision)
    }

    /// Writes the record. Its lease is renewed in the round that this write causes.
    async fn publish(&self) -> luthier_store::Result<()> {
        let held = lock(&self.view).lease;
        let lease = match held {
            Some(lease) => lease,
            None => self.leases()?.grant(RECORD_TTL, None).await?.id,
        };

        let health = self.health();
        let wall = self.env.wall();
        let now = self.env.now();
        let record = {
            let mut view = lock(&self.view);
            view.lease = Some(lease);
            let steady_since = view.predicted(wall, now).map(|it| it.steady_since);
            let follows = view.judge(wall, now).followed_time(wall);
            Record {
                clock: wall.0,
                steady_since,
                follows: follows.map(|it| it.0),
                health,
                elections: self.elections.clone(),
                // After a suspension, the monotonic clock has fallen behind the others' times.
                asks: view.must_ask || steady_since.is_none(),
            }
        };
        let put = Put::new(self.key.clone(), json!(record).to_string()).with_lease(lease);
        let written = self.store.txn(Txn::new().then(put)).await;
        let modified = written.inspect_err(|e| self.forget_expired(e))?.revision;

        let mut view = lock(&self.view);
        view.must_ask = false;
        view.own = Some(Published {
            modified,
            clock: record.sample(modified, now),
            health,
        });
        Ok(())
    }

    async fn renew(&self) -> luthier_store::Result<()> {
        let lease = lock(&self.view).lease;
        if let Some(lease) = lease {
            let renewed = self.leases()?.keep_alive(lease).await;
            renewed.inspect_err(|e| self.forget_expired(e))?;
        }
        Ok(())
    }

    fn forget_expired(&self, error: &luthier_store::Error) {
        if *error.kind() == luthier_store::ErrorKind::LeaseNotFound {
            lock(&self.view).lease = None;
        }
    }

    fn leases(&self) -> luthier_store::Result<&dyn luthier_store::Leases> {
        let missing = || luthier_store::Error::new(luthier_store::ErrorKind::Unsupported, "lease");
        self.store.leases().ok_or_else(missing)
    }

    /// Waits for a record to change after `revision`, and for ever if the watch fails.
    async fn changed(&self, revision: Revision) {
        let request = WatchRequest::new(KeyRange::prefix(self.prefix.clone())).with_after(revision);
        if let Ok(mut changes) = self.store.watch(request).await
            && let Some(Ok(_)) = changes.next().await
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

impl fmt::Debug for ServerMonitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shared.fmt(f)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServerMonitor({})", self.key)
    }
}

fn report(check: &Check, fault: Option<impl fmt::Display>) {
    match fault {
        Some(cause) => check.failed(cause),
        None => check.passed(),
    }
}

fn wrong_clock(own: WallTime, others: WallTime) -> Error {
    let rest = "that of the others; set it, or restart the server if it is the only one";
    clock_error(own, others, rest)
}

fn disputed_clock(own: WallTime, used: WallTime) -> Error {
    let rest = "the time that the servers have been using; correct whichever is wrong, as no time \
                has a majority. Restart this server only if its clock is right and the others are \
                gone for good";
    clock_error(own, used, rest)
}

fn clock_error(own: WallTime, other: WallTime, rest: &str) -> Error {
    let seconds = distance(own, other).as_secs();
    let side = if own > other { "ahead of" } else { "behind" };
    let why = format!("the server's clock is {seconds} s {side} {rest}");
    Error::new(ErrorKind::Unavailable, "use", "the clock", why)
}
