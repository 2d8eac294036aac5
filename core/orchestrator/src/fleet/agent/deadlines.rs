//! An agent's copy of the deadlines of its runs, which it keeps for when no server is reachable.
//!
//! Servers send the time that is left, so the agent's clock need not agree with theirs.

use super::{state_file::StateFile, turn::Turn};
use crate::fleet::{
    policy::{Policy, Time},
    work::State,
};
use luthier_env::{Disk, Env, Impact, MonotonicTime, lock};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{Notify, oneshot};

const FILE: &str = "luthier-deadlines.json";
const STATE: StateFile = StateFile {
    name: FILE,
    magic: "luthier-fleet-deadlines",
    version: 1,
    max_bytes: 1 << 20,
};
/// The least time between two saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The time that the leader gets to end a run first.
const GRACE: Duration = Duration::from_secs(2);
/// A smaller change of a deadline is due to the delay of a message.
const TOLERANCE: Duration = Duration::from_millis(500);
/// The usual lag of this copy of a deadline behind the servers'.
const LAG: Duration = Duration::from_millis(100);
/// The longest time for which a slow disk delays a stop.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Deadlines {
    env: Env,
    disk: Arc<dyn Disk>,
    runs: Mutex<BTreeMap<String, Deadline>>,
    rescheduled: Notify,
    unsaved: Notify,
    /// Wakes the stops that wait for a save that has begun after them.
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

struct Deadline {
    at: MonotonicTime,
    phase: Phase,
    /// Whether the last list that succeeded has shown the run's exit.
    has_exited: bool,
    turn: Turn,
}

#[derive(PartialEq)]
enum Phase {
    Waiting,
    /// The run was due, but its state was unknown. It is due again at this time.
    Postponed(MonotonicTime),
    Due,
    /// The run keeps this state, so that an exit which the stop causes is not taken for its own.
    Stopping(State),
    Stopped,
}

#[derive(Default, Serialize, Deserialize)]
struct Saved {
    runs: BTreeMap<String, Time>,
    /// The runs whose stop has begun, so that their exits are not their own.
    #[serde(default)]
    stopping: BTreeSet<String>,
}

impl Deadlines {
    pub(super) fn open(env: &Env, disk: Arc<dyn Disk>) -> Self {
        let saved = STATE.read::<Saved>(&*disk).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {FILE}, so deadlines wait for a server");
            }
            Saved::default()
        });
        let runs = saved.runs.into_iter().map(|(id, at)| {
            let mut run = Deadline::new(env.now() + at.left(env.wall()));
            if saved.stopping.contains(&id) {
                run.phase = Phase::Stopping(State::Starting);
                run.turn.passed.cancel();
            }
            (id, run)
        });
        Self {
            env: env.clone(),
            disk,
            runs: Mutex::new(runs.collect()),
            rescheduled: Notify::new(),
            unsaved: Notify::new(),
            waiting: Mutex::default(),
        }
    }

    /// Sets or clears the deadline of a run, unless its stop has begun.
    pub(super) fn set(&self, id: &str, time_left: Option<Duration>) {
        let mut runs = lock(&self.runs);
        match (
            runs.get_mut(id),
            time_left.map(|left| self.env.now() + left),
        ) {
            (None, None) => return,
            (None, Some(at)) => drop(runs.insert(id.to_owned(), Deadline::new(at))),
            (Some(run), _) if run.turn.passed.is_cancelled() => return,
            (Some(_), None) => drop(runs.remove(id)),
            (Some(run), Some(at)) if run.at.max(at) - run.at.min(at) < TOLERANCE => return,
            (Some(run), Some(at)) => {
                run.at = at;
                run.phase = Phase::Waiting;
            }
        }
        self.rescheduled.notify_one();
        self.unsaved.notify_one();
    }

    /// Forgets a run that was stopped on a verdict.
    pub(super) fn forget(&self, id: &str) {
        if lock(&self.runs).remove(id).is_some() {
            self.unsaved.notify_one();
        }
    }

    /// Waits for runs whose deadline has passed, and returns each once, unless it is
    /// [postponed](Self::postpone). Dropping the future loses none.
    pub(super) async fn next_due(&self) -> Vec<String> {
        loop {
            let mut due = vec![];
            let mut next = None::<MonotonicTime>;
            let now = self.env.now();
            for (id, run) in lock(&self.runs).iter_mut() {
                let at = match run.phase {
                    Phase::Waiting => run.at + GRACE,
                    Phase::Postponed(at) => at,
                    Phase::Due | Phase::Stopping(_) | Phase::Stopped => continue,
                };
                if at <= now {
                    run.phase = Phase::Due;
                    due.push(id.clone());
                }
                next = Some(next.map_or(at, |next| next.min(at)));
            }

            let rescheduled = self.rescheduled.notified();
            match next {
                _ if !due.is_empty() => return due,
                Some(next) => drop(self.env.timeout(next - now, rescheduled).await),
                None => rescheduled.await,
            }
        }
    }

    /// Makes a run that is due wait until `at`.
    pub(super) fn postpone(&self, id: &str, at: MonotonicTime) {
        let mut runs = lock(&self.runs);
        if let Some(run) = runs.get_mut(id).filter(|run| run.phase == Phase::Due) {
            run.phase = Phase::Postponed(at);
            self.rescheduled.notify_one();
        }
    }

    /// Commits to the stop of a run, and returns `true`, unless it has exited or is no longer due.
    pub(super) fn begin_stop(&self, id: &str, state: State) -> bool {
        let mut runs = lock(&self.runs);
        let due = runs.get_mut(id).filter(|run| run.phase == Phase::Due);
        let Some(run) = due.filter(|run| !run.has_exited) else {
            return false;
        };
        run.phase = Phase::Stopping(state);
        run.turn.passed.cancel();
        true
    }

    /// Waits until the stops that have begun are saved, or that has failed.
    pub(super) async fn save_stops(&self) {
        let (saved, wait) = oneshot::channel();
        lock(&self.waiting).push(saved);
        self.unsaved.notify_one();
        let _ = self.env.timeout(SAVE_TIMEOUT, wait).await;
    }

    /// Returns the runs that are being stopped at their deadline, or were.
    pub(super) fn stopping(&self) -> BTreeSet<String> {
        let runs = lock(&self.runs);
        let stopping = runs
            .iter()
            .filter(|(_, run)| run.turn.passed.is_cancelled());
        stopping.map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether the time of the run is up, whether or not its stop has begun.
    pub(super) fn is_reached(&self, id: &str) -> bool {
        lock(&self.runs)
            .get(id)
            .is_some_and(|run| run.turn.passed.is_cancelled() || run.at <= self.env.now() + LAG)
    }

    pub(super) fn end_stop(&self, id: &str) {
        if let Some(run) = lock(&self.runs).get_mut(id) {
            run.phase = Phase::Stopped;
        }
    }

    /// Returns whether the run is being stopped at its deadline, or was.
    pub(super) fn has_passed(&self, id: &str) -> bool {
        lock(&self.runs)
            .get(id)
            .is_some_and(|run| run.turn.passed.is_cancelled())
    }

    /// Notes the exits in a list of the driver, and adds the runs that are stopped at their deadline.
    pub(super) fn amend(&self, listed: &mut BTreeMap<String, State>) {
        for (id, run) in lock(&self.runs).iter_mut() {
            run.has_exited = matches!(listed.get(id), Some(State::Exited(_)));
            let state = match &run.phase {
                Phase::Waiting | Phase::Postponed(_) | Phase::Due => continue,
                Phase::Stopping(state) => state.clone(),
                Phase::Stopped => State::Exited(Policy::DEADLINE_EXIT_CODE),
            };
            listed.insert(id.clone(), state);
        }
    }

    pub(super) fn turn(&self, id: &str) -> Option<Turn> {
        lock(&self.runs).get(id).map(|run| run.turn.clone())
    }

    pub(super) async fn keep_saved(&self) -> Infallible {
        let mut failure = None;
        loop {
            if failure.is_none() {
                self.unsaved.notified().await;
            }
            let waiting = std::mem::take(&mut *lock(&self.waiting));
            match self.save().await {
                Ok(()) => failure = None,
                Err(error) => {
                    let new = || self.env.check("deadlines", FILE, Impact::Advisory);
                    failure.get_or_insert_with(new).failed(error.to_string());
                }
            }
            drop(waiting);
            self.env.sleep(SAVE_INTERVAL).await;
        }
    }

    async fn save(&self) -> io::Result<()> {
        let on_wall = |at| Time::after(self.env.wall(), at - self.env.now());
        let runs = lock(&self.runs)
            .iter()
            .map(|(id, run)| (id.clone(), on_wall(run.at)))
            .collect();
        let saved = Saved {
            runs,
            stopping: self.stopping(),
        };

        let disk = self.disk.clone();
        let write = move || STATE.write(&*disk, &saved);
        self.env.blocking(write).await.map_err(io::Error::other)?
    }
}

impl Deadline {
    fn new(at: MonotonicTime) -> Self {
        Self {
            at,
            phase: Phase::Waiting,
            has_exited: false,
            turn: Turn::default(),
        }
    }
}
