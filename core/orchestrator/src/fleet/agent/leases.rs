//! An agent's record of the leases of its runs.
//!
//! A lease counts from the sending of the request that granted or renewed it. One that has ended
//! stays so, even if a renewal arrives later, because the servers may have replaced its run by then.

use super::turn::Turn;
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    lease::{RunLease, machine_time},
    machine::Machine,
    policy::Policy,
    work::State,
};
use luthier_env::{Disk, Env, lock};
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

const FOLDER: &str = "agent";
/// The start of the name of a lease's file, which the run's ID follows.
const FILE_PREFIX: &str = "luthier-lease-";
/// The longest sleep between two looks at the clock. Timers stand still during a suspension.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Leases {
    env: Env,
    disk: Arc<dyn Disk>,
    directory: Option<PathBuf>,
    runs: Mutex<BTreeMap<String, Leased>>,
    /// Wakes the waits for a first lease.
    granted: Notify,
    /// Held during writes and removals of files, so that a late one undoes no other.
    writing: Arc<tokio::sync::Mutex<()>>,
}

struct Leased {
    term: Range<Duration>,
    phase: Phase,
    turn: Turn,
}

#[derive(Copy, Clone, PartialEq)]
enum Phase {
    Held,
    Stopping,
    Stopped,
}

impl Leases {
    /// Reads the leases of an earlier process. One that cannot be read has ended.
    pub(super) fn open(machine: &Machine) -> Result<Self> {
        let leases = Self {
            env: machine.env.clone(),
            disk: machine.disk(FOLDER)?,
            directory: machine.platform.directory().map(|it| it.join(FOLDER)),
            runs: Mutex::default(),
            granted: Notify::new(),
            writing: Arc::default(),
        };
        let files = leases.disk.list();
        let files = files.map_err(|e| Error::new(ErrorKind::Failed, "list", "the leases", e))?;
        for id in files.iter().filter_map(|it| it.strip_prefix(FILE_PREFIX)) {
            let term = leases.file(id).read().unwrap_or_default();
            lock(&leases.runs).insert(id.to_owned(), Leased::new(term));
        }
        Ok(leases)
    }

    pub(super) fn now(&self) -> Duration {
        machine_time(&self.env)
    }

    /// Gives a run the lease for which it asked at `sent`, unless it has had one.
    pub(super) async fn grant(
        &self,
        id: &str,
        sent: Duration,
        length: Duration,
    ) -> io::Result<RunLease> {
        if lock(&self.runs).contains_key(id) {
            return Ok(self.file(id));
        }
        let term = sent..sent + length;
        lock(&self.runs).insert(id.to_owned(), Leased::new(term.clone()));
        self.granted.notify_waiters();
        if let Err(error) = self.write(id, term).await {
            // No driver has had it, so this is a failed start and no lapse.
            self.forget(id).await;
            return Err(error);
        }
        Ok(self.file(id))
    }

    /// Extends the leases that still hold, by a renewal that was `sent` at this time.
    pub(super) async fn renew(&self, sent: Duration) -> io::Result<()> {
        let mut result = Ok(());
        let ids = Vec::from_iter(lock(&self.runs).keys().cloned());
        for id in ids {
            let Some(old) = self.holding(&id).filter(|old| old.start < sent) else {
                continue;
            };
            let term = sent..sent + (old.end - old.start);
            match self.write(&id, term.clone()).await {
                // A run that has read the old term in the meantime may have stopped itself.
                Ok(()) if self.holding(&id).is_none() => {}
                Ok(()) => drop(lock(&self.runs).entry(id).and_modify(|run| run.term = term)),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Returns whether a run has a lease that has not been seen to end.
    pub(super) fn has_any(&self) -> bool {
        lock(&self.runs)
            .values()
            .any(|run| run.phase == Phase::Held)
    }

    pub(super) async fn until_any(&self) {
        loop {
            let granted = self.granted.notified();
            if self.has_any() {
                return;
            }
            granted.await;
        }
    }

    /// Waits for a run whose lease has ended, and returns each once. Dropping the future loses none.
    pub(super) async fn next_lapsed(&self) -> String {
        loop {
            self.until_any().await;
            let now = self.now();
            let mut wait = CHECK_INTERVAL;
            for (id, run) in lock(&self.runs).iter_mut() {
                if run.phase == Phase::Held && run.has_lapsed(now) {
                    run.phase = Phase::Stopping;
                    run.turn.passed.cancel();
                    return id.clone();
                } else if run.phase == Phase::Held {
                    wait = wait.min(run.term.end - now);
                }
            }
            self.env.sleep(wait).await;
        }
    }

    pub(super) fn has_lapsed(&self, id: &str) -> bool {
        let runs = lock(&self.runs);
        runs.get(id).is_some_and(|run| run.has_lapsed(self.now()))
    }

    pub(super) fn end_stop(&self, id: &str) {
        if let Some(run) = lock(&self.runs).get_mut(id) {
            run.phase = Phase::Stopped;
        }
    }

    /// Forgets a run that was stopped on a verdict, or has not begun.
    pub(super) async fn forget(&self, id: &str) {
        if lock(&self.runs).remove(id).is_some() {
            let file = self.file(id);
            let writing = self.writing.clone().lock_owned().await;
            let remove = move || {
                let _writing = writing;
                file.remove();
            };
            let _ = self.env.blocking(remove).await; // it cannot panic
        }
    }

    /// Replaces the states of the runs that have lapsed, whose exits may be due to that.
    pub(super) fn amend(&self, listed: &mut BTreeMap<String, State>) {
        let now = self.now();
        for (id, run) in lock(&self.runs).iter() {
            if run.phase == Phase::Stopped {
                listed.insert(id.clone(), State::Exited(Policy::LIMIT_EXIT_CODE));
            } else if run.has_lapsed(now) {
                listed.insert(id.clone(), State::Starting);
            }
        }
    }

    pub(super) fn turn(&self, id: &str) -> Option<Turn> {
        lock(&self.runs).get(id).map(|run| run.turn.clone())
    }

    fn holding(&self, id: &str) -> Option<Range<Duration>> {
        let runs = lock(&self.runs);
        let run = runs.get(id).filter(|run| run.phase == Phase::Held)?;
        (!run.has_lapsed(self.now())).then(|| run.term.clone())
    }

    async fn write(&self, id: &str, term: Range<Duration>) -> io::Result<()> {
        let writing = self.writing.clone().lock_owned().await;
        let file = self.file(id);
        let is_known = lock(&self.runs).contains_key(id);
        let write = move || {
            let _writing = writing;
            let is_news = file.read().is_none_or(|old| old.start < term.start);
            if is_known && is_news {
                file.write(&term)
            } else {
                Ok(())
            }
        };
        let written = self.env.blocking(write).await.map_err(io::Error::other)?;
        written.map_err(|e| io::Error::new(e.kind(), format!("cannot save the lease of {id}: {e}")))
    }

    fn file(&self, id: &str) -> RunLease {
        let name = format!("{FILE_PREFIX}{id}");
        RunLease::new(
            &self.env,
            self.disk.clone(),
            self.directory.as_deref(),
            name,
        )
    }
}

impl Leased {
    fn new(term: Range<Duration>) -> Self {
        Self {
            term,
            phase: Phase::Held,
            turn: Turn::default(),
        }
    }

    fn has_lapsed(&self, now: Duration) -> bool {
        self.phase != Phase::Held || !self.term.contains(&now)
    }
}
