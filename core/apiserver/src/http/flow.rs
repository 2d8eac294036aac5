//! Flow control: bounds on the work and the memory that requests take at one time.
//!
//! Users fall into three classes with separate budgets: the control plane, nodes, and all others.
//! Within a class a user gets at most half of each budget, so one user cannot starve the rest.

use crate::{
    Identity,
    limits::MAX_BODY_BYTES,
    status::{Result, Status},
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};
use tokio::sync::{Notify, Semaphore};

/// The seats of one user in each lane.
pub(super) const USER_SEATS: usize = 512;
/// The maximum number of seats that one request takes.
const MAX_REQUEST_SEATS: usize = USER_SEATS / 2;
/// The requests of one user that may wait for seats.
pub(super) const MAX_QUEUED: usize = 2_048;
/// The watches, logs and proxied requests of one user.
pub(super) const MAX_STREAMS: usize = 10_000;
/// The bytes of request bodies that one user has in the server.
pub(super) const MAX_RECEIVED_BYTES: usize = 16 * MAX_BODY_BYTES;
/// The bytes of responses that one user has not read.
pub(super) const MAX_UNSENT_BYTES: usize = 48 << 20;
/// A user with fewer unread bytes is never held back by the unread bytes of others.
const FREE_UNSENT_BYTES: usize = 1 << 20;
/// Accounts that are no longer used are removed when the map has this many.
const MIN_SWEPT_ACCOUNTS: usize = 256;

/// A kind of work with seats of its own, so that it does not wait behind another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Read,
    Write,
    LargeWrite,
    /// Leader election and the heartbeats of nodes.
    Lease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gauge {
    Queued,
    Streams,
    Received,
    Unsent,
}

/// The seats and gauges of a class or of one user.
#[derive(Debug)]
struct Budget {
    /// By [`Lane`].
    seats: [Semaphore; 4],
    /// By [`Gauge`].
    gauges: [AtomicUsize; 4],
}

impl Budget {
    fn new(seats: usize) -> Self {
        Self {
            seats: std::array::from_fn(|_| Semaphore::new(seats)),
            gauges: Default::default(),
        }
    }
}

#[derive(Debug)]
struct Class {
    budget: Budget,
    accounts: Mutex<BTreeMap<String, Weak<Account>>>,
    /// Responses that wait until others have been read.
    held_back: AtomicUsize,
    sent: Notify,
}

impl Default for Class {
    fn default() -> Self {
        Self {
            budget: Budget::new(2 * USER_SEATS),
            accounts: Mutex::default(),
            held_back: AtomicUsize::new(0),
            sent: Notify::new(),
        }
    }
}

/// The budgets of one server.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    control_plane: Arc<Class>,
    nodes: Arc<Class>,
    others: Arc<Class>,
}

impl Flow {
    /// Returns the account that a user's requests are charged to.
    pub(crate) fn account(&self, user: &Identity) -> Arc<Account> {
        let (class, name) = self.classify(user);
        let mut accounts = class
            .accounts
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(account) = accounts.get(name).and_then(Weak::upgrade) {
            return account;
        }
        if accounts.len() >= MIN_SWEPT_ACCOUNTS {
            accounts.retain(|_, account| account.strong_count() > 0);
        }
        let account = Arc::new(Account {
            class: class.clone(),
            budget: Budget::new(USER_SEATS),
        });
        accounts.insert(name.to_owned(), Arc::downgrade(&account));
        account
    }

    fn classify<'a>(&self, user: &'a Identity) -> (&Arc<Class>, &'a str) {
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
        let classes = [&self.control_plane, &self.nodes, &self.others];
        classes.iter().any(|class| class.held_back.load(SeqCst) > 0)
    }
}

/// One user's share of the budgets.
#[derive(Debug)]
pub(crate) struct Account {
    class: Arc<Class>,
    budget: Budget,
}

/// Returns the 429 for an exceeded limit.
pub(super) fn too_many(what: &str, limit: usize) -> Status {
    let message = format!("Too many requests, please try again later: limit is {limit} {what}");
    Status::too_many_requests(message, 1)
}

impl Account {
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

    /// Waits for `count` seats, in order of arrival. Fails with 429 if too many wait already.
    pub(super) async fn take_seats(self: &Arc<Self>, lane: Lane, count: usize) -> Result<Seats> {
        let count = count.min(MAX_REQUEST_SEATS);
        let mut seats = Seats {
            account: self.clone(),
            lane,
            taken: [0; 2],
        };
        for (budget, taken) in self.budgets().into_iter().zip(&mut seats.taken) {
            let semaphore = &budget.seats[lane as usize];
            let permit = match semaphore.try_acquire_many(count as u32) {
                Ok(permit) => permit,
                Err(_) => {
                    let mut queued = self.charge(Gauge::Queued);
                    if !queued.try_add(1, MAX_QUEUED, 0) {
                        return Err(too_many("queued requests of one user", MAX_QUEUED));
                    }
                    let permit = semaphore.acquire_many(count as u32).await;
                    permit.map_err(Status::internal)?
                }
            };
            permit.forget();
            *taken = count;
        }
        Ok(seats)
    }

    /// Counts a long-running request. Fails with 429 if there are too many.
    pub(crate) fn open_stream(self: &Arc<Self>) -> Result<Charge> {
        let mut charge = self.charge(Gauge::Streams);
        match charge.try_add(1, MAX_STREAMS, 0) {
            true => Ok(charge),
            false => Err(too_many("watches and streams of one user", MAX_STREAMS)),
        }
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

    pub(super) fn has_room_to_send(&self) -> bool {
        let [own, class] = self
            .budgets()
            .map(|b| b.gauges[Gauge::Unsent as usize].load(SeqCst));
        own <= FREE_UNSENT_BYTES || own <= MAX_UNSENT_BYTES && class <= 2 * MAX_UNSENT_BYTES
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

/// Seats in a lane, returned on drop.
#[derive(Debug)]
pub(super) struct Seats {
    account: Arc<Account>,
    lane: Lane,
    /// From the user's budget and from that of the class.
    taken: [usize; 2],
}

impl Drop for Seats {
    fn drop(&mut self) {
        for (budget, taken) in self.account.budgets().into_iter().zip(self.taken) {
            budget.seats[self.lane as usize].add_permits(taken);
        }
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
