//! Bounds on the memory that requests take at one time. They hold for exempt users too; the
//! concurrency of requests is the matter of `plugins::fairness`.
//!
//! Users fall into four classes with separate budgets: the control plane, nodes, clients without
//! credentials, and all others.
//!
//! Within a class a user gets at most half of each budget, so one user cannot starve the rest.

use super::receive::{REQUEST_BYTES, SMALL_BYTES};
use crate::{
    offload::{Pool, Share},
    request::Identity,
    response::Attachment,
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use luthier_env::{Env, HashMap};
use luthier_object::{
    limits::MAX_BODY_BYTES,
    status::{Result, Status},
};
use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The JSON that one user's small writes are working on, and as much again for large ones. Its trees
/// take several times that.
pub(super) const MAX_WORKING_BYTES: usize = 4 << 20;
/// The watches and the aggregated or mounted requests of one user.
pub(super) const MAX_STREAMS: usize = 10_000;
/// A node with no more streams than this is never refused for those of other nodes. Every node
/// needs some watches, however many nodes there are.
pub(super) const FREE_NODE_STREAMS: usize = 1000;
/// The logs, exec, attach, port-forward and proxies of one user. Each has a connection with buffers
/// to a node or pod.
pub(super) const MAX_RELAYS: usize = 1000;
/// The bytes of request bodies that one user has in the server.
pub(super) const MAX_RECEIVED_BYTES: usize = 16 * MAX_BODY_BYTES;
/// The bytes of responses that one user has not read.
pub(super) const MAX_UNSENT_BYTES: usize = 48 << 20;
/// The same for small responses and errors.
const MAX_IMMEDIATE_BYTES: usize = 32 << 20;
/// A user with fewer unread bytes is never held back by the unread bytes of others.
const FREE_UNSENT_BYTES: usize = 1 << 20;
/// Accounts that are no longer used are removed when the map has at least this many.
const MIN_SWEPT_ACCOUNTS: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gauge {
    Streams,
    Relays,
    Received,
    Unsent,
    /// Unsent small responses and errors, which never wait for room.
    Immediate,
}

/// The memory of a class or of one user.
#[derive(Debug)]
struct Budget {
    /// The bytes of small and of large writes, so that the first do not wait behind the second.
    working: [Arc<Semaphore>; 2],
    /// The same for mounted services, which keep theirs while they wait for writes.
    mounted: [Arc<Semaphore>; 2],
    /// By [`Gauge`].
    gauges: [AtomicUsize; 5],
}

impl Budget {
    fn new(working_bytes: usize) -> Self {
        Self {
            working: std::array::from_fn(|_| Arc::new(Semaphore::new(working_bytes))),
            mounted: std::array::from_fn(|_| Arc::new(Semaphore::new(working_bytes))),
            gauges: Default::default(),
        }
    }
}

#[derive(Debug)]
struct Class {
    budget: Budget,
    /// Responses that wait until others have been read.
    held_back: AtomicUsize,
    sent: Notify,
    threads: OnceLock<Pool>,
    /// The streams that a member may have beyond the budget of the class.
    free_streams: usize,
}

impl Default for Class {
    fn default() -> Self {
        Self {
            budget: Budget::new(2 * MAX_WORKING_BYTES),
            held_back: AtomicUsize::new(0),
            sent: Notify::new(),
            threads: OnceLock::new(),
            free_streams: 0,
        }
    }
}

/// The budgets of one server.
#[derive(Debug)]
pub(crate) struct Flow {
    control_plane: Members,
    nodes: Members,
    anonymous: Members,
    others: Members,
}

impl Default for Flow {
    fn default() -> Self {
        let nodes = Class {
            free_streams: FREE_NODE_STREAMS,
            ..Class::default()
        };
        Self {
            control_plane: Members::default(),
            nodes: Members {
                class: Arc::new(nodes),
                accounts: Mutex::default(),
            },
            anonymous: Members::default(),
            others: Members::default(),
        }
    }
}

#[derive(Debug, Default)]
struct Members {
    class: Arc<Class>,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    by_name: HashMap<String, Arc<Account>>,
    /// The number that the last sweep left. The next is due at twice that, so that sweeps cost a
    /// constant for each new account.
    in_use: usize,
}

impl Members {
    fn account(&self, name: &str) -> Arc<Account> {
        let Self { class, accounts } = self;
        let mut guard = accounts.lock().unwrap_or_else(PoisonError::into_inner);
        let Accounts { by_name, in_use } = &mut *guard;
        if let Some(account) = by_name.get(name) {
            return account.clone();
        }
        if by_name.len() >= MIN_SWEPT_ACCOUNTS.max(2 * *in_use) {
            by_name.retain(|_, account| Arc::strong_count(account) > 1);
            *in_use = by_name.len();
        }
        let account = Arc::new(Account {
            class: class.clone(),
            budget: Budget::new(MAX_WORKING_BYTES),
            threads: OnceLock::new(),
        });
        by_name.insert(name.to_owned(), account.clone());
        account
    }
}

impl Flow {
    /// Returns the account that a user's requests are charged to.
    pub(crate) fn account(&self, user: &Identity) -> Arc<Account> {
        let (members, name) = self.classify(user);
        members.account(name)
    }

    /// Returns the account of a user at an address. Without credentials, each address has its own,
    /// so that one client cannot keep the others from logging in.
    pub(super) fn account_at(&self, user: &Identity, address: Option<IpAddr>) -> Arc<Account> {
        if user.name != "system:anonymous" {
            return self.account(user);
        }
        self.anonymous.account(&match address {
            // One machine can have a whole /64.
            Some(IpAddr::V6(address)) => format!("{:x}", address.to_bits() >> 64),
            Some(IpAddr::V4(address)) => address.to_string(),
            None => String::new(),
        })
    }

    fn classify<'a>(&self, user: &'a Identity) -> (&Members, &'a str) {
        let name = user.name.as_str();
        if user.is_in("system:masters")
            || matches!(
                name,
                "system:kube-controller-manager" | "system:kube-scheduler"
            )
            || name.starts_with("system:serviceaccount:kube-system:")
        {
            return (&self.control_plane, name);
        }
        if user.is_in("system:nodes") {
            return (&self.nodes, name);
        }
        // A tenant can make any number of service accounts, so those of a namespace share one.
        match name.rsplit_once(':') {
            Some((namespace, _)) if name.starts_with("system:serviceaccount:") => {
                (&self.others, namespace)
            }
            _ => (&self.others, name),
        }
    }

    /// Returns whether some response waits because clients do not read theirs.
    pub(super) fn is_congested(&self) -> bool {
        let classes = [
            &self.control_plane,
            &self.nodes,
            &self.anonymous,
            &self.others,
        ];
        classes
            .iter()
            .any(|members| members.class.held_back.load(SeqCst) > 0)
    }
}

/// One user's share of the budgets.
#[derive(Debug)]
pub(crate) struct Account {
    class: Arc<Class>,
    budget: Budget,
    threads: OnceLock<Arc<Share>>,
}

/// Returns the 429 for an exceeded limit.
pub(super) fn too_many(what: &str, limit: usize) -> Status {
    let message = format!("Too many requests, please try again later: limit is {limit} {what}");
    Status::too_many_requests(message, 1)
}

impl Account {
    /// Returns the user's share of the threads for long work.
    pub(crate) fn threads(&self, env: &Env) -> &Arc<Share> {
        self.threads.get_or_init(|| {
            let pool = self.class.threads.get_or_init(|| Pool::new(env));
            pool.share(env)
        })
    }

    /// Returns the user's budget, then that of the class.
    fn budgets(&self) -> [&Budget; 2] {
        [&self.budget, &self.class.budget]
    }

    fn charge(self: &Arc<Self>, gauge: Gauge) -> Charge {
        Charge {
            account: self.clone(),
            gauge,
            amount: 0,
        }
    }

    /// Waits, in order of arrival, until a write may work on `bytes` of JSON. Fails with 429.
    pub(super) async fn reserve(
        &self,
        env: &Env,
        bytes: usize,
        patience: Duration,
    ) -> Result<Vec<OwnedSemaphorePermit>> {
        if bytes <= REQUEST_BYTES {
            return Ok(Vec::new());
        }
        let wait = Box::pin(self.acquire(|budget| &budget.working, bytes));
        let permits = env.timeout(patience, wait).await;
        permits.map_err(|_| {
            too_many(
                "bytes in the writes in progress of one user",
                MAX_WORKING_BYTES,
            )
        })
    }

    /// Waits likewise until a mounted service may work on a body of `bytes`. Its requests hold no
    /// seats, so this also bounds their number.
    pub(super) async fn reserve_for_mount(
        &self,
        env: &Env,
        bytes: usize,
        patience: Duration,
    ) -> Result<Vec<OwnedSemaphorePermit>> {
        let wait = self.acquire(|budget| &budget.mounted, bytes.max(REQUEST_BYTES));
        let permits = env.timeout(patience, wait).await;
        permits.map_err(|_| {
            too_many(
                "bytes in the requests in progress of one user",
                MAX_WORKING_BYTES,
            )
        })
    }

    async fn acquire(
        &self,
        lanes: fn(&Budget) -> &[Arc<Semaphore>; 2],
        bytes: usize,
    ) -> Vec<OwnedSemaphorePermit> {
        let amount = bytes.min(MAX_WORKING_BYTES / 2) as u32;
        let mut permits = Vec::new();
        for budget in self.budgets() {
            let lane = lanes(budget)[usize::from(bytes > SMALL_BYTES)].clone();
            permits.extend(lane.acquire_many_owned(amount).await);
        }
        permits
    }

    /// Counts a long-running request. Fails with 429 if there are too many.
    pub(crate) fn open_stream(self: &Arc<Self>) -> Result<Charge> {
        let mut charge = self.charge(Gauge::Streams);
        let [own, class] = charge.add(1);
        if own <= self.class.free_streams || own <= MAX_STREAMS && class <= 2 * MAX_STREAMS {
            return Ok(charge);
        }
        Err(too_many("watches and streams of one user", MAX_STREAMS))
    }

    /// Counts a stream from a node or pod. Fails with 429 if there are too many.
    pub(super) fn open_relay(self: &Arc<Self>) -> Result<Charge> {
        let mut charge = self.charge(Gauge::Relays);
        if charge.try_add(1, MAX_RELAYS, 0) {
            return Ok(charge);
        }
        Err(too_many(
            "log, exec, attach, port-forward and proxy streams of one user",
            MAX_RELAYS,
        ))
    }

    /// Returns an empty charge for a request body.
    pub(super) fn receive(self: &Arc<Self>) -> Charge {
        self.charge(Gauge::Received)
    }

    /// Counts bytes of a response until they are handed to the connection.
    pub(super) fn send(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = self.charge(Gauge::Unsent);
        // One very large list must not stop the user's watches while it is sent.
        charge.add(bytes.min(MAX_UNSENT_BYTES / 2));
        charge
    }

    /// Counts a small response or an error until it is sent.
    pub(super) fn send_immediate(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = self.charge(Gauge::Immediate);
        charge.add(bytes);
        charge
    }

    /// Fails with 429 while the user leaves too many small responses and errors unread.
    pub(super) fn check_unread(&self) -> Result<()> {
        if self.has_room(Gauge::Immediate, MAX_IMMEDIATE_BYTES) {
            return Ok(());
        }
        Err(too_many(
            "bytes of small responses that one user has not read",
            MAX_IMMEDIATE_BYTES,
        ))
    }

    pub(super) fn has_room_to_send(&self) -> bool {
        self.has_room(Gauge::Unsent, MAX_UNSENT_BYTES)
    }

    fn has_room(&self, gauge: Gauge, limit: usize) -> bool {
        let [own, class] = self
            .budgets()
            .map(|b| b.gauges[gauge as usize].load(SeqCst));
        own <= FREE_UNSENT_BYTES || own <= limit && class <= 2 * limit
    }

    /// Waits until the user's clients have read enough of their responses for another large one.
    pub(crate) async fn room_to_send(&self) {
        struct HeldBack<'a>(&'a AtomicUsize);
        impl Drop for HeldBack<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, SeqCst);
            }
        }
        while !self.has_room_to_send() {
            let sent = self.class.sent.notified();
            self.class.held_back.fetch_add(1, SeqCst);
            let _held_back = HeldBack(&self.class.held_back);
            if !self.has_room_to_send() {
                sent.await;
            }
        }
    }

    /// Counts each piece of a stream as unsent until the next is asked for.
    pub(crate) fn metered(
        self: Arc<Self>,
        pieces: impl Stream<Item = Bytes> + Send + 'static,
    ) -> impl Stream<Item = Bytes> + Send + 'static {
        let start = (self, pieces.boxed(), None::<Charge>);
        futures::stream::unfold(start, |(account, mut pieces, sent)| async move {
            drop(sent);
            account.room_to_send().await;
            let piece = pieces.next().await?;
            let unsent = Some(account.send(piece.len()));
            Some((piece, (account, pieces, unsent)))
        })
    }
}

/// An amount on a gauge, taken off on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Arc<Account>,
    gauge: Gauge,
    amount: usize,
}

impl Charge {
    /// Returns the new amounts of the user and of the class.
    fn add(&mut self, amount: usize) -> [usize; 2] {
        self.amount += amount;
        let gauges = self
            .account
            .budgets()
            .map(|b| &b.gauges[self.gauge as usize]);
        gauges.map(|gauge| gauge.fetch_add(amount, SeqCst) + amount)
    }

    /// Adds an amount, and returns whether the user is within `limit` and the class within twice
    /// that. Both may use `reserve` on top. If not, the charge is to be dropped.
    pub(super) fn try_add(&mut self, amount: usize, limit: usize, reserve: usize) -> bool {
        let [own, class] = self.add(amount);
        own <= limit + reserve && class <= 2 * (limit + reserve)
    }
}

impl Attachment for Charge {}
impl Attachment for Arc<Charge> {}

impl Drop for Charge {
    fn drop(&mut self) {
        for budget in self.account.budgets() {
            budget.gauges[self.gauge as usize].fetch_sub(self.amount, SeqCst);
        }
        let class = &self.account.class;
        if self.gauge == Gauge::Unsent && class.held_back.load(SeqCst) > 0 {
            class.sent.notify_waiters();
        }
    }
}
