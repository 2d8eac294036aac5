use crate::{
    ApplyResult, Changes, Command, Error, ErrorKind, KeyRange, Op, RangeRequest, RangeResponse,
    Result, Revision, State, StoreStatus, Txn, WatchRequest, WatchStream, history::Change,
    watchers::Watchers,
};
use futures::Stream;
use luthier_env::{Env, WallTime};
use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};
use tokio::sync::Notify;

/// A shared, thread-safe [`State`] with its watches. Clones refer to the same state machine.
///
/// A [`Sequencer`](crate::Sequencer) applies commands here: immediately in memory, after an fsync
/// with a journal, or after commit with Raft. Each watch is a cursor into the shared history, and
/// copies changes when it is polled. A watch that falls behind a compaction fails with
/// [`Compacted`](ErrorKind::Compacted) and does not slow down the others.
///
/// ```
/// use luthier_store::{Command, Put, RangeRequest, StateMachine, Txn};
///
/// let machine = StateMachine::default();
/// machine.apply(&Command::Txn(Txn::new().then(Put::new("k", "v"))))?;
/// assert_eq!(machine.range(&RangeRequest::new("k"))?.kvs[0].value, "v");
/// # Ok::<_, luthier_store::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct StateMachine(Arc<Mutex<Core>>);

impl fmt::Debug for StateMachine {
    /// Formats only the status, not the content.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.0.try_lock().ok().map(|core| core.state.status());
        f.debug_tuple("StateMachine").field(&status).finish()
    }
}

#[derive(Debug, Default)]
struct Core {
    state: State,
    watchers: Watchers,
    /// Notified after each compaction.
    compacted: Arc<Notify>,
    /// The error that ended all watches, if any.
    closed: Option<Error>,
    /// The number of calls of [`StateMachine::interrupt`], and the last cause.
    interrupted: (u64, Option<Error>),
}

/// Maximum number of current keys that are read under the lock. Larger reads use a clone of the
/// state, so that writers are not blocked.
const MAX_KEYS_READ_UNDER_LOCK: usize = 100;
/// Number of compacted changes pruned for each change that a command adds, so that writers cannot
/// outrun [`StateMachine::reclaim`].
const PRUNED_PER_ADDED_CHANGE: u64 = 2;
/// Number of history chunks freed in one background job. Small, because Linux may run the job to
/// completion while a writer waits for that CPU.
const RECLAIM_BATCH_CHUNKS: usize = 2;
/// A larger state keeps more history, because reading it in pages takes longer.
const LIVE_BYTES_PER_HISTORY_BYTE: u64 = 16;
/// Limits on one batch that a watch copies: changes examined, and bytes copied.
const WATCH_BATCH_LIMITS: (usize, u64) = (1024, 256 << 10);

impl StateMachine {
    /// Creates a state machine that starts from `state`.
    pub fn new(state: State) -> Self {
        Self(Arc::new(Mutex::new(Core {
            state,
            ..Core::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        // The state cannot be trusted after a panic in the middle of a write.
        self.0.lock().expect("the state machine panicked earlier")
    }

    /// Applies one command and wakes the affected watches.
    pub fn apply(&self, command: &Command) -> Result<ApplyResult> {
        if matches!(command, Command::Txn(txn) if !txn.writes() && !is_short_txn(txn)) {
            return self.state().apply(command);
        }
        let mut core = self.lock();
        let before = core.state.revision;
        let end = core.state.versions.history().end();
        let response = core.state.apply(command);
        let wake = core.publish(before);
        let added = core.state.versions.history().end() - end;
        core.state.prune((PRUNED_PER_ADDED_CHANGE * added) as usize);
        if matches!(command, Command::Compact(_)) {
            core.compacted.notify_one();
        }
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        response
    }

    /// Reads a range of keys.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let core = self.lock();
        if is_short(request) {
            return core.state.range(request);
        }
        let state = core.state.clone();
        drop(core);
        state.range(request)
    }

    /// Starts a watch at the current revision or at one in the history.
    pub fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let mut core = self.lock();
        if let Some(e) = &core.closed {
            return Err(e.clone());
        }
        let now = core.state.revision;
        let after = request.after.unwrap_or(now);
        let oldest = match core.state.gap_at(after) {
            Some(gap) => gap.end,
            None => core.oldest_for(&request),
        };
        if after < oldest {
            let e = Error::new(ErrorKind::Compacted { oldest }, "watch");
            return Err(e.with_key(request.keys.start()));
        }
        let cursor = (after < now).then(|| after.next());
        let id = core
            .watchers
            .add(request.keys.clone(), after, cursor, request.progress);
        let interruptions = core.interrupted.0;
        drop(core);
        Ok(Box::pin(Watch {
            machine: self.clone(),
            id,
            request,
            ready: VecDeque::new(),
            revision_without_prev: Revision(0),
            progress: None,
            interruptions,
            closed: false,
        }))
    }

    /// Requests progress notifications. See [`Store::progress`](crate::Store::progress).
    pub fn progress(&self) {
        let mut core = self.lock();
        let wake = core.watchers.request_progress();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Returns the current revisions and size.
    pub fn status(&self) -> StoreStatus {
        self.lock().state.status()
    }

    /// Returns whether any lease exists.
    pub fn has_leases(&self) -> bool {
        !self.lock().state.leases.is_empty()
    }

    /// Returns a snapshot of the current state, for a checkpoint or for inspection.
    pub fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Runs `look` on the state under the lock, which blocks writers.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.lock().state)
    }

    /// Frees compacted history and returns whether more remains. See [`State::prune`].
    pub fn prune(&self, limit: usize) -> bool {
        self.lock().state.prune(limit)
    }

    /// Frees all compacted history. Writers are blocked only while a small batch is unlinked. The
    /// memory is freed in the [background](Env::background).
    pub async fn reclaim(&self, env: &Env) {
        loop {
            let unlink = || {
                let state = &mut self.lock().state;
                state.versions.pop_compacted_chunk(state.compacted)
            };
            let chunks: Vec<_> = std::iter::from_fn(unlink)
                .take(RECLAIM_BATCH_CHUNKS)
                .collect();
            if chunks.is_empty() {
                break;
            }
            let _ = env.background(move || drop(chunks)).await; // on failure they are freed here
        }
        while self.prune(256) {
            tokio::task::yield_now().await;
        }
    }

    /// Calls [`reclaim`](Self::reclaim) after each compaction, whichever member requested it.
    pub(crate) async fn run_reclaimer(self, env: Env) {
        let compacted = self.lock().compacted.clone();
        loop {
            compacted.notified().await;
            self.reclaim(&env).await;
        }
    }

    /// Returns the revision to compact to if the history exceeds `limit` bytes.
    pub fn compaction_target(&self, limit: u64) -> Option<Revision> {
        let core = self.lock();
        (core.state.history_bytes() > limit).then(|| core.state.history_midpoint())?
    }

    /// Returns the revision to compact to if the history exceeds both `min_bytes` and its share of
    /// the keys' size, unless that would end a watch.
    pub(crate) fn early_compaction_target(&self, min_bytes: u64) -> Option<Revision> {
        let core = self.lock();
        let share = core.state.versions.live().bytes() / LIVE_BYTES_PER_HISTORY_BYTE;
        if core.state.history_bytes() <= min_bytes.max(share) {
            return None;
        }
        let midpoint = core.state.history_midpoint()?;
        (!core.watchers.has_unread(midpoint)).then_some(midpoint)
    }

    /// Replaces the state. A watch continues if the new history reaches back to its cursor, and
    /// otherwise fails with [`Compacted`](ErrorKind::Compacted).
    ///
    /// Returns the old state, because dropping a large one is slow.
    pub fn replace(&self, state: State) -> State {
        let mut core = self.lock();
        let before = core.state.revision;
        let oldest = state.compacted;
        let former = std::mem::replace(&mut core.state, state);
        let mut wake = core.watchers.mark_unsynced(before, oldest);
        wake.extend(core.publish(before.max(oldest)));
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        former
    }

    /// Calls [`State::skip_as_precaution`]. A watch after one of the skipped revisions fails with
    /// [`Compacted`](ErrorKind::Compacted), and all others continue.
    pub fn skip_as_precaution(&self, now: WallTime, random: u64) {
        let mut core = self.lock();
        core.state.skip_as_precaution(now, random);
        let wake = core.watchers.take_wakers();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Ends the current watches with the error `cause`. Later ones are not affected.
    #[doc(hidden)]
    pub fn interrupt(&self, cause: Error) {
        let mut core = self.lock();
        core.interrupted = (core.interrupted.0 + 1, Some(cause));
        let wake = core.watchers.take_wakers();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Ends all current and future watches with the error `cause`.
    pub fn end(&self, cause: Error) {
        let mut core = self.lock();
        core.closed.get_or_insert(cause);
        let wake = core.watchers.take_wakers();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }
}

/// Returns whether the read is cheap enough to run under the lock.
fn is_short(read: &RangeRequest) -> bool {
    let few =
        (1..=MAX_KEYS_READ_UNDER_LOCK).contains(&read.limit) && !read.total && !read.count_only;
    read.at.is_none() && (few || matches!(read.keys, KeyRange::One(_)))
}

fn is_short_txn(txn: &Txn) -> bool {
    let short =
        |side: &[Op]| side.is_empty() || matches!(side, [Op::Range(read)] if is_short(read));
    txn.when.iter().all(|c| matches!(c.keys, KeyRange::One(_)))
        && short(&txn.then)
        && short(&txn.otherwise)
}

impl Core {
    /// Returns the oldest revision after which `request` can be served without a gap.
    fn oldest_for(&self, request: &WatchRequest) -> Revision {
        let one_more = request.at_compaction && self.state.at_compaction.is_some();
        Revision(self.state.compacted.0.saturating_sub(one_more.into()))
    }

    fn publish(&mut self, before: Revision) -> Vec<Waker> {
        let mut wake = Vec::new();
        if before < self.state.revision && !self.watchers.is_empty() {
            for change in self.state.versions.history().since(before.next()) {
                self.watchers
                    .changed(change.keys(), change.revision(), &mut wake);
            }
        }
        wake
    }
}

#[derive(Debug)]
struct Watch {
    machine: StateMachine,
    id: u64,
    request: WatchRequest,
    /// Changes that were copied from the history but not yet yielded.
    ready: VecDeque<Change>,
    /// The compacted revision in `ready`, whose changes have no previous values.
    revision_without_prev: Revision,
    /// The progress notification to yield after `ready`.
    progress: Option<Revision>,
    /// The number of interruptions before this watch began.
    interruptions: u64,
    closed: bool,
}

impl Watch {
    /// Copies the next batch of changes, and returns whether it reached the end of the history.
    fn copy(&mut self, core: &mut Core, mut from: Revision) -> Result<bool> {
        let oldest = core.oldest_for(&self.request);
        if from <= oldest {
            let e = Error::new(ErrorKind::Compacted { oldest }, "watch");
            return Err(e.with_key(self.request.keys.start()));
        }
        if from == core.state.compacted {
            let kept = core.state.at_compaction.as_deref().unwrap_or_default();
            self.ready.extend(kept.iter().cloned());
            (self.revision_without_prev, from) = (from, from.next());
        }
        let mut seen = 0;
        let mut bytes = 0;
        let mut last = Revision(0);
        for change in core.state.versions.history().since(from) {
            let at = change.revision();
            if at != last && (seen >= WATCH_BATCH_LIMITS.0 || bytes >= WATCH_BATCH_LIMITS.1) {
                core.watchers.set_cursor(self.id, Some(at));
                return Ok(false);
            }
            (seen, last) = (seen + 1, at);
            if self.request.keys.overlaps(change.keys()) {
                bytes += match change {
                    Change::Put(new, _) => new.size(),
                    deletion => deletion.size(),
                };
                self.ready.push_back(change.clone());
            }
        }
        core.watchers.set_cursor(self.id, None);
        Ok(true)
    }

    /// Copies more changes, or registers `waker` to be woken when there are some.
    fn refill(&mut self, waker: &Waker) -> Result<()> {
        let machine = self.machine.clone();
        let mut core = machine.lock();
        if let (count, Some(cause)) = &core.interrupted
            && *count > self.interruptions
        {
            return Err(cause.clone());
        }
        // A watch after a future revision, which the store has skipped since.
        if let Some(gap) = self.request.after.and_then(|at| core.state.gap_at(at)) {
            let e = Error::new(ErrorKind::Compacted { oldest: gap.end }, "watch");
            return Err(e.with_key(self.request.keys.start()));
        }
        let caught_up = match (core.watchers.cursor_of(self.id), &core.closed) {
            (Some(from), _) => self.copy(&mut core, from)?,
            (None, Some(cause)) => return Err(cause.clone()),
            (None, None) => true,
        };
        if !caught_up || core.closed.is_some() {
            waker.wake_by_ref(); // yield, as the batch may have had no matching key
            return Ok(());
        }
        // If the watch resumed on a lagging member, a progress notification would move the client
        // backwards.
        let begun = self.request.after <= Some(core.state.revision);
        if begun && core.watchers.take_progress(self.id) {
            self.progress = Some(core.state.revision);
        }
        core.watchers.wait(self.id, waker);
        Ok(())
    }

    /// Returns the next buffered revision. Events are built here, outside the lock.
    fn take(&mut self) -> Option<Changes> {
        while let Some(at) = self.ready.front().map(Change::revision) {
            let mut events = Vec::with_capacity(1);
            let prev = self.request.prev && at != self.revision_without_prev;
            while let Some(change) = self.ready.pop_front_if(|c| c.revision() == at) {
                events.extend(change.events(&self.request.keys, prev));
            }
            if !events.is_empty() {
                return Some(Changes::new(at, events));
            }
        }
        self.progress.take().map(|at| Changes::new(at, vec![]))
    }
}

impl Stream for Watch {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(changes) = self.take() {
            return Poll::Ready(Some(Ok(changes)));
        }
        if self.closed {
            return Poll::Ready(None);
        }
        if let Err(e) = self.refill(cx.waker()) {
            self.closed = true;
            return Poll::Ready(Some(Err(e)));
        }
        self.take()
            .map_or(Poll::Pending, |changes| Poll::Ready(Some(Ok(changes))))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Ok(mut core) = self.machine.0.lock() {
            core.watchers.remove(self.id, &self.request.keys);
        }
    }
}

#[cfg(test)]
mod tests;
