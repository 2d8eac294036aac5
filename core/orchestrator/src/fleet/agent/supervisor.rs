//! The loop that decides when the driver is listed, and which runs then need a step.

use super::runs::{BACKOFF, Progress, Runs, SLOW_CALL};
use crate::fleet::{
    detail::Detail,
    error::{Error, ErrorKind, Result},
    names::RunId,
    work::{Spec, State},
};
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, Fuse, FuturesUnordered},
};
use luthier_env::{Check, Env, Impact, MonotonicTime, Task, error_chain, lock};
use std::{
    collections::{BTreeMap, btree_map},
    convert::Infallible,
    iter::Peekable,
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// The time between lists of a driver that sends no notices, or fails.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// The time between lists of a driver that sends notices, in case it has missed one.
const RELIST_INTERVAL: Duration = Duration::from_secs(30);
/// The time that each list is charged, so that a flood of changes takes a bounded share of a core.
const LIST_COST: Duration = Duration::from_millis(2);
const LIST_COST_PER_RUN: Duration = Duration::from_micros(50);
/// The charges that may be outstanding before a list has to wait.
const LIST_CREDIT: Duration = Duration::from_millis(500);
/// The most notices of the driver that are taken for one list.
const MAX_NOTICES: usize = 4096;
/// The least time between two reports of changes that neither start nor end a run.
const MINOR_CHANGE_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which a run is reported again, if the store may differ without a server asking.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The settled runs that are reported together.
const RECHECK_RUNS: usize = 16;

pub(super) struct Supervisor<W> {
    env: Env,
    runs: Arc<Runs<W>>,
    tracked: BTreeMap<String, Tracked>,
    steps: FuturesUnordered<BoxFuture<'static, (String, Result<Progress>)>>,
    notices: Fuse<BoxStream<'static, ()>>,
    /// The time of the next list, unless an event comes first.
    next_list: MonotonicTime,
    /// The time at which changes without a notice are looked for.
    next_poll: MonotonicTime,
    /// The time at which the charges for the lists so far have run off.
    charged_until: MonotonicTime,
    /// Whether a start waits for the end of a run that the servers have forgotten.
    awaits_room: bool,
}

/// The reason for a list.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// Some runs are behind or due. Minor changes of the others are ignored, because details that
    /// always differ would make each list cause another.
    CatchUp,
    Change,
}

/// The progress of one run.
#[derive(Default)]
struct Tracked {
    phase: Phase,
    /// The time at which the last step began.
    began: MonotonicTime,
    /// The inputs of the last step.
    state: State,
    detail: Option<Detail>,
    is_wanted: Option<bool>,
    /// Whether a server has asked for a report since the last step began.
    is_prompted: bool,
    /// Whether the inputs may have changed since the last step began.
    is_behind: bool,
    /// The time of the next step, if the inputs stay the same.
    due: Option<MonotonicTime>,
    next_minor_change: MonotonicTime,
    retry_delay: Duration,
    /// The time until which a report that has failed may still overwrite a later one.
    doubted_until: MonotonicTime,
    /// The health check, while the last step has failed.
    failure: Option<Check>,
}

#[derive(Copy, Clone, Default, PartialEq)]
enum Phase {
    #[default]
    New,
    Stepping,
    Idle,
    /// The last step has stopped the run, and a server has confirmed that.
    Stopped,
}

/// A step, which is aborted when this is dropped.
struct Step(Task<Result<Progress>>);

impl<W: Spec> Supervisor<W> {
    pub(super) fn new(env: &Env, runs: Arc<Runs<W>>) -> Self {
        Self {
            env: env.clone(),
            notices: runs.changes().fuse(),
            runs,
            tracked: BTreeMap::new(),
            steps: FuturesUnordered::new(),
            next_list: env.now(),
            next_poll: env.now(),
            charged_until: env.now(),
            awaits_room: false,
        }
    }

    pub(super) async fn run(mut self) -> Infallible {
        let check = self.env.check("driver", "the runs", Impact::Unhealthy);
        let mut cause = Cause::Change;
        loop {
            self.charge().await;
            cause = cause.max(self.take_events());

            // No step is collected from here to the dispatch, so no run is judged by a list that is
            // older than its last step.
            let listed = self.runs.list().await;
            self.runs
                .is_driver_failing
                .store(listed.is_err(), Ordering::Relaxed);
            let is_polled = self.notices.is_done() || listed.is_err();
            if cause == Cause::Change || listed.is_err() {
                let interval = if is_polled {
                    LIST_INTERVAL
                } else {
                    RELIST_INTERVAL
                };
                self.next_poll = self.env.now() + interval;
            }
            self.next_list = self.next_poll;
            match listed {
                Ok(listed) => {
                    check.passed();
                    self.dispatch(&listed, cause);
                }
                Err(error) => check.failed(error_chain(&error)),
            }

            // Whatever comes next, it has to make up for a list that failed.
            let least = if self.runs.is_driver_failing() {
                Cause::Change
            } else {
                Cause::CatchUp
            };
            cause = self.next_event().await.max(least);
        }
    }

    /// Charges a list, and waits if the credit is used up.
    async fn charge(&mut self) {
        let now = self.env.now();
        let cost = LIST_COST + LIST_COST_PER_RUN * self.tracked.len() as u32;
        self.charged_until = self.charged_until.max(now) + cost;
        if self.charged_until > now + LIST_CREDIT {
            self.env
                .sleep(self.charged_until - (now + LIST_CREDIT))
                .await;
        }
    }

    async fn next_event(&mut self) -> Cause {
        loop {
            let due = self.env.sleep_until(self.next_list);
            let (id, result) = luthier_env::select! {
                Some(ended) = self.steps.next() => ended,
                _ = self.notices.next(), if !self.notices.is_done() => return Cause::Change,
                () = self.runs.changed.notified() => return Cause::Change,
                () = due => return Cause::CatchUp,
            };
            if let Some(cause) = self.collect(&id, result) {
                return cause;
            }
        }
    }

    /// Takes the events that are ready, since the coming list serves them too.
    fn take_events(&mut self) -> Cause {
        let mut cause = None;
        while let Some(Some((id, result))) = self.steps.next().now_or_never() {
            cause = cause.max(self.collect(&id, result));
        }
        let was_open = !self.notices.is_done();
        let notices = std::iter::from_fn(|| self.notices.next().now_or_never().flatten());
        let is_notified =
            notices.take(MAX_NOTICES).count() > 0 || (was_open && self.notices.is_done());
        let is_reassigned = self.runs.changed.notified().now_or_never().is_some();
        if is_notified || is_reassigned || self.env.now() >= self.next_poll {
            return Cause::Change;
        }
        cause.unwrap_or(Cause::CatchUp)
    }

    /// Takes the result of a step, and returns the reason to list now, if any.
    fn collect(&mut self, id: &str, result: Result<Progress>) -> Option<Cause> {
        let run = self.tracked.get_mut(id)?;
        let cause = match result {
            Ok(Progress::Acted) => Some(Cause::Change),
            _ if self.awaits_room || self.runs.sweep().is_due() => Some(Cause::Change),
            _ if run.is_behind => Some(Cause::CatchUp),
            _ => None,
        };
        let is_sessionless = lock(&self.runs.assigned).is_sessionless;
        run.conclude(&self.env, id, result, is_sessionless);
        self.next_list = run
            .due
            .map_or(self.next_list, |due| due.min(self.next_list));
        cause
    }

    /// After a restore, records whether a run that is not assigned exists or is about to start.
    fn find_lost_runs(&self, listed: &BTreeMap<String, State>) {
        let mut assigned = lock(&self.runs.assigned);
        if !assigned.sweep.is_due() {
            return;
        }
        let mut unassigned = self
            .tracked
            .iter()
            .filter(|(id, _)| !assigned.runs.contains_key(*id));
        let has_lost_runs =
            unassigned.any(|(id, run)| listed.contains_key(id) || run.phase == Phase::Stepping);
        assigned.sweep.observe(has_lost_runs);
    }

    /// Returns the states of the runs that are not assigned, and take room which the servers count as
    /// free. A full store forgets deleted work before its runs have stopped, and a server of an
    /// earlier release forgets a run at its exit. An ID of another form was never given room.
    ///
    /// The size of such a run is unknown, so it holds up all starts. One that has exited therefore
    /// counts only until its stop fails or is slow.
    fn forgotten_runs<'a>(&self, listed: &'a BTreeMap<String, State>) -> Vec<&'a State> {
        let assigned = lock(&self.runs.assigned);
        let mut assigned = Walk::new(&assigned.runs);
        let now = self.env.now();
        let is_stuck = |id: &str, run: &Tracked| {
            let is_slow = run.phase == Phase::Stepping && now - run.began >= SLOW_CALL;
            is_slow || self.runs.has_failed_to_stop(id)
        };
        self.tracked
            .iter()
            .filter(|(id, _)| assigned.get(id).is_none() && RunId::parse(id).is_some())
            .filter_map(|(id, run)| match listed.get(id) {
                Some(State::Exited(_)) if is_stuck(id, run) => None,
                Some(state) => Some(state),
                None => run.is_starting().then_some(&State::Starting),
            })
            .collect()
    }

    /// Spreads the reports that are not urgent over the coming lists.
    fn spread_deferred(&mut self) {
        let deferred = mem::take(&mut lock(&self.runs.assigned).deferred);
        // A report needs a connection of its own, and other agents may still wait for their first.
        let mut turn = self.env.now() + RESYNC_INTERVAL;
        for group in deferred.chunks(RECHECK_RUNS) {
            turn = turn + RELIST_INTERVAL;
            for id in group {
                let run = self.tracked.entry(id.clone()).or_default();
                run.due = Some(run.due.map_or(turn, |due| due.min(turn)));
                // The end of a step would overwrite the time, and a report that has failed is urgent.
                run.is_prompted |= run.phase != Phase::Idle || run.failure.is_some();
            }
        }
    }

    /// Starts a step for each run that needs one.
    fn dispatch(&mut self, listed: &BTreeMap<String, State>, cause: Cause) {
        for id in mem::take(&mut lock(&self.runs.assigned).prompted) {
            self.tracked.entry(id).or_default().is_prompted = true;
        }
        self.spread_deferred();
        let mut tracked = Walk::new(&self.tracked);
        for id in Vec::from_iter(listed.keys().filter(|id| tracked.get(id).is_none())) {
            self.tracked.insert(id.clone(), Tracked::default());
        }
        // The driver is called below, which must not happen under the lock.
        let mut wanted = {
            let assigned = lock(&self.runs.assigned);
            let mut assigned = Walk::new(&assigned.runs);
            Vec::from_iter(self.tracked.keys().map(|id| assigned.get(id).copied())).into_iter()
        };

        self.find_lost_runs(listed);
        let forgotten = self.forgotten_runs(listed);
        let has_forgotten_runs = !forgotten.is_empty();
        // The clean-up after an exit is too common to send the waiting work elsewhere.
        let may_stay = forgotten.iter().any(|it| !matches!(it, State::Exited(_)));
        self.awaits_room = false;

        let now = self.env.now();
        let mut listed = Walk::new(listed);
        self.tracked.retain(|id, run| {
            run.is_behind |= cause == Cause::Change;
            let is_wanted = wanted.next().flatten();
            // A step that is under way may have stopped the run since the list.
            if run.phase == Phase::Stepping {
                return true;
            }
            let Some(state) = listed.get(id).or(is_wanted.map(|_| &State::Pending)) else {
                return false;
            };

            let would_begin = *state == State::Pending && is_wanted == Some(true);
            if would_begin && self.runs.sweep().delays(id) {
                return true;
            }
            // A restore has its own rule, by which some runs are reported at once.
            if would_begin && has_forgotten_runs && !self.runs.sweep().is_due() {
                self.awaits_room = true;
                return true;
            }

            let has_detail = matches!(state, State::Running(_) | State::Exited(_));
            let detail = has_detail.then(|| self.runs.detail(id));
            match run.next_step(now, state, detail.as_ref(), is_wanted) {
                Some(due) if due <= now => {
                    run.begin(now, state, detail, is_wanted);
                    self.steps.push(Step::spawn(&self.env, &self.runs, id, run));
                }
                Some(due) => self.next_list = self.next_list.min(due),
                None => {}
            }
            true
        });

        // It stays set after the waiting work has left, or that would be bound here again.
        let is_blocked = may_stay && (self.awaits_room || self.runs.is_blocked());
        self.runs.is_blocked.store(is_blocked, Ordering::Relaxed);
    }
}

/// Lookups of ascending IDs, which together take one pass over a map.
struct Walk<'a, T>(Peekable<btree_map::Iter<'a, String, T>>);

impl<'a, T> Walk<'a, T> {
    fn new(map: &'a BTreeMap<String, T>) -> Self {
        Self(map.iter().peekable())
    }

    fn get(&mut self, id: &str) -> Option<&'a T> {
        loop {
            let (own, value) = self.0.next_if(|(own, _)| own.as_str() <= id)?;
            if own == id {
                return Some(value);
            }
        }
    }
}

impl Tracked {
    /// Returns the time at which the run needs a step, given these inputs.
    fn next_step(
        &self,
        now: MonotonicTime,
        state: &State,
        detail: Option<&Detail>,
        is_wanted: Option<bool>,
    ) -> Option<MonotonicTime> {
        if self.phase == Phase::New || self.is_prompted || is_wanted != self.is_wanted {
            return Some(now);
        }
        let is_same = *state == self.state && detail == self.detail.as_ref();
        // The assignments may not yet show the stop.
        let is_gone = self.phase == Phase::Stopped && *state == State::Pending;
        // A start that fails may change the state each time, and must still back off.
        if is_same || is_gone || self.failure.is_some() {
            return self.due;
        }
        if self.advances_to(state) {
            return Some(now);
        }
        self.is_behind
            .then_some(self.next_minor_change)
            .or(self.due)
    }

    fn is_starting(&self) -> bool {
        self.phase == Phase::Stepping
            && self.state == State::Pending
            && self.is_wanted == Some(true)
    }

    fn advances_to(&self, state: &State) -> bool {
        matches!(state, State::Running(_) | State::Exited(_))
            && mem::discriminant(state) != mem::discriminant(&self.state)
    }

    fn begin(
        &mut self,
        now: MonotonicTime,
        state: &State,
        detail: Option<Detail>,
        is_wanted: Option<bool>,
    ) {
        if self.phase != Phase::New && !self.advances_to(state) {
            self.next_minor_change = now + MINOR_CHANGE_INTERVAL;
        }
        self.phase = Phase::Stepping;
        self.began = now;
        self.is_behind = false;
        self.state = state.clone();
        self.detail = detail;
        self.is_wanted = is_wanted;
        self.is_prompted = false;
    }

    fn conclude(&mut self, env: &Env, id: &str, result: Result<Progress>, is_sessionless: bool) {
        let now = env.now();
        self.phase = match result {
            Ok(Progress::Stopped) => Phase::Stopped,
            _ => Phase::Idle,
        };

        // A run that was taken back may be given up again before the assignments show either.
        if matches!(result, Ok(Progress::Settled)) && self.is_wanted == Some(true) {
            self.retry_delay = Duration::ZERO;
            self.due = (is_sessionless || now < self.doubted_until).then(|| now + RESYNC_INTERVAL);
        } else {
            self.retry_delay = BACKOFF.after(Some(self.retry_delay));
            self.due = Some(now + self.retry_delay);
        }

        match result {
            Ok(_) => self.failure = None,
            Err(error) => {
                self.doubted_until = now + RESYNC_INTERVAL;
                let new = || env.check("run", id, Impact::Advisory);
                let check = self.failure.get_or_insert_with(new);
                check.failed(error_chain(&error));
            }
        }
    }
}

impl Step {
    /// Starts a step with the inputs of `run`. The future returns `id` and the result.
    fn spawn<W: Spec>(
        env: &Env,
        runs: &Arc<Runs<W>>,
        id: &str,
        run: &Tracked,
    ) -> BoxFuture<'static, (String, Result<Progress>)> {
        let work = {
            let runs = runs.clone();
            let id = id.to_owned();
            let state = run.state.clone();
            let detail = run.detail.clone();
            async move { runs.step(&id, state, detail).await }
        };
        Self(env.spawn(format!("run {id}"), work))
            .end(id.to_owned())
            .boxed()
    }

    async fn end(mut self, id: String) -> (String, Result<Progress>) {
        let panicked = |e| Err(Error::new(ErrorKind::Failed, "drive", &id, e));
        let result = (&mut self.0).await.unwrap_or_else(panicked);
        (id, result)
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.0.abort();
    }
}
