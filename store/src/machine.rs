use crate::{
    Answer, Changes, Command, Error, ErrorKind, Event, KeyValue, Keys, RangeRequest, RangeResponse,
    Result, Revision, State, StoreStatus, WatchRequest, WatchStream, history::Change,
    watchers::Watchers,
};
use futures::Stream;
use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

/// A [`State`] that many use at once, and its watches. Clones are the same machine.
///
/// Whoever puts commands in order applies them here: at once in memory, after an fsync with a journal, when committed with
/// raft. Watches hold a place in the one history and copy from it when they are read. A watch that is read too slowly loses its
/// place to a compaction and is told [`Compacted`](ErrorKind::Compacted); it costs the others nothing.
#[derive(Clone, Default)]
pub struct Machine(Arc<Mutex<Core>>);

impl fmt::Debug for Machine {
    /// How it stands, not all that is in it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.0.try_lock().ok().map(|core| core.state.status());
        f.debug_tuple("Machine").field(&status).finish()
    }
}

#[derive(Debug, Default)]
struct Core {
    state: State,
    watchers: Watchers,
    /// Why no more will come.
    ended: Option<Error>,
}

/// Up to so many keys are read while writers wait; for more, a clone of the state is read while they go on.
const READ_IN_PLACE: usize = 100;
/// So much history is given back after each command: twice what a usual one adds.
const PRUNE: usize = 16;
/// What a watch copies at a time: so many changes looked at, or so many bytes of values taken.
const COPY: (usize, usize) = (1024, 256 << 10);

impl Machine {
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
    pub fn apply(&self, command: &Command) -> Result<Answer> {
        let mut core = self.lock();
        let before = core.state.view.revision;
        let answer = core.state.apply(command);
        let wake = core.publish(before);
        core.state.prune(PRUNE);
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        answer
    }

    /// Reads keys.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let small = matches!(request.keys, Keys::One(_))
            || (1..=READ_IN_PLACE).contains(&request.limit)
                && !request.total
                && !request.count_only;
        let core = self.lock();
        if small {
            return core.state.range(request);
        }
        let view = core.state.view.clone();
        drop(core);
        view.range(request)
    }

    /// Watches keys, from here on or from a revision in the history.
    pub fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let mut core = self.lock();
        if let Some(e) = &core.ended {
            return Err(e.clone());
        }
        let (now, oldest) = (core.state.view.revision, core.state.view.compacted);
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

    /// Where to compact to if the history takes more than `limit` bytes.
    pub fn overfull(&self, limit: u64) -> Option<Revision> {
        let core = self.lock();
        (core.state.history_bytes() > limit).then(|| core.state.half())?
    }

    /// Puts another state in place of this one. Watches go on if its history reaches back to where they stand; the others are told
    /// [`Compacted`](ErrorKind::Compacted).
    pub fn replace(&self, state: State) {
        let mut core = self.lock();
        let (before, oldest) = (core.state.view.revision, state.view.compacted);
        core.state = state;
        let mut wake = core.watchers.left_behind(before, oldest);
        wake.extend(core.publish(before.max(oldest)));
        drop(core);
        wake.into_iter().for_each(Waker::wake);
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

impl Core {
    fn publish(&mut self, before: Revision) -> Vec<Waker> {
        let mut wake = Vec::new();
        if before < self.state.view.revision && !self.watchers.is_empty() {
            for change in self.state.history.since(before.next()) {
                self.watchers
                    .changed(&change.kv.key, change.kv.modified, &mut wake);
            }
        }
        wake
    }
}

#[derive(Debug)]
struct Watch {
    machine: Machine,
    id: u64,
    request: WatchRequest,
    /// Copied from the history and not yet asked for.
    ready: VecDeque<Changes>,
    ended: bool,
}

impl Watch {
    /// Copies what comes next; whether it came to the end of the history.
    fn copy(&mut self, core: &mut Core, from: Revision) -> Result<bool> {
        let oldest = core.state.view.compacted;
        if from <= oldest {
            let e = Error::new(ErrorKind::Compacted { oldest }, "watch");
            return Err(e.with_key(self.request.keys.start()));
        }
        let (mut seen, mut bytes, mut last) = (0, 0, Revision(0));
        for change in core.state.history.since(from) {
            let at = change.kv.modified;
            if at != last && (seen >= COPY.0 || bytes >= COPY.1) {
                core.watchers.place(self.id, Some(at));
                return Ok(false);
            }
            (seen, last) = (seen + 1, at);
            if !self.request.keys.contains(&change.kv.key) {
                continue;
            }
            bytes += change.kv.value.len();
            let event = event(change, self.request.prev);
            match self.ready.back_mut() {
                Some(changes) if changes.revision == at => changes.events.push(event),
                _ => self.ready.push_back(Changes::new(at, vec![event])),
            }
        }
        core.watchers.place(self.id, None);
        Ok(true)
    }
}

fn event(change: &Change, prev: bool) -> Event {
    let before = change.prev.as_deref().filter(|_| prev).cloned();
    if change.kv.version == 0 {
        Event::delete(change.kv.key.clone(), change.kv.modified, before)
    } else {
        Event::put(KeyValue::clone(&change.kv), before)
    }
}

impl Stream for Watch {
    type Item = Result<Changes>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(changes) = this.ready.pop_front() {
            return Poll::Ready(Some(Ok(changes)));
        }
        if this.ended {
            return Poll::Ready(None);
        }
        let machine = this.machine.clone();
        let mut core = machine.lock();
        let place = core.watchers.place_of(this.id);
        let step = match place {
            Some(from) => this.copy(&mut core, from),
            None => match &core.ended {
                Some(e) => Err(e.clone()),
                None => Ok(true),
            },
        };
        match step {
            Err(e) => {
                this.ended = true;
                return Poll::Ready(Some(Err(e)));
            }
            Ok(all) => {
                // resumed at a member that is behind: progress would lead its reader back
                let begun = this.request.after <= Some(core.state.view.revision);
                if all && begun && core.watchers.take_progress(this.id) {
                    this.ready
                        .push_back(Changes::new(core.state.view.revision, vec![]));
                }
                if let Some(changes) = this.ready.pop_front() {
                    return Poll::Ready(Some(Ok(changes)));
                }
                if all {
                    core.watchers.wait(this.id, cx.waker());
                } else {
                    cx.waker().wake_by_ref(); // a stretch without any of its keys: let others go first
                }
            }
        }
        Poll::Pending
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
