//! The timers that bound how long a workload is overtaken.
//!
//! A workload that is older than the limit may reserve room, as under Slurm's `bf_min_age_reserve`.
//! Slurm knows when each job ends. Here a reservation lapses instead, and the runs that have
//! outlasted it count as lasting: no later reservation waits for them.
//!
//! No timer reads a wall clock. Each is a remaining time, which the leader stores with its next
//! tick already deducted. So no change of leader sets one back, and each term advances them.

use luthier_env::MonotonicTime;
use luthier_store::Revision;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const TICKS_PER_LIMIT: u32 = 10;
/// The delay of a term's first tick too, which lets the leader try the waiting work before it.
const MIN_TICK: Duration = Duration::from_secs(5);
const MAX_TICK: Duration = Duration::from_secs(60);
/// The duration of a first reservation if the limit is shorter.
const MIN_RESERVATION: Duration = Duration::from_secs(120);
/// The factor by which each lapse extends the next reservation, so that one outlasts any run that
/// ends.
const GROWTH: u32 = 4;

pub(super) struct Overtaking {
    /// [`Duration::MAX`] means that there is none.
    pub(super) limit: Duration,
    timers: Timers,
    stored: Timers,
    next_tick: MonotonicTime,
    /// The revision that created the youngest workload that was refused.
    youngest: u64,
    /// Whether the last tick was a lapse. The work that it held up goes before the next reservation.
    is_paused: bool,
}

/// The state that outlasts a leader. Its numbers are revisions.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Timers {
    /// The workloads that were created up to this revision are older than the limit.
    overdue: u64,
    /// The next values of `overdue` in order, each with the time until it applies.
    ageing: Vec<(u64, Duration)>,
    pub(super) reservation: Option<Reservation>,
    /// The runs that took their room up to this revision have outlasted a reservation.
    lasting: u64,
    /// The number of lapses, and the oldest workload that has had one. They count while it waits.
    lapses: Option<(u32, Holder)>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Reservation {
    holder: Holder,
    host: String,
    /// The latest revision when it began.
    since: u64,
    left: Duration,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Holder {
    created: u64,
    name: String,
}

/// The results of a tick.
#[derive(Default)]
pub(super) struct Tick {
    /// Whether workloads may reserve that could not before.
    pub(super) has_new_candidates: bool,
    pub(super) has_lapsed: bool,
}

impl Overtaking {
    pub(super) fn unlimited() -> Self {
        Self {
            limit: Duration::MAX,
            timers: Timers::default(),
            stored: Timers::default(),
            next_tick: MonotonicTime::default(),
            youngest: 0,
            is_paused: false,
        }
    }

    /// Continues with the timers of the last leader.
    pub(super) fn resume(&mut self, now: MonotonicTime, stored: Timers) {
        self.next_tick = now + MIN_TICK;
        if self.limit < Duration::MAX {
            self.timers.clone_from(&stored);
        }
        self.stored = stored;
    }

    /// Records that a workload was refused. Returns whether it may reserve room.
    pub(super) fn refused(&mut self, created: Revision) -> bool {
        if self.limit == Duration::MAX {
            return false;
        }
        if self.limit.is_zero() || created.0 <= self.timers.overdue {
            return !self.is_paused;
        }
        self.youngest = self.youngest.max(created.0);
        false
    }

    pub(super) fn lasting(&self) -> Revision {
        Revision(self.timers.lasting)
    }

    pub(super) fn reserved_host(&self) -> Option<&str> {
        Some(&self.timers.reservation.as_ref()?.host)
    }

    /// Returns the name of the workload whose timer is running, and the revision that created it.
    pub(super) fn holder(&self) -> Option<(&str, Revision)> {
        let holder = &self.timers.reservation.as_ref()?.holder;
        Some((&holder.name, Revision(holder.created)))
    }

    /// Records a reservation. One that takes over from another gets only the time that is left, or
    /// a succession of holders could keep a host idle.
    pub(super) fn reserve(
        &mut self,
        (name, created): (&str, Revision),
        host: &str,
        latest: Revision,
        is_waiting: impl Fn(&str) -> bool,
    ) {
        let timers = &mut self.timers;
        timers.lapses.take_if(|(_, own)| !is_waiting(&own.name));
        let lapses = timers.lapses.as_ref().map_or(0, |(count, _)| *count);
        let first = self.limit.max(MIN_RESERVATION);
        let duration = first.saturating_mul(GROWTH.saturating_pow(lapses));

        let former = timers.reservation.take();
        timers.reservation = Some(Reservation {
            holder: Holder {
                created: created.0,
                name: name.to_owned(),
            },
            host: host.to_owned(),
            since: former.as_ref().map_or(latest.0, |it| it.since),
            left: former.map_or(duration, |it| it.left),
        });
    }

    /// Records that a workload has found room.
    pub(super) fn placed(&mut self, name: &str) {
        let reservation = &mut self.timers.reservation;
        reservation.take_if(|it| it.holder.name == name);
    }

    /// Returns the time of the next tick, if it has anything to do.
    pub(super) fn next_tick(&self) -> Option<MonotonicTime> {
        let timers = &self.timers;
        let is_running = self.is_paused
            || self.youngest > timers.overdue
            || !timers.ageing.is_empty()
            || timers.reservation.is_some();
        is_running.then_some(self.next_tick)
    }

    /// Advances the timers if a tick is due. They stop when no workload waits.
    pub(super) fn tick(&mut self, now: MonotonicTime, is_backlog_empty: bool) -> Tick {
        if self.next_tick().is_none_or(|due| now < due) {
            return Tick::default();
        }
        let step = (self.limit / TICKS_PER_LIMIT).clamp(MIN_TICK, MAX_TICK);
        self.next_tick = now + step;
        if is_backlog_empty {
            self.youngest = 0;
            self.timers.ageing.clear();
            self.timers.reservation = None;
        }

        let has_new_overdue = self.age(step);
        let has_lapsed = self.run_down_reservation(step);
        let was_paused = std::mem::replace(&mut self.is_paused, has_lapsed);
        Tick {
            has_new_candidates: has_new_overdue || was_paused,
            has_lapsed,
        }
    }

    /// Returns the timers if they have changed since the last call, and so must be stored.
    pub(super) fn take_change(&mut self) -> Option<&Timers> {
        if self.timers == self.stored {
            return None;
        }
        self.stored.clone_from(&self.timers);
        Some(&self.stored)
    }

    /// Returns whether more workloads have become overdue.
    fn age(&mut self, step: Duration) -> bool {
        let timers = &mut self.timers;
        let due = timers.ageing.extract_if(.., |(_, left)| left.is_zero());
        let overdue = due.map(|(revision, _)| revision).max();
        timers.overdue = overdue.unwrap_or(timers.overdue);

        // Workloads that arrive within a tenth of the limit share an entry, which bounds the list.
        let spaced = self.limit - self.limit / TICKS_PER_LIMIT;
        let last = timers.ageing.last().copied();
        let (covered, left) = last.unwrap_or((timers.overdue, Duration::ZERO));
        if self.youngest > covered && left <= spaced {
            timers.ageing.push((self.youngest, self.limit));
        }
        for (_, left) in &mut timers.ageing {
            // The last leader may have had a longer limit.
            *left = self.limit.min(*left).saturating_sub(step);
        }
        overdue.is_some()
    }

    /// Returns whether the reservation has lapsed.
    fn run_down_reservation(&mut self, step: Duration) -> bool {
        let timers = &mut self.timers;
        let lapsed = timers.reservation.take_if(|it| it.left.is_zero());
        if let Some(reservation) = &mut timers.reservation {
            reservation.left = reservation.left.saturating_sub(step);
        }
        let Some(Reservation { holder, since, .. }) = lapsed else {
            return false;
        };

        timers.lasting = since;
        timers.lapses = Some(match timers.lapses.take() {
            Some((count, oldest)) => (count.saturating_add(1), oldest.min(holder)),
            None => (1, holder),
        });
        true
    }
}
