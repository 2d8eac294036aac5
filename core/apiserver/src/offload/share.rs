//! Runs jobs, and shares the threads for their long stages between users.
//!
//! A turn needs a permit of its user and then one of its pool. Both are granted in order of
//! arrival, so users alternate however many jobs each has.

use super::{JOB, MAX_CEL_COST, Place, State, Turn};
use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use luthier_cel::allowance;
use luthier_env::{Env, MonotonicTime, Task};
use luthier_object::status::{Result, Status};
use std::{
    cell::Cell,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::sync::Semaphore;

/// The number of users who can have all their threads at once.
const USERS_PER_POOL: usize = 3;
/// The turns that one user has queued, from which its new writes wait before they begin.
const MAX_QUEUED_TURNS: usize = 32;

/// The tasks of one user that may be in the runtime's queue for their first poll.
pub(super) const MAX_STARTING_TASKS: usize = 16;

/// The time of a poll on the runtime that causes no debt. A shorter poll repays some.
const FREE_POLL_MICROS: u64 = 1_000;
/// The debt for each further microsecond. Debt expires in real time, so a user's slow polls get a
/// quarter of one thread.
const DEBT_FACTOR: u64 = 4;
/// The debt from which all of a user's jobs count as long.
const TOLERATED_DEBT_MICROS: u64 = 500_000;
const MAX_DEBT_MICROS: u64 = 10_000_000;

/// The threads of a class of users.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    permits: Arc<Semaphore>,
    threads_per_user: usize,
}

impl Pool {
    /// Creates a pool in which one user gets half of the machine's cores.
    pub(crate) fn new(env: &Env) -> Self {
        let cores = env.os().map_or(1, |os| os.cores());
        Self::with_threads_per_user(cores.div_ceil(2))
    }

    pub(super) fn with_threads_per_user(threads_per_user: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(USERS_PER_POOL * threads_per_user)),
            threads_per_user,
        }
    }

    /// Creates the share of one more user.
    pub(crate) fn share(&self, env: &Env) -> Arc<Share> {
        Arc::new(Share {
            env: env.clone(),
            pool: self.clone(),
            permits: Arc::new(Semaphore::new(self.threads_per_user)),
            starts: Arc::new(Semaphore::new(MAX_STARTING_TASKS)),
            turns: AtomicUsize::new(0),
            indebted_until_micros: AtomicU64::new(0),
        })
    }
}

/// One user's share of a [`Pool`].
#[derive(Debug)]
pub(crate) struct Share {
    env: Env,
    pool: Pool,
    permits: Arc<Semaphore>,
    starts: Arc<Semaphore>,
    /// The turns that are queued or running.
    turns: AtomicUsize,
    /// The end of the debt for slow polls on the runtime. It catches work that no stage foresees,
    /// such as a short patch with a huge result.
    indebted_until_micros: AtomicU64,
}

impl Share {
    /// Runs a future as a job. `seats` are dropped early if the job has to queue, because other
    /// users' requests may be waiting for them. If this future is dropped while the job is on a
    /// thread, the job's further CEL fails.
    ///
    /// # Errors
    /// 503 if the server is killed. A panic of `work` is passed on.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        seats: &mut Option<impl Send>,
        work: BoxFuture<'static, T>,
    ) -> Result<T> {
        let mut job = Job {
            work,
            is_long: false,
            cel_cost_left: MAX_CEL_COST,
            waiter: Weak::new(),
        };
        loop {
            let turn = match poll_fn(|task| self.poll_on_runtime(&mut job, task)).await {
                Step::Done(output) => return Ok(output),
                Step::Wants(turn) => turn,
            };
            if self.turns.load(Relaxed) >= self.pool.threads_per_user
                || self.pool.permits.available_permits() == 0
            {
                *seats = None;
            }

            let waiter = Arc::new(());
            job.waiter = Arc::downgrade(&waiter);

            // The waker is registered by the next poll on the runtime, which follows at once.
            let poll = move || {
                let polled = job.poll(Place::Thread, &mut Context::from_waker(Waker::noop()));
                (job, polled)
            };
            match self.take_turn(turn, poll).await? {
                (_, Poll::Ready(Step::Done(output))) => return Ok(output),
                (unfinished, _) => job = unfinished,
            }
        }
    }

    /// Runs a function that works on `bytes` of JSON, on a thread if these are many.
    pub(crate) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let job = super::stage_of(bytes).map(|()| work());
        self.run(&mut None::<()>, job.boxed()).await
    }

    /// Produces each item of a stream in a job. The stream ends if the server is killed.
    pub(crate) fn stream<T: Send + 'static>(
        self: Arc<Self>,
        items: impl Stream<Item = T> + Send + 'static,
    ) -> BoxStream<'static, T> {
        stream::unfold((self, Box::pin(items)), |(share, rest)| async move {
            let next = StreamExt::into_future(rest).boxed();
            let (item, rest) = share.run(&mut None::<()>, next).await.ok()?;
            Some((item?, (share, rest)))
        })
        .boxed()
    }

    /// Returns what a task that is about to be spawned awaits first. The runtime has no priorities,
    /// so a burst of hundreds would delay every step of every other request, such as the renewal of
    /// a Lease. The excess waits here instead, but never for the I/O of an earlier task.
    pub(crate) fn turn_to_start(&self) -> impl Future<Output = ()> + Send + use<> {
        let starts = self.starts.clone();
        let permit = starts.clone().try_acquire_owned();
        async move {
            if permit.is_err() {
                let _permit = starts.acquire().await;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits until the user's queue is short. Queued jobs hold memory but no seats, so this is what
    /// bounds them. Fails with 429.
    pub(crate) async fn wait_for_room(&self, patience: Duration) -> Result<()> {
        let is_full = || {
            self.turns.load(Relaxed) >= self.pool.threads_per_user + MAX_QUEUED_TURNS
                && self.permits.available_permits() == 0
        };
        if !is_full() {
            return Ok(());
        }
        let wait = async {
            while is_full() {
                drop(self.permits.acquire().await);
            }
        };
        self.env.timeout(patience, wait).await.map_err(|_| {
            let message = format!(
                "Too many requests, please try again later: limit is {MAX_QUEUED_TURNS} large or \
                 costly requests that one user has queued"
            );
            Status::too_many_requests(message, 1)
        })
    }

    fn poll_on_runtime<T>(&self, job: &mut Job<T>, task: &mut Context<'_>) -> Poll<Step<T>> {
        let start = micros(self.env.now());
        let debt = self
            .indebted_until_micros
            .load(Relaxed)
            .saturating_sub(start);
        job.is_long |= debt > TOLERATED_DEBT_MICROS;

        let polled = job.poll(Place::Runtime, task);

        let elapsed = micros(self.env.now()).saturating_sub(start);
        // The polls of a long job are short only because it leaves, so they repay nothing.
        if elapsed > FREE_POLL_MICROS || debt > 0 && !job.is_long {
            // An update that is lost to another thread only delays the effect.
            let until = self.indebted_until_micros.load(Relaxed).max(start) + DEBT_FACTOR * elapsed;
            let until = until.saturating_sub(DEBT_FACTOR * FREE_POLL_MICROS);
            self.indebted_until_micros
                .store(until.min(start + elapsed + MAX_DEBT_MICROS), Relaxed);
        }
        polled
    }

    /// Queues for a thread, and runs `work` on it. The queueing has a task of its own, so that a
    /// caller that is no longer polled keeps no permit.
    async fn take_turn<T: Send + 'static>(
        self: &Arc<Self>,
        turn: Turn,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let counted = CountedTurn::new(self.clone());
        let share = self.clone();
        let mut task = AbortOnDrop(self.env.spawn("apiserver/long work", async move {
            // The semaphores are never closed.
            let of_user = match turn {
                Turn::InOrder => Some(share.permits.clone().acquire_owned().await),
                Turn::Ahead => None,
            };
            let of_pool = share.pool.permits.clone().acquire_owned().await;

            // A thread cannot be interrupted, so it keeps the permits even if its request has ended.
            let work = move || {
                let _held = (counted, of_user, of_pool);
                catch_unwind(AssertUnwindSafe(work))
            };
            share.env.blocking(work).await
        }));
        match (&mut task.0).await.flatten() {
            Ok(Ok(output)) => Ok(output),
            Ok(Err(panic)) => resume_unwind(panic),
            Err(_) => Err(Status::new(
                503,
                "ServiceUnavailable",
                "the server is shutting down",
            )),
        }
    }
}

fn micros(time: MonotonicTime) -> u64 {
    time.0.as_micros() as u64
}

struct Job<T> {
    work: BoxFuture<'static, T>,
    is_long: bool,
    cel_cost_left: u64,
    /// Alive while [`Share::run`] waits for the end of a turn.
    waiter: Weak<()>,
}

enum Step<T> {
    Done(T),
    Wants(Turn),
}

impl<T> Job<T> {
    fn poll(&mut self, place: Place, task: &mut Context<'_>) -> Poll<Step<T>> {
        let state = State {
            place: Cell::new(place),
            is_long: Cell::new(self.is_long),
            wanted: Cell::new(None),
        };
        JOB.sync_scope(state, || {
            let polled = allowance::within(&mut self.cel_cost_left, || {
                if place == Place::Thread {
                    allowance::end_with(self.waiter.clone());
                }
                self.work.poll_unpin(task)
            });
            self.is_long = JOB.with(|state| state.is_long.get());
            match (polled, JOB.with(|state| state.wanted.get())) {
                (Poll::Ready(output), _) => Poll::Ready(Step::Done(output)),
                (Poll::Pending, Some(turn)) => Poll::Ready(Step::Wants(turn)),
                (Poll::Pending, None) => Poll::Pending,
            }
        })
    }
}

/// A turn that counts in [`Share::turns`] until it is dropped.
struct CountedTurn(Arc<Share>);

impl CountedTurn {
    fn new(share: Arc<Share>) -> Self {
        share.turns.fetch_add(1, Relaxed);
        Self(share)
    }
}

impl Drop for CountedTurn {
    fn drop(&mut self) {
        self.0.turns.fetch_sub(1, Relaxed);
    }
}

struct AbortOnDrop<T>(Task<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
