//! Keeps long synchronous work off the async runtime, which also serves Raft's connections, health
//! checks and the node, and bounds the CEL of a request.
//!
//! A request runs as a *job*: a future that [`Share::run`] polls. It is polled on the runtime, so a
//! small request pays for no thread. Before a stage that may take long, the job awaits one of this
//! module's functions. It then waits for its user's turn, and continues on a blocking thread *until
//! it next has to wait*. So a job holds no thread during I/O, and its I/O never waits for a turn.
//!
//! The long stages are writes and conversions of more than 32 KiB, bodies that can multiply
//! themselves (YAML aliases, the `copy` of a JSON patch), costly CEL, patterns and checks of roles,
//! the compilation of schemas and policies, and the encoding of large responses. A user whose other
//! stages have taken more than a quarter of a thread has them moved too, for up to 10 s. At a
//! request's deadline its CEL stops after the current expression. Any other stage that has begun
//! runs to its end, and counts for its user until then.
//!
//! # Assumptions
//! These functions are not awaited within the time limit of a webhook. Otherwise a user's own
//! backlog could make a webhook with `failurePolicy: Ignore` time out.
//!
//! Outside a job they return at once. In a simulation, turns are ordinary tasks.

mod share;

pub(crate) use share::{Pool, Share};

use futures::{FutureExt, future::BoxFuture};
use luthier_cel::allowance;
use luthier_env::Env;
use luthier_object::status::{Result, Status};
use std::{cell::Cell, future::poll_fn, task::Poll};

/// The most JSON that a job decodes, validates or encodes on the runtime.
pub(crate) const MAX_INLINE_BYTES: usize = 32 << 10;
/// The cost of all CEL of one request. Kubernetes allows a fifth of it for one object or policy.
const MAX_CEL_COST: u64 = 50_000_000;
/// The part of that which a job may spend on the runtime: about a millisecond.
const MAX_INLINE_CEL_COST: u64 = 20_000;

tokio::task_local! {
    static JOB: State;
}

/// The state that a job shares with [`Share::run`] during one poll.
struct State {
    place: Cell<Place>,
    /// Whether every further stage leaves the runtime.
    is_long: Cell<bool>,
    wanted: Cell<Option<Turn>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Runtime,
    /// On the runtime, in the first run of an [`attempt`].
    Trial,
    Thread,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// After the earlier jobs of the same user.
    InOrder,
    Ahead,
}

/// Runs an endless task of the server as a job that waits for no user and has no CEL budget. Its
/// stages begin with [`shared_stage_of`], after which small ones return to the runtime.
pub(crate) async fn run_task(env: Env, mut work: BoxFuture<'static, ()>) {
    let work = poll_fn(move |task| allowance::exempt(|| work.poll_unpin(task)));
    let threads = Pool::with_threads_per_user(1).share(&env);
    if let Err(error) = threads.run(&mut None::<()>, work.boxed()).await {
        tracing::debug!(%error, "a task of the API server has ended");
    }
}

/// Begins a stage. The job leaves the runtime if it is known to be long.
pub(crate) async fn stage() {
    stage_of(0).await;
}

/// Begins a stage that works on `bytes` of JSON. If these are many, the job is long from here on.
pub(crate) async fn stage_of(bytes: usize) {
    let is_long = JOB.try_with(|job| {
        job.is_long
            .set(job.is_long.get() || bytes > MAX_INLINE_BYTES);
        job.is_long.get()
    });
    if is_long.unwrap_or(false) {
        leave_runtime(Turn::InOrder).await;
    }
}

/// Begins a stage that is long whatever the size of the request.
pub(crate) async fn long_stage() {
    stage_of(usize::MAX).await;
}

/// Begins a stage that other users may be waiting for, so it does not queue behind its own user.
pub(crate) async fn shared_stage_of(bytes: usize) {
    if bytes > MAX_INLINE_BYTES {
        leave_runtime(Turn::Ahead).await;
    }
}

/// Runs a stage whose CEL has an unknown cost. If that proves too high for the runtime, the result
/// is discarded and `work` is repeated on a thread.
pub(crate) async fn attempt<T>(mut work: impl FnMut() -> T) -> T {
    stage().await;
    if !is_at(Place::Runtime) {
        return work();
    }
    if let Some(done) = trial(&mut work) {
        return done;
    }
    long_stage().await;
    work()
}

/// Returns whether the caller must skip work of this cost, in the units of CEL, because its
/// [`attempt`] will be repeated on a thread.
pub(crate) fn is_deferred(cost: u64) -> bool {
    if !is_at(Place::Trial) {
        return false;
    }
    allowance::spend(cost);
    allowance::remaining() == 0
}

pub(crate) fn is_on_thread() -> bool {
    is_at(Place::Thread)
}

/// Fails with 422 once the request's CEL has exceeded its budget. The errors of the expressions
/// themselves are not enough: `failurePolicy: Ignore` and ratcheting would excuse them.
pub(crate) fn check_cel_budget() -> Result<()> {
    if allowance::remaining() > 0 {
        return Ok(());
    }
    let message = format!(
        "compiling and evaluating the CEL of this request costs more than {MAX_CEL_COST}, the limit \
         for all its selectors, validation rules, admission policies and match conditions; \
         use fewer or simpler expressions, or a smaller object"
    );
    Err(Status::new(422, "Invalid", message))
}

/// Returns the result of `work`, unless its CEL exceeds what the job may spend on the runtime.
fn trial<T>(work: impl FnOnce() -> T) -> Option<T> {
    let granted = allowance::remaining().saturating_sub(MAX_CEL_COST - MAX_INLINE_CEL_COST);
    let mut remaining = granted;

    JOB.with(|job| job.place.set(Place::Trial));
    let done = allowance::within(&mut remaining, work);
    JOB.with(|job| job.place.set(Place::Runtime));

    if remaining == 0 {
        return None;
    }
    allowance::spend(granted - remaining);
    Some(done)
}

fn is_at(place: Place) -> bool {
    JOB.try_with(|job| job.place.get() == place)
        .unwrap_or(false)
}

fn leave_runtime(turn: Turn) -> impl Future<Output = ()> {
    poll_fn(move |task| {
        if !is_at(Place::Runtime) {
            return Poll::Ready(());
        }
        JOB.with(|job| job.wanted.set(Some(turn)));
        // Combinators such as `FuturesUnordered` poll only the futures that were woken.
        task.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests;
