//! One server's knowledge of the others' records, without any I/O.

use crate::{
    MachineHealth,
    clocks::{Reading, Verdict, distance, judge},
};
use luthier_env::{MonotonicTime, WallTime};
use luthier_store::{KeyValue, LeaseId, Revision};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// The time that servers get to start, as after a power cut.
const START_PATIENCE: Duration = Duration::from_secs(300);
/// The longest time between two reads within which a new record still counts as just written.
const MAX_READ_GAP: Duration = Duration::from_secs(20);
/// The change of a clock from which it counts as set.
const MIN_JUMP: Duration = Duration::from_secs(10);
/// The interval of writes among several servers, which bounds the effect of drift.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The period for which a server that is left alone still counts the last time in use.
const MEMORY_DURATION: Duration = Duration::from_secs(86_400);

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    /// The time of the write, in nanoseconds since 1970.
    pub(super) clock: u64,
    /// As [`Reading::steady_since`]. `None` stands for the revision of this write.
    pub(super) steady_since: Option<u64>,
    /// As [`Reading::follows`], in the unit of `clock`.
    pub(super) follows: Option<u64>,
    pub(super) health: MachineHealth,
    /// The elections in which the server is a candidate.
    pub(super) elections: Vec<String>,
    /// Whether the others are to write again, because this server cannot tell their records' age.
    pub(super) asks: bool,
}

/// All that a server knows of the others, and of its own record.
#[derive(Default)]
pub(super) struct View {
    /// The start of the last read that has succeeded.
    read_at: Option<MonotonicTime>,
    pub(super) others: BTreeMap<Vec<u8>, Other>,
    /// The last time that was in use among several servers.
    remembered: Option<Sample>,
    /// Whether this server's clock differed from that time.
    was_disputed: bool,
    pub(super) expects_others_since: Option<MonotonicTime>,
    pub(super) own: Option<Published>,
    pub(super) lease: Option<LeaseId>,
    pub(super) must_ask: bool,
    pub(super) disk_sick_since: Option<MonotonicTime>,
}

pub(super) struct Other {
    modified: Revision,
    /// It is `None` if the age of the record is unknown.
    clock: Option<Sample>,
    pub(super) health: MachineHealth,
    pub(super) elections: Vec<String>,
    asks: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Published {
    pub(super) modified: Revision,
    pub(super) clock: Sample,
    pub(super) health: MachineHealth,
}

/// A reading, and the time at which it was taken.
#[derive(Clone, Copy)]
pub(super) struct Sample(Reading, MonotonicTime);

impl View {
    /// Takes in the `records` of a read that lasted from `began` until `now`.
    pub(super) fn observe(
        &mut self,
        own_key: &str,
        records: &[KeyValue],
        began: MonotonicTime,
        now: MonotonicTime,
    ) {
        let previous = self.read_at.replace(began);
        let is_continuous = previous.is_some_and(|at| now - at <= MAX_READ_GAP);
        let (own, others): (Vec<_>, Vec<_>) =
            records.iter().partition(|kv| kv.key == own_key.as_bytes());
        // A write that has timed out may have replaced the record all the same.
        let published = self.own.map(|it| it.modified);
        self.must_ask |= own.first().is_none_or(|kv| Some(kv.modified) != published);

        let mut known = std::mem::take(&mut self.others);
        for kv in others {
            let unchanged = known
                .remove(&kv.key[..])
                .filter(|it| it.modified == kv.modified);
            let other = unchanged.or_else(|| {
                let record = decode(kv)?;
                self.must_ask |= !is_continuous;
                Some(Other {
                    modified: kv.modified,
                    clock: is_continuous.then(|| record.sample(kv.modified, now)),
                    health: record.health,
                    asks: record.asks,
                    elections: record.elections,
                })
            });
            self.others.extend(other.map(|it| (kv.key.to_vec(), it)));
        }
    }

    pub(super) fn has_read_all(&self) -> bool {
        self.others.values().all(|it| it.clock.is_some())
    }

    pub(super) fn observe_members(&mut self, is_alone: bool, now: MonotonicTime) {
        let since = self.expects_others_since.unwrap_or(now);
        self.expects_others_since = (!is_alone).then_some(since);
        if is_alone {
            self.remembered = None;
        }
    }

    pub(super) fn remember_time(&mut self, wall: WallTime, now: MonotonicTime) {
        if self.others.is_empty() || !self.has_read_all() {
            return;
        }
        let followed = self.judge(wall, now).followed_time(wall);
        self.was_disputed = followed.is_some();
        let reading = Reading {
            wall: followed.unwrap_or(wall),
            steady_since: 0,
            follows: None,
        };
        self.remembered = Some(Sample(reading, now));
    }

    /// Returns whether this server is alone, and the others did not dispute its clock.
    pub(super) fn is_left_undisputed(&self) -> bool {
        self.others.is_empty() && !self.was_disputed
    }

    pub(super) fn judge(&self, wall: WallTime, now: MonotonicTime) -> Verdict {
        let advance = |sample: Option<Sample>| sample.map(|it| it.at(now));
        let mut others = Vec::from_iter(self.others.values().map(|it| advance(it.clock)));
        if others.is_empty() {
            let recent = self.remembered.filter(|it| now - it.1 < MEMORY_DURATION);
            others.extend(advance(recent).map(Some));
        }
        let is_expecting = (self.expects_others_since).is_some_and(|at| now < at + START_PATIENCE);
        if others.is_empty() && (is_expecting || self.read_at.is_none()) {
            others.push(None);
        }

        let predicted = self.predicted(wall, now);
        let own = Reading {
            wall,
            steady_since: predicted.map_or(u64::MAX, |it| it.steady_since),
            follows: predicted.and_then(|it| it.follows),
        };
        judge(own, &others)
    }

    /// Returns the reading that this server's record predicts, unless its clock has jumped since.
    pub(super) fn predicted(&self, wall: WallTime, now: MonotonicTime) -> Option<Reading> {
        let predicted = self.own?.clock.at(now);
        (distance(predicted.wall, wall) < MIN_JUMP).then_some(predicted)
    }

    /// Returns whether this server's record shows its clock, and the time that it follows.
    pub(super) fn has_published(&self, wall: WallTime, now: MonotonicTime) -> bool {
        let Some(predicted) = self.predicted(wall, now) else {
            return false;
        };
        match (predicted.follows, self.judge(wall, now).followed_time(wall)) {
            (Some(published), Some(followed)) => distance(published, followed) < MIN_JUMP,
            (published, followed) => published == followed,
        }
    }

    pub(super) fn is_write_due(&self, now: MonotonicTime) -> bool {
        let Some(own) = self.own else {
            return true;
        };
        let is_old = now - own.clock.1 >= REFRESH_INTERVAL;
        let wants_write = |it: &Other| is_old || (it.asks && it.modified > own.modified);
        self.must_ask || self.others.values().any(wants_write)
    }
}

impl Record {
    pub(super) fn sample(&self, modified: Revision, written: MonotonicTime) -> Sample {
        let reading = Reading {
            wall: WallTime(self.clock),
            steady_since: self.steady_since.unwrap_or(modified.0),
            follows: self.follows.map(WallTime),
        };
        Sample(reading, written)
    }
}

impl Sample {
    fn at(self, now: MonotonicTime) -> Reading {
        let Self(reading, taken) = self;
        let elapsed = u64::try_from((now - taken).as_nanos()).unwrap_or(u64::MAX);
        let advance = |time: WallTime| WallTime(time.0.saturating_add(elapsed));
        Reading {
            wall: advance(reading.wall),
            follows: reading.follows.map(advance),
            ..reading
        }
    }
}

/// A value that is no record counts as no server.
pub(super) fn decode(kv: &KeyValue) -> Option<Record> {
    serde_json::from_slice(&kv.value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_trusts_its_clock_again_once_a_joiner_has_left() {
        let env = luthier_env::Env::real();
        let wall = env.wall();
        let now = env.now();
        let mut view = View::default();
        view.observe("own", &[], now, now);

        let mut is_trusted = |is_alone| {
            view.observe_members(is_alone, now);
            view.judge(wall, now) == Verdict::Right
        };
        let verdicts = [false, true, false, true].map(&mut is_trusted);
        assert_eq!(verdicts, [false, true, false, true]);
    }
}
