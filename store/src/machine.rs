use crate::{
    ApplyResult, Changes, Command, Error, ErrorKind, KeyRange, Op, RangeRequest, RangeResponse,
    Result, Revision, State, StoreStatus, Txn, WatchRequest, WatchStream, history::Change,
    watchers::Watchers,
};
use futures::Stream;
use luthier_env::Env;
use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};
use tokio::sync::Notify;

/// A [`State`] that many use at once, and its watches. Clones are the same machine.
///
/// Whoever puts commands in order applies them here: at once in memory, after an fsync with a journal, when committed with
/// raft. Watches hold a place in the one history and copy from it when they are read. A watch that is read too slowly loses its
/// place to a compaction and is told [`Compacted`](ErrorKind::Compacted); it costs the others nothing.
#[derive(Clone, Default)]
pub struct StateMachine(Arc<Mutex<Core>>);

impl fmt::Debug for StateMachine {
    /// How it stands, not all that is in it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.0.try_lock().ok().map(|core| core.state.status());
        f.debug_tuple("StateMachine").field(&status).finish()
    }
}

#[derive(Debug, Default)]
struct Core {
    state: State,
    watchers: Watchers,
    /// Told of each compaction.
    compacted: Arc<Notify>,
    /// Why no more will come.
    ended: Option<Error>,
}

/// Up to so many keys of the present are read while writers wait; for more, a clone of the state is read while they go on.
const READ_IN_PLACE: usize = 100;
/// So many compacted changes are given back for each that a command adds, so that writers cannot outrun [`StateMachine::reclaim`].
const PRUNE: u64 = 2;
/// Chunks of history that are freed in one slice. Few: Linux may let a slice run to its end while a writer waits for that processor.
const RECLAIM: usize = 2;
/// What a watch copies at a time: so many changes looked at, or so many bytes of values taken.
const COPY: (usize, u64) = (1024, 256 << 10);

impl StateMachine {
    /// Begins with `state`.
    pub fn new(state: State) -> Self {
        Self(Arc::new(Mutex::new(Core {
            state,
            ..Core::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        // after a panic half-way through a write nothing that is here can be trusted
        self.0.lock().expect("the state machine did not panic")
    }

    /// Applies one command, and wakes whoever watches what it changed.
    pub fn apply(&self, command: &Command) -> Result<ApplyResult> {
        if matches!(command, Command::Txn(txn) if !txn.writes() && !is_short_txn(txn)) {
            return self.state().apply(command);
        }
        let mut core = self.lock();
        let (before, end) = (core.state.revision, core.state.versions.history().end());
        let answer = core.state.apply(command);
        let wake = core.publish(before);
        let added = core.state.versions.history().end() - end;
        core.state.prune((PRUNE * added) as usize);
        if matches!(command, Command::Compact(_)) {
            core.compacted.notify_one();
        }
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        answer
    }

    /// Reads keys.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let core = self.lock();
        if is_short(request) {
            return core.state.range(request);
        }
        let state = core.state.clone();
        drop(core);
        state.range(request)
    }

    /// Watches keys, from here on or from a revision in the history.
    pub fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let mut core = self.lock();
        if let Some(e) = &core.ended {
            return Err(e.clone());
        }
        let (now, oldest) = (core.state.revision, core.oldest_for(&request));
        let after = request.after.unwrap_or(now);
        if after < oldest {
            let e = Error::new(ErrorKind::Compacted { oldest }, "watch");
            return Err(e.with_key(request.keys.start()));
        }
        let place = (after < now).then(|| after.next());
        let id = core
            .watchers
            .add(request.keys.clone(), after, place, request.progress);
        drop(core);
        Ok(Box::pin(Watch {
            machine: self.clone(),
            id,
            request,
            ready: VecDeque::new(),
            bare: Revision(0),
            progress: None,
            ended: false,
        }))
    }

    /// See [`Store::progress`](crate::Store::progress).
    pub fn progress(&self) {
        let mut core = self.lock();
        let wake = core.watchers.ask_progress();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }

    /// How it stands.
    pub fn status(&self) -> StoreStatus {
        self.lock().state.status()
    }

    /// The state as it is now, to write a checkpoint from or to look at.
    pub fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Looks at the state while writers wait.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.lock().state)
    }

    /// Gives back memory of compacted history; whether there is more. See [`State::prune`].
    pub fn prune(&self, limit: usize) -> bool {
        self.lock().state.prune(limit)
    }

    /// Gives back the memory of all history that is compacted. Writers wait only while it is unlinked, a little at a time; it is freed
    /// in the [background](Env::background).
    pub async fn reclaim(&self, env: &Env) {
        loop {
            let unlink = || {
                let state = &mut self.lock().state;
                state.versions.forget_chunk(state.compacted)
            };
            let chunks: Vec<_> = std::iter::from_fn(unlink).take(RECLAIM).collect();
            if chunks.is_empty() {
                break;
            }
            let _ = env.background(move || drop(chunks)).await; // without that thread they are freed here
        }
        while self.prune(256) {
            tokio::task::yield_now().await;
        }
    }

    /// [Reclaims](Self::reclaim) after each compaction, whoever has asked for it.
    pub(crate) async fn keep_reclaiming(self, env: Env) {
        let compacted = self.lock().compacted.clone();
        loop {
            compacted.notified().await;
            self.reclaim(&env).await;
        }
    }

    /// Where to compact to if the history takes more than `limit` bytes.
    pub fn compaction_target(&self, limit: u64) -> Option<Revision> {
        let core = self.lock();
        (core.state.history_bytes() > limit).then(|| core.state.history_midpoint())?
    }

    /// Puts another state in place of this one. Watches go on if its history reaches back to where they stand; the others are told
    /// [`Compacted`](ErrorKind::Compacted).
    ///
    /// Returns the former state: freeing a large one takes time.
    pub fn replace(&self, state: State) -> State {
        let mut core = self.lock();
        let (before, oldest) = (core.state.revision, state.compacted);
        let former = std::mem::replace(&mut core.state, state);
        let mut wake = core.watchers.left_behind(before, oldest);
        wake.extend(core.publish(before.max(oldest)));
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        former
    }

    /// Tells every watch, now and later, that there will be no more changes.
    pub fn end(&self, why: Error) {
        let mut core = self.lock();
        core.ended.get_or_insert(why);
        let wake = core.watchers.all();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
    }
}

/// Whether writers can wait for it.
fn is_short(read: &RangeRequest) -> bool {
    let few = (1..=READ_IN_PLACE).contains(&read.limit) && !read.total && !read.count_only;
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
    /// The oldest revision after which it can have all changes.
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
    /// Copied from the history and not yet asked for.
    ready: VecDeque<Change>,
    /// The revision among those that was compacted, and has no previous values.
    bare: Revision,
    /// To be reported after those.
    progress: Option<Revision>,
    ended: bool,
}

impl Watch {
    /// Copies what comes next; whether it came to the end of the history.
    fn copy(&mut self, core: &mut Core, mut from: Revision) -> Result<bool> {
        let oldest = core.oldest_for(&self.request);
        if from <= oldest {
            let e = Error::new(ErrorKind::Compacted { oldest }, "watch");
            return Err(e.with_key(self.request.keys.start()));
        }
        if from == core.state.compacted {
            let kept = core.state.at_compaction.as_deref().unwrap_or_default();
            self.ready.extend(kept.iter().cloned());
            (self.bare, from) = (from, from.next());
        }
        let (mut seen, mut bytes, mut last) = (0, 0, Revision(0));
        for change in core.state.versions.history().since(from) {
            let at = change.revision();
            if at != last && (seen >= COPY.0 || bytes >= COPY.1) {
                core.watchers.place(self.id, Some(at));
                return Ok(false);
            }
            (seen, last) = (seen + 1, at);
            if self.request.keys.overlap(change.keys()) {
                bytes += match change {
                    Change::Put(new, _) => new.size(),
                    deletion => deletion.size(),
                };
                self.ready.push_back(change.clone());
            }
        }
        core.watchers.place(self.id, None);
        Ok(true)
    }

    /// Takes more from the machine, or has `waker` woken when there is more.
    fn refill(&mut self, waker: &Waker) -> Result<()> {
        let machine = self.machine.clone();
        let mut core = machine.lock();
        let all = match (core.watchers.place_of(self.id), &core.ended) {
            (Some(from), _) => self.copy(&mut core, from)?,
            (None, Some(why)) => return Err(why.clone()),
            (None, None) => true,
        };
        if !all || core.ended.is_some() {
            waker.wake_by_ref(); // it may be a stretch without any of its keys: others go first
            return Ok(());
        }
        // resumed at a member that is behind: progress would lead its reader back
        let begun = self.request.after <= Some(core.state.revision);
        if begun && core.watchers.take_progress(self.id) {
            self.progress = Some(core.state.revision);
        }
        core.watchers.wait(self.id, waker);
        Ok(())
    }

    /// The next revision of what was copied. Events are made here, while nobody waits for the machine.
    fn take(&mut self) -> Option<Changes> {
        while let Some(at) = self.ready.front().map(Change::revision) {
            let (mut events, prev) = (Vec::with_capacity(1), self.request.prev && at != self.bare);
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
        if self.ended {
            return Poll::Ready(None);
        }
        if let Err(e) = self.refill(cx.waker()) {
            self.ended = true;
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
